//! Runs the `kv_client` commands for revisions, transactions, watches and leases against a real
//! cluster.

use anyhow::{Context, Result, ensure};
use kvstore::client::{ClientId, ClientName, Sequence, WriteId};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{
    ProcessOutput, bootstrapped, bootstrapped_with, eventually, kv, kv_client, running,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::background::Background;
use crate::commands::check;
use crate::coordination::wait_until_compacted_changes_are_freed;

/// Checks that `object` has all fields of `expected`.
fn has_fields(object: &Value, expected: &Value) -> Result<()> {
    for (name, value) in expected.as_object().context("not an object")? {
        ensure!(object.get(name) == Some(value), "{name} is not {value} in {object}");
    }
    Ok(())
}

/// Runs `kv_client --json` with arguments that are separated by `|`.
fn kv_json(cluster: &Cluster, arguments: &str) -> Result<ProcessOutput> {
    kv_client(cluster, 0, &["--json"].into_iter().chain(arguments.split('|')).collect::<Vec<_>>())
}

/// Runs `kv_client --json`, and checks its exit code and some fields of its output.
fn expect(cluster: &Cluster, arguments: &str, status: i32, fields: &Value) -> Result<Value> {
    let ended = kv_json(cluster, arguments)?;
    ensure!(ended.status == status, "{arguments}: {ended:?}");
    has_fields(&ended.json(), fields).context(arguments.to_owned())?;
    Ok(ended.json())
}

fn grant(cluster: &Cluster, ttl: &str) -> Result<String> {
    let id = kv(cluster, 0, &format!("lease grant --ttl {ttl}"))?.text().trim_end().to_owned();
    ensure!(id.len() == 16 && id.bytes().all(|digit| digit.is_ascii_hexdigit()), "{id:?}");
    Ok(id)
}

#[test]
fn empty_argument_deletes_nothing_and_only_delete_all_empties_the_store() -> Result<()> {
    let cluster = bootstrapped(1)?;
    for key in ["a", "b"] {
        ensure!(kv(&cluster, 0, &format!("put {key} value"))?.status == 0);
    }
    let rejected = kv_client(&cluster, 0, &["delete", "--prefix", ""])?;
    ensure!(rejected.status == 2 && rejected.stderr.contains("delete --all"), "{rejected:?}");
    for slip in [
        "--hex|delete|--prefix|",
        "delete|--prefix",
        "delete|",
        "delete",
        "delete|--all|a",
        "delete|--all|--prefix",
        "txn|--if||--then|delete a",
        "txn|--then|delete ''",
        "compact|",
        "history|--max-bytes|",
        "history|--max-age|",
        "lease|revoke|",
        "session|close|",
        "member|remove||--force",
        "member|replace|1|",
    ] {
        let ended = kv_json(&cluster, slip)?;
        ensure!(ended.status > 1, "{slip}: {ended:?}");
    }
    expect(&cluster, "delete|--all", 0, &json!({ "deleted": 2 }))?;
    expect(&cluster, "scan|--count", 0, &json!({ "count": 0 })).map(drop)
}

#[test]
fn get_and_scan_read_past_revisions_until_they_are_compacted() -> Result<()> {
    let cluster = bootstrapped(3)?;
    check(
        &cluster,
        r"
        put a/1 old => 0 OK$
        put a/2 two => 0 OK$
        put a/1 new => 0 OK$
        put b three => 0 OK$
        get a/1 --revision 3 => 0 old$
        get a/2 --revision 2 => 1
        scan a/ --revision 2 => 0 a/1^old$
        scan --keys-only => 0 a/1$a/2$b$
        scan a/ --count --limit 1 => 0 2$
        scan nothing --count => 0 0$
        delete a/ --prefix => 0 OK deleted=2$
        delete a/ --prefix => 0 OK deleted=0$
        scan --count --revision 5 => 0 3$
        compact 4 => 0 OK$
        ",
    )?;
    let pair = json!({
        "key": "a/1",
        "value": "new",
        "create_revision": 2,
        "mod_revision": 4,
        "version": 2,
    });
    let get = expect(&cluster, "get|a/1|--revision|4", 0, &pair)?;
    has_fields(&get, &json!({ "revision": 6, "lease": null }))?;
    ensure!(get["index"].as_u64() > Some(6), "{get}");
    expect(&cluster, "scan|a/1|--revision|4", 0, &pair)?;
    expect(&cluster, "get|b|--stale", 0, &json!({ "mod_revision": 5 }))?;
    ensure!(
        expect(&cluster, "scan|--keys-only", 0, &json!({ "key": "b" }))?.get("value").is_none()
    );
    expect(&cluster, "scan|--count", 0, &json!({ "count": 1 }))?;
    for command in ["get|b|--revision", "scan|--revision", "compact"] {
        expect(
            &cluster,
            &format!("{command}|3"),
            4,
            &json!({ "error": "compacted", "oldest_revision": 4 }),
        )?;
        expect(
            &cluster,
            &format!("{command}|7"),
            4,
            &json!({ "error": "future_revision", "revision": 6 }),
        )?;
    }
    expect(
        &cluster,
        "watch|b|--from|3",
        4,
        &json!({ "error": "compacted", "oldest_revision": 4 }),
    )?;
    expect(&cluster, "history", 0, &json!({ "oldest_revision": 4, "max_age_ms": 600_000 }))?;
    expect(&cluster, "history|--max-age|1h", 0, &json!({ "max_age_ms": 3_600_000 }))?;
    expect(&cluster, "history|--max-bytes|2000000", 0, &json!({ "max_bytes": 2_000_000 }))?;
    let lifted = expect(&cluster, "history|--max-bytes|unlimited", 0, &json!({ "ok": true }))?;
    ensure!(lifted["max_bytes"].as_u64() > Some(2_000_000), "{lifted}");
    expect(&cluster, "delete|--all", 0, &json!({ "deleted": 1 }))?;
    Ok(())
}

/// Promise: Exactly-once writes.
#[test]
fn txn_runs_one_branch_at_one_revision_and_only_once() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let claim = "txn|--if|version('a b') = 0|--then|put 'a b' \"x y\"|--then|put c 1|--else|get 'a \
         b'|--else|get z";
    let once = format!("--client-id|shop|--seq|1|{claim}");
    let puts = json!({
        "succeeded": true,
        "revision": 2,
        "results": [{ "type": "put" }, { "type": "put" }],
    });
    has_fields(&expect(&cluster, &once, 0, &puts)?, &json!({ "cached": false }))?;
    has_fields(&expect(&cluster, &once, 0, &puts)?, &json!({ "cached": true }))?;
    let failed = expect(&cluster, claim, 1, &json!({ "succeeded": false, "revision": 2 }))?;
    has_fields(
        &failed["results"][0],
        &json!({ "found": true, "value": "x y", "mod_revision": 2 }),
    )?;
    has_fields(&failed["results"][1], &json!({ "found": false }))?;

    let swap = "txn|--if|value(c) < '2'|--if|create(c) > 1|--if|mod(c) != 0|--then|get \
         c|--then|delete c|--then|get c";
    let text = kv_client(&cluster, 1, &swap.split('|').collect::<Vec<_>>())?;
    ensure!((text.status, text.text()) == (0, "OK\nget\tc\t1\ndelete\t1\nget\n"), "{text:?}");
    expect(&cluster, "--hex|txn|--if|value(612062) = 'x y'", 0, &json!({ "succeeded": true }))?;
    Ok(())
}

/// Promise: Accurate errors.
#[test]
fn retried_txn_whose_history_is_gone_reports_that_it_was_applied() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let once = "--client-id|shop|--seq|1|txn|--then|get k|--then|put k 2";
    for arguments in ["put|k|1", once, "put|k|3", "put|k|4", "compact|5"] {
        expect(&cluster, arguments, 0, &json!({}))?;
    }
    wait_until_compacted_changes_are_freed(&cluster, &[0])?;
    expect(
        &cluster,
        once,
        3,
        &json!({ "error": "results_lost", "succeeded": true, "revision": 3 }),
    )?;
    Ok(())
}

#[test]
fn each_bad_input_gets_a_specific_error_and_changes_nothing() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let too_many = format!("txn{}", "|--then|put k v".repeat(12_289));
    // The largest transaction does not fit on a command line, so only a key can be too large.
    let too_large = format!("txn|--then|put a 1|--then|put {} v", "k".repeat(4_097));
    for (arguments, status, error, words) in [
        ("put|k|v|--lease|00000000000000ff", 4, "lease_not_found", "00000000000000ff"),
        ("put|k|v|--lease|0000000000000000", 2, "usage", "16 hexadecimal digits"),
        ("lease|ttl|xyz", 2, "usage", "16 hexadecimal digits"),
        ("put|k|v|--ttl|10", 2, "usage", "such as 500ms"),
        ("put|k|v|--ttl|499ms", 4, "ttl_out_of_range", "500 ms"),
        ("lease|grant|--ttl|9000000001s", 4, "ttl_out_of_range", "500 ms"),
        ("lock|job|--ttl|0s|--|true", 4, "ttl_out_of_range", "the command was not run"),
        ("lock||--|true", 2, "invalid", "name"),
        ("put||v|--ttl|1h", 2, "empty_key", "key"),
        ("get|", 2, "empty_key", "key"),
        ("put||v", 2, "empty_key", "key"),
        ("delete|", 2, "empty_key", "key"),
        ("watch|", 2, "empty_key", "key"),
        ("txn|--then|put a 1|--then|put '' 2", 2, "empty_key", "key"),
        ("txn|--then|put a 1|--then|put a 2", 4, "duplicate_key", "twice"),
        ("txn|--then|put b 1|--else|put a 1|--else|delete a", 4, "duplicate_key", "twice"),
        (&too_many, 4, "too_many_operations", "12288"),
        (&too_large, 4, "too_large", "too large"),
        ("txn|--if|version(a) >= 1|--then|put a 1", 2, "usage", "--if number 1: the operator"),
        ("txn|--then|put a 1|--else|put a", 2, "usage", "--else number 1: put takes"),
    ] {
        let ended = kv_json(&cluster, arguments)?;
        let is_specific = ended.json()["error"] == error && ended.stderr.contains(words);
        ensure!(
            ended.status == status && is_specific,
            "{arguments:.80}: {}: {}",
            ended.status,
            ended.text()
        );
        ensure!(ended.stderr.lines().count() == 1, "{ended:?}");
    }
    expect(&cluster, "scan|--count", 0, &json!({ "count": 0, "revision": 1 }))?;
    check(&cluster, "lease list => 0")
}

#[test]
fn lease_commands_grant_inspect_renew_and_revoke() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let id = grant(&cluster, "5m")?;
    let script = r"
        put k v --lease ID => 0 OK$
        lease list => 0 ID$
        lease keep-alive ID --once => 0 OK ttl_ms=300000$
    ";
    check(&cluster, &script.replace("ID", &id))?;
    expect(&cluster, "get|k", 0, &json!({ "lease": id }))?;
    let info = expect(
        &cluster,
        &format!("lease|ttl|{id}"),
        0,
        &json!({ "lease": id, "ttl_ms": 300_000 }),
    )?;
    ensure!(info["remaining_ms"].as_u64() > Some(200_000), "{info}");
    check(&cluster, &format!("lease revoke {id} => 0 OK$\nget k => 1\nlease list => 0"))?;
    for command in ["ttl", "revoke", "keep-alive", "keep-alive|--once"] {
        expect(
            &cluster,
            &format!("lease|{command}|{id}"),
            1,
            &json!({ "error": "lease_not_found" }),
        )?;
    }
    let once = "--client-id|shop|--seq|1|lease|grant|--ttl|1h";
    let first = expect(&cluster, once, 0, &json!({}))?;
    expect(&cluster, once, 0, &json!({ "lease": first["lease"], "cached": true }))?;
    Ok(())
}

#[test]
fn keep_alive_outlasts_an_expiring_key_and_exits_when_its_lease_is_revoked() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let id = grant(&cluster, "5s")?;
    let mut keeper = Background::kv(&cluster, 0, &format!("lease keep-alive {id}"))?;
    keeper.expect("OK ttl_ms=5000")?;
    check(&cluster, &format!("put kept v --lease {id} => 0 OK$"))?;
    check(&cluster, "put short v --ttl 6s => 0 OK$")?;
    check(&cluster, "watch short --from 4 --count 1 => 0 4^delete^short$")?;
    check(&cluster, "scan => 0 kept^v$")?;
    check(&cluster, &format!("lease revoke {id} => 0 OK$"))?;
    ensure!(keeper.expect_exit(1)?.contains(&id));
    Ok(())
}

#[test]
fn repeated_put_with_ttl_is_applied_once_and_leaves_no_lease() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let once = "--client-id|shop|--seq|1|put|k|v|--ttl|1h";
    expect(&cluster, once, 0, &json!({ "cached": false, "revision": 2 }))?;
    let other = "--client-id|shop|--seq|1|put|k|other|--ttl|1h";
    expect(&cluster, other, 4, &json!({ "error": "seq_reused" }))?;
    let lease = expect(&cluster, "get|k", 0, &json!({}))?["lease"].take();
    check(&cluster, "delete k => 0 OK$")?;
    expect(&cluster, once, 0, &json!({ "cached": true, "revision": 2 }))?;
    let ttl = format!("lease|ttl|{}", lease.as_str().context("no lease")?);
    expect(&cluster, &ttl, 1, &json!({ "error": "lease_not_found" }))?;
    check(&cluster, "get k => 1")
}

#[test]
fn ttl_is_given_by_each_write_and_is_read_and_changed_by_its_command() -> Result<()> {
    let cluster = bootstrapped(1)?;
    check(&cluster, "ttl a => 1")?;
    check(&cluster, "cas --absent a 1 --ttl 1h => 0 OK$")?;
    expect(&cluster, "txn|--then|put b 1 --ttl 1h", 0, &json!({}))?;
    check(&cluster, "put c 0 => 0 OK$")?;
    check(&cluster, "ttl c => 0 permanent$")?;
    check(&cluster, "add c 1 --ttl 1h => 0 1$")?;
    for key in ["a", "b", "c"] {
        let seconds: u64 = kv(&cluster, 0, &format!("ttl {key}"))?.text().trim().parse()?;
        ensure!((3_000..=3_600).contains(&seconds), "{key}: {seconds}");
    }
    ensure!(kv_client(&cluster, 0, &["locks", ""])?.text().is_empty());
    check(&cluster, "ttl a --remove => 0 OK$")?;
    expect(&cluster, "ttl|a", 0, &json!({ "remaining_ms": null }))?;
    expect(&cluster, "ttl|a|", 2, &json!({}))?;
    expect(&cluster, "ttl|a|0s", 4, &json!({ "error": "ttl_out_of_range" }))?;
    check(&cluster, "ttl missing 1h => 1")
}

#[test]
fn overlapping_runs_of_one_put_with_ttl_keep_the_key() -> Result<()> {
    let cluster = bootstrapped(1)?;
    for number in 1..=10 {
        let put = format!("--client-id job --seq {number} put k{number} v --ttl 1h");
        for run in [(); 4].map(|()| Background::kv(&cluster, 0, &put)) {
            run?.expect_exit(0)?;
        }
        check(&cluster, &format!("get k{number} => 0 v$"))?;
    }
    Ok(())
}

#[test]
fn watch_prints_each_event_as_text_or_json() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let mut watch = Background::kv(&cluster, 1, "--json watch a/ --prefix --from 2 --count 3")?;
    for (words, expected) in [
        (
            "put a/1 x",
            json!({ "type": "put", "key": "a/1", "value": "x", "revision": 2, "version": 1 }),
        ),
        (
            "put a/1 y",
            json!({ "type": "put", "value": "y", "previous": "x", "revision": 3, "version": 2 }),
        ),
        ("delete a/1", json!({ "type": "delete", "key": "a/1", "previous": "y", "revision": 4 })),
    ] {
        kv(&cluster, 0, words)?;
        // Each line must arrive before the next write, which shows that the output is flushed.
        let event: Value = serde_json::from_str(&watch.line()?)?;
        has_fields(&event, &expected)?;
        ensure!(event.get("previous").is_some() == expected.get("previous").is_some(), "{event}");
    }
    watch.expect_exit(0)?;
    check(&cluster, "watch a/1 --from 3 --count 2 => 0 3^put^a/1^y$4^delete^a/1$")
}

#[test]
fn watch_misses_nothing_while_its_node_and_then_all_nodes_are_killed() -> Result<()> {
    let (mut cluster, leader) = running(3)?;
    let mut watch = Background::kv(&cluster, leader, "watch k --from 2 --count 3")?;
    let client = cluster.client()?;
    client.put("k", "before")?;
    watch.expect("2\tput\tk\tbefore")?;
    for node in [leader, (leader + 1) % 3, (leader + 2) % 3] {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
        if node == leader {
            client.put("k", "after one")?;
            watch.expect("3\tput\tk\tafter one")?;
        }
    }
    for node in 0..3 {
        cluster.start(node)?;
    }
    eventually("a leader", || client.get("k").ok())?;
    client.put("k", "after all")?;
    watch.expect("4\tput\tk\tafter all")?;
    watch.expect_exit(0).map(drop)
}

#[test]
fn transaction_compares_numbers_and_rejects_what_it_would_misread() -> Result<()> {
    let cluster = bootstrapped(1)?;
    kv(&cluster, 0, "put n 100")?;
    expect(&cluster, "txn|--if|number(n) < 20", 1, &json!({ "succeeded": false }))?;
    expect(&cluster, "txn|--if|number(n) > 20|--then|put n 1.5", 0, &json!({ "succeeded": true }))?;
    for text in ["txn|--if|number(n) < 20", "txn|--if|number(n) < 20|--else|put n 0"] {
        expect(&cluster, text, 4, &json!({ "error": "not_a_number" }))?;
    }
    for text in ["txn", "txn|--if|value(n) < 20", "txn|--then|put n my secret"] {
        let error = expect(&cluster, text, 2, &json!({ "error": "usage" }))?;
        ensure!(!error.to_string().contains("secret"), "{error}");
    }
    Ok(())
}

#[test]
fn key_with_a_ttl_still_expires_after_cas_and_add() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let lease = grant(&cluster, "1h")?;
    kv(&cluster, 0, &format!("put service old --lease {lease}"))?;
    expect(&cluster, "cas|service|old|new", 0, &json!({}))?;
    expect(&cluster, "get|service", 0, &json!({ "value": "new", "lease": lease }))?;
    expect(&cluster, "add|calls|1|--ttl|500ms", 0, &json!({ "sum": 1 }))?;
    eventually("the end of the window", || {
        (kv(&cluster, 0, "get calls").ok()?.status == 1).then_some(())
    })
}

#[test]
fn add_accepts_a_line_break_and_shows_a_value_that_it_rejects() -> Result<()> {
    let cluster = bootstrapped(1)?;
    kv_json(&cluster, "put|n|41\n")?;
    expect(&cluster, "add|n|1", 0, &json!({ "sum": 42 }))?;
    kv_json(&cluster, "put|n|\u{feff}41\n")?;
    let rejected = kv(&cluster, 0, "add n 1")?;
    ensure!(
        rejected.status == 4 && rejected.stderr.contains(r#""\xef\xbb\xbf41\n""#),
        "{rejected:?}"
    );
    Ok(())
}

#[test]
fn repeated_write_says_that_its_result_is_old() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let writes = [
        "cas --absent a 1",
        "cas a 2 3",
        "add a 1",
        "delete a",
        "delete a",
        "delete --prefix a",
        "txn --if mod(a)=0",
        "lease grant --ttl 1h",
    ];
    for (sequence, write) in (1..).zip(writes) {
        let words = format!("--client-id job --seq {sequence} {write}");
        let (first, second) = (kv(&cluster, 0, &words)?, kv(&cluster, 0, &words)?);
        ensure!(first.status == second.status, "{write}: {second:?}");
        let says_so = [first, second].map(|ended| ended.stderr.contains("already applied"));
        ensure!(says_so == [false, true], "{write}: {says_so:?}");
    }
    // A put says so on stdout, and the README shows nothing else.
    kv(&cluster, 0, "--client-id job --seq 50 put a 1")?;
    let again = kv(&cluster, 0, "--client-id job --seq 50 put a 1")?;
    ensure!(again.text() == "OK (cached)\n" && again.stderr.is_empty(), "{again:?}");
    Ok(())
}

#[test]
fn full_table_of_named_sessions_is_announced_and_its_error_has_the_remedy() -> Result<()> {
    let cluster = bootstrapped_with(1, &["--max-data-bytes", "1048576"])?;
    let client = cluster.client()?;
    let warnings = || -> Result<usize> {
        Ok(kv(&cluster, 0, "status")?.text().matches("session close").count())
    };
    eventually("the quota", || {
        (cluster.status(0).ok()?.quota.quota_bytes < u64::MAX).then_some(())
    })?;
    for number in 0..1024 {
        ensure!(number != 700 || warnings()? == 0);
        ensure!(number != 800 || warnings()? == 1);
        let name = ClientName::new(format!("order-{number}").as_bytes()).context("too long")?;
        let id = WriteId { client: ClientId::Named(name), sequence: Sequence(1) };
        client.with_write_id(id).add("invoices", 1)?;
    }
    ensure!(kv(&cluster, 0, "status")?.text().contains("sessions use all of their limit"));
    let next = "add|invoices|1|--client-id|next|--seq|1";
    let error = expect(&cluster, next, 4, &json!({ "error": "no_space" }))?;
    ensure!(error.to_string().contains("kv_client session close ID"), "{error}");
    expect(&cluster, "session|close|order-0", 0, &json!({}))?;
    expect(&cluster, next, 0, &json!({ "sum": 1025 })).map(drop)
}

#[test]
fn log_and_a_watch_that_asks_have_the_time_of_each_revision_until_it_is_forgotten() -> Result<()> {
    use kvstore::client::{KeyRange, Revision, WatchOptions};

    let cluster = bootstrapped(1)?;
    expect(&cluster, "history", 0, &json!({ "automatic": true }))?;
    expect(&cluster, "history|--max-age|1h", 0, &json!({ "automatic": false }))?;
    expect(&cluster, "history|--max-age|auto", 0, &json!({ "automatic": true }))?;
    ensure!(kv(&cluster, 0, "history")?.stderr.contains("30 days"));
    for command in ["put app/a 1", "put app/b 2", "put other 3", "delete --prefix app/"] {
        ensure!(kv(&cluster, 0, command)?.status == 0);
    }
    let text = kv(&cluster, 0, "log app/ --prefix --since 1h")?.text().to_string();
    let ends = [
        "CHANGE",
        "put app/a = 1",
        "put app/b = 2",
        "delete 2 keys, first app/a",
        "for revert --to, is 1.",
        "Z).",
    ];
    ensure!(text.lines().count() == ends.len(), "{text}");
    ensure!(text.lines().zip(ends).all(|(line, end)| line.ends_with(end)), "{text}");

    let client = cluster.client_of(0)?;
    let log = client.log(KeyRange::key("app/a"), None)?.value;
    ensure!(log.entries.len() == 2 && log.entries[0].attribution.time().is_some(), "{log:?}");
    for asks in [false, true] {
        let options = WatchOptions::default().with_from(Revision(2)).with_attribution(asks);
        let mut watcher = client.watch(KeyRange::key("app/a"), options)?;
        for entry in &log.entries {
            let changes = watcher.next().context("the watch has ended")??;
            ensure!((changes.attribution == entry.attribution) == asks, "{changes:?}");
        }
    }

    expect(&cluster, "history|--forget", 2, &json!({ "error": "usage" }))?;
    expect(&cluster, "history|--forget|--yes|--max-age|1h", 2, &json!({ "error": "usage" }))?;
    expect(&cluster, "history", 0, &json!({ "oldest_revision": 1 }))?;
    expect(&cluster, "history|--forget|--yes", 0, &json!({ "oldest_revision": 5, "bytes": 0 }))?;
    expect(&cluster, "log|app/a", 0, &json!({ "type": "summary", "oldest_revision": null }))?;
    let text = kv(&cluster, 0, "log app/")?.text().to_string();
    ensure!(text.contains("Add --prefix") && text.ends_with("current revision is 5.\n"), "{text}");
    expect(&cluster, "revert|5", 4, &json!({ "error": "compacted", "oldest_revision": 5 }))?;
    expect(&cluster, "watch|app/a|--from|5", 4, &json!({ "error": "compacted" }))?;
    Ok(())
}
