//! Runs `export`, `import`, `revert`, `log --diff` and `scan --shallow` against a real cluster.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::{fs, iter};

use anyhow::{Result, ensure};
use kvstore::client::{KeyRange, WatchOptions};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{
    ChildGuard, ProcessOutput, bootstrapped, eventually, kv, run, running,
};
use serde_json::{Value, json};

use crate::background::{Background, kv_command};
use crate::commands::check;

/// Runs `kv_client` with the space-separated `words`, and with `input` on its standard input.
fn piped(cluster: &Cluster, words: &str, input: impl AsRef<[u8]>) -> Result<ProcessOutput> {
    run(kv_command(cluster, 0, &Vec::from_iter(words.split(' '))), input.as_ref())
}

/// Starts `kv_client` with `words` on a terminal, whose lines include those of stderr.
fn on_terminal(cluster: &Cluster, words: &str) -> Result<Background> {
    require_program("script");
    let line = format!("{} --port {} {words}", env!("CARGO_BIN_EXE_kv_client"), cluster.port(0));
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    Background::start(script)
}

/// Promise: Import and revert.
#[test]
fn revert_previews_needs_consent_and_refuses_after_a_later_change() -> Result<()> {
    check(
        &bootstrapped(3)?,
        r"
        put app/a one => 0 OK$
        put app/db/n 5 => 0 OK$
        scan app/ --shallow => 0 app/a^one$app/db/$
        scan app/ --shallow --keys-only --limit 1 => 0 app/a$
        delete app/ --prefix --dry-run => 0 app/a$app/db/n$OK (dry run) count=2$
        delete app/ --prefix => 0 OK deleted=2$
        revert 4 => 2 + app/a$+ app/db/n$2 to create, 0 to update, 0 to delete$
        revert 4 --prefix app/db/ --dry-run => 0 + app/db/n^5$1 to create, 0 to update, 0 to delete$OK (dry run)$
        revert 4 --yes => 0 + app/a$+ app/db/n$2 to create, 0 to update, 0 to delete$OK revision=5$
        revert 4 --yes => 1
        revert 6 --yes => 4
        add app/db/n 1 => 0 6$
        put app/new x => 0 OK$
        put app/lock x --ttl 1h => 0 OK$
        revert 8 --yes => 1
        revert --prefix app/ --to 5 --yes => 0 ~ app/db/n^(the number falls)$- app/new$! app/lock^left alone: it has or had a lease$0 to create, 1 to update, 1 to delete$OK revision=9 left_out=1$
        scan app/ => 0 app/a^one$app/db/n^5$app/lock^x$
        ",
    )
}

#[test]
fn refused_revert_names_a_command_that_works() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    for value in ["good", "bad", "worse"] {
        client.put("app/a", value)?;
    }
    let refused = kv(&cluster, 0, "revert 3 --prefix app/ --yes")?;
    let (_, advice) = refused.stderr.trim_end().rsplit_once("kv_client ").unwrap_or_default();
    ensure!(refused.status == 1 && advice == "revert --prefix=app/ --to 2", "{refused:?}");
    ensure!(kv(&cluster, 0, &format!("{advice} --yes"))?.status == 0);
    ensure!(client.get_text("app/a")?.value.as_deref() == Some("good"));
    Ok(())
}

#[test]
fn import_of_an_export_changes_nothing_in_any_encoding() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put(b"app/\xff", b"\x00\xfe")?;
    client.put("app/text", "grün\r\n")?;
    let lease = client.grant_lease(100 * TIMEOUT)?.value;
    let revision = client.put_with_lease("app/lock", "holder", lease)?.revision;
    let exported = kv(&cluster, 0, "export app/")?;
    let expected = json!({ "app/text": "grün\r\n", r"$'app/\xff'": r"$'\x00\xfe'" });
    ensure!(exported.status == 0 && exported.json() == expected, "{exported:?}");

    let windows = format!("\u{feff}{}", exported.text().replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    let file = cluster.directory().join("app.json");
    for bytes in [&exported.stdout[..], windows.as_bytes(), &utf16[..]] {
        fs::write(&file, bytes)?;
        let from_file = kv(&cluster, 0, &format!("import app/ {} --prune", file.display()))?;
        for ended in [from_file, piped(&cluster, "import app/ - --prune", bytes)?] {
            ensure!(ended.text().contains("OK (nothing to change)"), "{ended:?}");
        }
    }
    ensure!(client.get("app/text")?.revision == revision);

    client.delete(b"app/\xff")?;
    ensure!(piped(&cluster, "import app/ --yes", &exported.stdout)?.status == 0);
    ensure!(client.get(b"app/\xff")?.value.as_deref() == Some(&b"\x00\xfe"[..]));
    Ok(())
}

/// Promise: Import and revert.
#[test]
fn import_of_a_wrong_file_names_the_problem_and_changes_nothing() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let revision = client.put("app/a", "old")?.revision;
    for (input, problem) in [
        ("", "(no FILE follows the prefix app/): EOF"),
        ("{\0}\0", "UTF-16 without a byte order mark"),
        ("{}", "at least one key"),
        (r#"{"app/b": "1", "web/a": "2"}"#, r#""web/a" is not under the prefix "app/""#),
        ("{\"app/b\": \"1\",\n\"app/b\": \"2\"}", "a second time at line 2"),
        (r#"{"app/b": [1]}"#, "put it in quotes at line 1"),
    ] {
        let ended = piped(&cluster, "import app/ --prune --yes", input)?;
        ensure!(ended.status == 2 && ended.stderr.contains(problem), "{ended:?}");
    }
    ensure!(client.get("app/a")?.revision == revision);
    Ok(())
}

/// Promise: Import and revert.
#[test]
fn change_beyond_one_transaction_is_refused_unless_it_may_be_split() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let file: Value = (0..7_000).map(|n| (format!("app/{n}"), "v")).collect();
    let refused = piped(&cluster, "import app/ --yes", file.to_string())?;
    let names_both = refused.stderr.contains("6144") && refused.stderr.contains("--split");
    ensure!(refused.status == 4 && names_both, "{refused:?}");
    for (created, transactions) in [(7_000, 2), (0, 0)] {
        let ended = piped(&cluster, "--json import app/ --yes --split", file.to_string())?;
        let result: Value = serde_json::from_str(ended.text().lines().last().unwrap_or_default())?;
        ensure!(result["created"] == created && result["transactions"] == transactions, "{result}");
        ensure!(result["revision"] == 3, "{result}");
    }
    Ok(())
}

#[test]
fn terminal_is_told_how_to_undo_a_delete_and_is_asked_before_the_revert() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("app/a", "one")?;
    let start = |words: &str| on_terminal(&cluster, words);
    let delete = start("delete --prefix app/")?;
    while !delete.line()?.trim_end().ends_with("kv_client revert 3") {}

    for (answer, status) in [("\n", 1), ("y\n", 0)] {
        let mut revert = start("revert 3")?;
        while !revert.line()?.contains("1 to create") {}
        revert.write(answer)?;
        revert.expect_exit(status)?;
        ensure!(client.get("app/a")?.value.is_some() == (status == 0));
    }

    let mut overtaken = start("revert 4")?;
    while !overtaken.line()?.contains("1 to delete") {}
    client.put("app/a", "newer")?;
    overtaken.write("y\n")?;
    overtaken.expect_exit(1)?;
    ensure!(client.get_text("app/a")?.value.as_deref() == Some("newer"));
    Ok(())
}

#[test]
fn delete_promises_no_undo_for_leased_keys_or_beyond_the_limit_of_the_history() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let printed = |words: &str| -> Result<String> {
        let mut command = on_terminal(&cluster, words)?;
        command.expect_exit(0)?;
        Ok(iter::from_fn(|| command.line().ok()).collect())
    };
    let lease = client.grant_lease(100 * TIMEOUT)?.value;
    client.put_with_lease("app/lock", "holder", lease)?;
    let text = printed("delete --prefix app/")?;
    ensure!(text.contains("deleted=1") && !text.contains("revert"), "{text}");

    client.put("app/large", vec![b'x'; 200_000])?;
    for (limit, warns) in [(1_000_000, false), (100_000, true)] {
        client.set_history_limit(limit)?;
        let ended = kv(&cluster, 0, "delete --prefix app/ --dry-run")?;
        ensure!(ended.status == 0 && ended.stderr.contains("no space") == warns, "{ended:?}");
    }
    let text = printed("delete --prefix app/")?;
    ensure!(text.contains("limited to 97.7 KiB") && !text.contains("to undo"), "{text}");
    Ok(())
}

#[test]
fn relative_file_goes_to_another_prefix_and_the_log_shows_the_difference() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let file = r#"{"workers": 8, "db": {"password": "secret"}}"#;
    let applied = piped(&cluster, "import staging/ --relative --yes", file)?;
    ensure!(applied.status == 0 && !applied.text().contains("secret"), "{applied:?}");
    let exported = kv(&cluster, 0, "export staging/ --relative")?;
    ensure!(exported.json() == json!({ "workers": "8", "db/password": "secret" }), "{exported:?}");
    ensure!(piped(&cluster, "import live/ --relative --yes", &exported.stdout)?.status == 0);
    for (words, input) in [("live", file), ("live/", r#"{"live/workers": 9}"#)] {
        ensure!(piped(&cluster, &format!("import {words} --relative --yes"), input)?.status == 2);
    }
    cluster.client()?.put("live/workers", "9")?;
    let log = kv(&cluster, 0, "log live/ --prefix --diff")?;
    let lines = Vec::from_iter(
        log.text().lines().filter_map(|line| line.strip_prefix("    ").map(str::to_owned)),
    );
    let expected = ["+ live/db/password\tsecret", "+ live/workers\t8", "~ live/workers\t8 -> 9"];
    ensure!(lines == expected, "{log:?}");
    Ok(())
}

/// Promise: Import and revert.
#[test]
fn killed_revert_continues_after_its_source_has_left_the_history() -> Result<()> {
    const KEYS: usize = 40_000;
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let file: Value = (0..KEYS).map(|n| (format!("app/{n}"), n)).collect();
    ensure!(piped(&cluster, "import app/ --yes --split", file.to_string())?.status == 0);
    let before = kv(&cluster, 0, "export app/")?.stdout;
    let deleted = client.delete_range(KeyRange::prefix("app/"))?.revision.to_string();
    let state = cluster.directory().join("state");
    let revert = || {
        let mut command = kv_command(&cluster, 0, &["revert", &deleted, "--yes", "--split"]);
        command.env("XDG_STATE_HOME", &state);
        command
    };
    let mut watcher = client.watch(KeyRange::prefix("app/"), WatchOptions::default())?;
    let mut first = ChildGuard(revert().stdout(Stdio::null()).spawn()?);
    watcher.next_timeout(TIMEOUT)?;
    first.0.kill()?;
    first.0.wait()?;
    let saved = fs::read_dir(state.join("kvstore"))?.next().transpose()?;
    // On a busy machine, the command can finish before it is killed.
    if let Some(saved) = saved {
        ensure!(saved.metadata()?.mode() & 0o077 == 0);
        client.forget_history()?;
        let second = run(revert(), b"")?;
        ensure!(second.status == 0 && !saved.path().exists(), "{}", second.stderr);
    }
    ensure!(kv(&cluster, 0, "export app/")?.stdout == before);
    Ok(())
}

/// Promise: The older history.
#[test]
fn forgotten_value_leaves_the_files_of_every_member_and_new_backups() -> Result<()> {
    const SECRET: &str = "the-forgotten-password";
    let (cluster, leader) = running(3)?;
    let client = cluster.client()?;
    client.put("app/password", SECRET)?;
    let failed_cas =
        || kv(&cluster, leader, "--client-id deploy --seq 1 cas app/password other new");
    ensure!(failed_cas()?.status == 1);
    client.put("app/password", "new")?;
    client.forget_history()?;

    let retry = failed_cas()?;
    ensure!(retry.status > 1 && !format!("{retry:?}").contains(SECRET), "{retry:?}");
    let backup = cluster.directory().join("backup");
    ensure!(kv(&cluster, leader, &format!("backup {}", backup.display()))?.status == 0);
    let mut search = Command::new("grep");
    search.args(["-rqs", "-D", "skip", SECRET]).arg(cluster.directory());
    eventually("no file has the value", || (search.status().ok()?.code() == Some(1)).then_some(()))
}
