//! Tests `kvstore certs`: other tools accept its certificates, and no command loses an existing file.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;

use anyhow::{Context, Result, ensure};
use kvstore_net::tls::{Credential, Revoked};
use tempfile::TempDir;
use testkit::setup::{ProcessOutput, as_another, program, run};
use testkit::{require_program, skip};

use crate::tls::later;

/// Runs `kvstore certs` on the `certs` folder in `directory`.
fn certs(directory: &Path, words: &str) -> Result<ProcessOutput> {
    certs_at(&[], directory, words)
}

/// Like [`certs`], but with the clock shifted by the environment variables that [`later`] returns.
fn certs_at(time: &[(&str, String)], directory: &Path, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(program());
    command.envs(time.iter().map(|(name, value)| (name, value)));
    command.arg("certs").args(words.split(' ')).arg("--dir").arg(directory.join("certs"));
    run(command, b"")
}

/// Runs `kvstore certs`, checks that it succeeds, and returns its output.
pub(crate) fn made(directory: &Path, words: &str) -> Result<String> {
    let ended = certs(directory, words)?;
    ensure!(ended.status == 0 && ended.stderr.is_empty(), "{words}: {ended:?}");
    Ok(ended.text().to_owned())
}

/// Follows the documented steps for issuing node 1's certificate from a company CA. The CA's key uses
/// `curve`, and the node's key uses `node_curve`.
fn company_file(directory: &Path, curve: &str, node_curve: &str) -> Result<PathBuf> {
    let text = include_str!("../../docs/operating/operations.md");
    let (_, text) = text.split_once("### Using an existing CA").context("no such chapter")?;
    let settings = text.split("```").nth(1).and_then(|block| block.strip_prefix("ini\n"));
    fs::write(directory.join("node-1.cnf"), settings.context("no settings")?)?;
    let commands = text.lines().filter_map(|line| line.strip_prefix("    ")).take(3);
    let mut all = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout company.key -out company.crt \
         -subj /CN=company -addext keyUsage=keyCertSign"
    );
    commands.for_each(|command| all.extend(["\n", &command.replace("P-256", node_curve)]));
    all += "\nopenssl verify -CAfile company.crt -verify_ip 10.0.0.1 node-1.crt"; // as curl and browsers do
    let ended = Command::new("sh").args(["-ec", &all]).current_dir(directory).output()?;
    ensure!(ended.status.success(), "{ended:?}");
    Ok(directory.join("node-1.pem"))
}

#[test]
fn company_ca_certificate_is_accepted_unless_its_curve_is_unsupported() -> Result<()> {
    require_program("openssl");
    let directory = TempDir::new()?;
    let credential = Credential::read(&company_file(directory.path(), "P-256", "P-256")?)?;
    ensure!(credential.certificate().identity.to_string() == "kvstore://prod/node/1");
    for (curve, node_curve, why) in [
        ("P-521", "P-256", "its CA must have a P-256"),
        ("P-256", "P-521", "private key type is not supported"),
    ] {
        let read = Credential::read(&company_file(directory.path(), curve, node_curve)?);
        let rejected = read.err().context("a certificate with an unsupported curve was accepted")?;
        ensure!(rejected.to_string().contains(why), "{rejected}");
    }
    Ok(())
}

fn files(directory: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let files = fs::read_dir(directory.join("certs"))?.map(|file| {
        let file = file?;
        let mode = file.metadata()?.permissions().mode() & 0o777;
        // The revocation list is not secret, and the node must be able to read it after root has copied it.
        let expected = if file.file_name() == Revoked::FILE { 0o644 } else { 0o600 };
        ensure!(mode == expected, "{file:?} has mode {mode:o}");
        Ok((file.file_name().to_string_lossy().into_owned(), fs::read(file.path())?))
    });
    files.collect()
}

/// Returns the rows that `certs list` prints for `name`, split into columns.
fn listed(directory: &Path, name: &str) -> Result<Vec<Vec<String>>> {
    let list = made(directory, "list")?;
    let rows = list.lines().map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()));
    let rows = rows.map(|row| row.map(str::to_owned).collect::<Vec<_>>());
    Ok(rows.filter(|row| row[0] == name).collect())
}

#[test]
fn certificates_are_private_and_valid_only_for_their_purpose() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    made(directory, "init prod 10.0.0.1, db2.example.com")?;
    made(directory, "user alice --can write:app/,read:a%20b --can read:conf/ --days 30")?;
    made(directory, "node 7 [::1]")?;
    let with_port = certs(directory, "node 8 10.0.0.1:9001")?;
    ensure!(with_port.status == 2 && with_port.stderr.contains("without a port"), "{with_port:?}");
    let names: Vec<String> = files(directory)?.into_keys().collect();
    let expected = ["admin", "alice", "authority", "issued", "node-1", "node-2", "node-7"];
    ensure!(names == expected.map(|name| format!("{name}.pem")), "{names:?}");

    let openssl = |words: &str| {
        let words = words.replace("certs/", &format!("{}/", directory.join("certs").display()));
        Command::new("openssl").args(words.split(' ')).output().context("openssl")
    };
    require_program("openssl");
    for (name, purpose, is_fit) in [
        ("node-1", "sslserver -verify_hostname node.kvstore", true),
        ("node-1", "sslserver -verify_ip 10.0.0.1", true),
        ("node-2", "sslserver -verify_hostname db2.example.com", true),
        ("node-7", "sslserver -verify_ip ::1", true),
        ("node-7", "sslclient", true),
        ("alice", "sslclient", true),
        ("alice", "sslserver", false),
        ("alice", "sslclient -verify_hostname node.kvstore", false),
    ] {
        let words =
            format!("verify -x509_strict -CAfile certs/authority.pem -purpose {purpose} certs/{name}.pem");
        let ended = openssl(&words)?;
        ensure!(ended.status.success() == is_fit, "{words}: {ended:?}");
    }
    let text = String::from_utf8(openssl("x509 -noout -text -in certs/alice.pem")?.stdout)?;
    let name = "URI:kvstore://prod/user/alice?can=write:app/,read:a%20b,read:conf/\n";
    ensure!(text.contains(name), "{text}");
    Ok(())
}

#[test]
fn only_renew_replaces_an_existing_certificate() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    made(directory, "init prod 127.0.0.1")?;
    made(directory, "user alice --can read")?;
    let before = files(directory)?;
    for words in ["init prod 127.0.0.1", "user alice --can admin", "user admin", "node 1 127.0.0.1"] {
        let ended = certs(directory, words)?;
        ensure!(ended.status == 1 && ended.stderr.contains("was not overwritten"), "{words}: {ended:?}");
    }
    for (words, why) in [
        ("user authority", "choose another name"),
        ("renew bob", "to see all names"),
        ("revoke bob", "to see all names"),
    ] {
        let ended = certs(directory, words)?;
        ensure!(ended.status == 1 && ended.stderr.contains(why), "{words}: {ended:?}");
    }
    ensure!(files(directory)? == before, "a rejected command changed a file");

    let reported = made(directory, "renew alice")?;
    let rows = listed(directory, "alice")?;
    let [old, new] = &rows[..] else { anyhow::bail!("{rows:?}") };
    ensure!(
        old[..3] == new[..3] && old[3] != new[3],
        "renewal must keep the permissions and the expiry date: {rows:?}"
    );
    ensure!(reported.contains(&format!("kvstore certs revoke {}", old[3])), "{reported}");
    let after = files(directory)?;
    ensure!(after["alice.pem"] != before["alice.pem"] && after["node-1.pem"] == before["node-1.pem"]);
    Ok(())
}

#[test]
fn export_copies_credentials_and_the_revocation_list_but_never_the_ca() -> Result<()> {
    let (directory, node) = (TempDir::new()?, TempDir::new()?);
    let (directory, destination) = (directory.path(), node.path().join("certs"));
    let export = |name: &str| certs(directory, &format!("export {name}={}", destination.display()));
    let originals = |names: &[&str]| -> Result<BTreeMap<_, _>> {
        Ok(files(directory)?.into_iter().filter(|(name, _)| names.contains(&name.as_str())).collect())
    };
    made(directory, "init prod a b")?;
    ensure!(export("node-1")?.status == 0 && files(node.path())? == originals(&["node-1.pem"])?);
    ensure!(destination.join("node-1.pem").metadata()?.permissions().mode() & 0o777 == 0o600);

    for name in ["authority", "issued", "../certs/authority", "node-3"] {
        let ended = export(name)?;
        ensure!(ended.status == 1 && ended.stderr.contains("no valid certificate"), "{ended:?}");
    }
    let onto_itself = certs(directory, &format!("export node-1={}/certs", directory.display()))?;
    ensure!(onto_itself.stderr.contains("contains the key of a CA"), "{onto_itself:?}");

    // The revocation list arrives even though the revoked credential cannot be exported.
    made(directory, "revoke node-2")?;
    ensure!(export("node-2")?.status == 1);
    ensure!(files(node.path())? == originals(&["node-1.pem", "revoked"])?);
    made(directory, "renew node-1")?;
    ensure!(export("node-1")?.status == 0 && files(node.path())? == originals(&["node-1.pem", "revoked"])?);
    Ok(())
}

#[test]
fn certificate_can_be_revoked_without_its_file() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    made(directory, "init prod 127.0.0.1")?;
    made(directory, "user alice --can write")?;
    made(directory, "renew alice")?;
    fs::rename(directory.join("certs/alice.pem"), directory.join("stolen.pem"))?;
    made(directory, "revoke alice")?;
    made(directory, "revoke alice")?; // repeating it succeeds and adds nothing to the list
    let serials: Vec<String> = listed(directory, "alice")?.into_iter().map(|row| row[3].clone()).collect();
    let revoked = fs::read_to_string(directory.join("certs/revoked"))?;
    let expected: String = serials.iter().map(|serial| format!("{serial} alice\n")).collect();
    ensure!(serials.len() == 2 && revoked == expected, "{revoked}");
    ensure!(listed(directory, "alice")?.iter().all(|row| row[2] == "revoked"));
    let ended = certs(directory, "renew alice")?;
    ensure!(ended.status == 1 && ended.stderr.contains("was revoked"), "{ended:?}");

    made(directory, "user alice --can read:app/")?;
    let last = listed(directory, "alice")?.pop().context("a row")?;
    ensure!(last[1] == "read:app/" && last[2] != "revoked", "{last:?}");
    made(directory, &format!("revoke serial={}", last[3].to_uppercase()))?; // as openssl writes it
    ensure!(
        !directory.join("certs/alice.pem").exists(),
        "the file of the revoked certificate was not removed"
    );

    fs::write(directory.join("certs/revoked"), "")?;
    let ended = certs(directory, "revoke admin")?;
    ensure!(ended.status == 1 && ended.stderr.contains("truncated"), "alice is not forgotten: {ended:?}");
    Ok(())
}

/// Calls `run` on all items concurrently, each on its own thread.
fn concurrently<T: Sync, R: Send>(each: &[T], run: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    thread::scope(|scope| {
        let running: Vec<_> = each.iter().map(|one| scope.spawn(|| run(one))).collect();
        running.into_iter().map(|running| running.join().expect("it does not panic")).collect()
    })
}

#[test]
fn concurrent_certs_commands_lose_no_updates() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    let ended = concurrently(&[(); 4], |()| certs(directory, "init prod 127.0.0.1"))?;
    ensure!(ended.iter().filter(|ended| ended.status == 0).count() == 1, "{ended:?}");
    let users: Vec<String> = (0..8).map(|user| format!("u{user}")).collect();
    concurrently(&users, |user| {
        made(directory, &format!("user {user}"))?;
        made(directory, "renew admin")
    })?;
    ensure!(listed(directory, "admin")?.len() == 9);
    concurrently(&users, |user| made(directory, &format!("revoke {user}")))?;
    ensure!(fs::read_to_string(directory.join("certs/revoked"))?.lines().count() == 8);
    Ok(())
}

const INIT: &str = "init prod 127.0.0.1";

/// Returns a directory in which the command `words` can succeed.
fn prepared(words: &str) -> Result<TempDir> {
    // Use a RAM disk if possible, because this test's many syncs would slow down the nodes of other tests.
    let directory = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new())?;
    if words != INIT {
        made(directory.path(), INIT)?;
    }
    Ok(directory)
}

/// Runs a command under `strace`, optionally injecting `fault` (in the syntax of `--inject`). Returns its
/// output and the system calls that changed the disk, each numbered among the calls of the same name. The
/// list is empty if tracing is not permitted.
fn traced(directory: &Path, words: &str, fault: Option<&str>) -> Result<(Output, Vec<(String, usize)>)> {
    let log = directory.join("log");
    let mut command = Command::new("strace");
    command.arg("-o").arg(&log).args(["-e", "trace=/^(mkdir|write|fsync|rename|link|unlink)"]);
    command.args(fault.map(|fault| format!("--inject={fault}")));
    command.arg(program()).arg("certs").args(words.split(' ')).arg("--dir").arg(directory.join("certs"));
    let ended = command.output()?;
    let mut calls: Vec<(String, usize)> = Vec::new();
    for (call, _) in fs::read_to_string(log)?.lines().filter_map(|line| line.split_once('(')) {
        let number = calls.iter().filter(|(other, _)| other == call).count() + 1;
        calls.push((call.to_owned(), number));
    }
    Ok((ended, calls))
}

/// Makes a command fail with `fault`, and checks that repeating it and running other commands still works.
fn check_recovery(words: &str, fault: &str) -> Result<()> {
    let directory = prepared(words)?;
    let directory = directory.path();
    let (ended, _) = traced(directory, words, Some(fault))?;
    let said = String::from_utf8_lossy(&ended.stderr);
    ensure!(
        !ended.status.success() && (fault.contains("KILL") || said.contains("No space left")),
        "{ended:?}"
    );
    let again = certs(directory, words)?;
    ensure!(again.status == 0 || again.stderr.contains("was not overwritten"), "{again:?}");
    for (name, words) in [
        ("node-1", "node 1 127.0.0.1"),
        ("node-2", "node 2 127.0.0.1"),
        ("admin", "user admin --can admin"),
        ("alice", "user alice"),
    ] {
        if directory.join(format!("certs/{name}.pem")).exists() {
            made(directory, &format!("revoke {name}"))?;
        }
        made(directory, words)?;
    }
    let names: Vec<String> = files(directory)?.into_keys().filter(|name| name != "revoked").collect();
    let expected = ["admin", "alice", "authority", "issued", "node-1", "node-2"];
    ensure!(names == expected.map(|name| format!("{name}.pem")), "{names:?}");
    Ok(())
}

#[test]
fn certs_command_can_be_repeated_after_a_kill_or_full_disk_at_any_point() -> Result<()> {
    require_program("strace");
    for words in [INIT, "node 2 ::1", "user alice", "renew admin", "renew authority", "revoke admin"] {
        let calls = traced(prepared(words)?.path(), words, None).map(|(_, calls)| calls).unwrap_or_default();
        if calls.is_empty() {
            skip("strace is not permitted to trace processes");
        }
        concurrently(&calls, |(call, number)| {
            for fault in ["signal=KILL", "error=ENOSPC"] {
                let fault = format!("{call}:{fault}:when={number}");
                check_recovery(words, &fault).with_context(|| format!("{words}, {fault}"))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn certificate_has_its_full_lifetime_even_if_the_ca_expires_sooner() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    made(directory, "init prod ::1")?;
    for by in ["+9y", "+11y"] {
        let time = later(by);
        for words in ["node 2 ::1", "user alice --days 730", "renew node-2", "renew alice"] {
            let ended = certs_at(&time, directory, words)?;
            ensure!(ended.status == 0, "{words}: {ended:?}");
            let name = if words.contains("alice") { "alice" } else { "node-2" };
            let credential = Credential::read(&directory.join(format!("certs/{name}.pem")))?;
            let certificate = credential.certificate();
            // Subtract one day, because certificates are backdated by a day.
            let days = (certificate.expires - certificate.begins) / (24 * 60 * 60) - 1;
            ensure!(days == if name == "alice" { 730 } else { 3650 }, "{words} {by}: {days} days");
        }
        for name in ["alice", "node-2"] {
            fs::remove_file(directory.join(format!("certs/{name}.pem")))?;
        }
    }
    Ok(())
}

#[test]
fn expired_certificate_stays_in_the_revocation_list_until_it_is_full() -> Result<()> {
    let time = later("+2d");
    let directory = TempDir::new()?;
    let directory = directory.path();
    made(directory, "init prod ::1")?;
    for words in ["user alice --days 1", "user bob", "user carol", "user dora"] {
        made(directory, words)?;
    }
    let revoke = |name: &str| {
        let ended = certs_at(&time, directory, &format!("revoke {name}"))?;
        let list = fs::read_to_string(directory.join("certs/revoked"))?;
        let names: Vec<String> =
            list.lines().filter_map(|line| Some(line.split_once(' ')?.1.to_owned())).collect();
        anyhow::Ok((ended.status, names.join(" ")))
    };
    // Alice's certificate has expired but stays listed: she may still be connected, and other clocks may be
    // behind.
    for (name, names) in [("alice", "alice"), ("alice", "alice"), ("bob", "alice bob")] {
        ensure!(revoke(name)? == (0, names.to_owned()), "{name}");
    }
    let list = directory.join("certs/revoked");
    let others: String = (1..=4094).map(|serial| format!("{serial:x}\n")).collect();
    fs::write(&list, fs::read_to_string(&list)? + &others)?;
    ensure!(revoke("carol")? == (0, "bob carol".to_owned()));
    ensure!(
        revoke("dora")? == (1, "bob carol".to_owned()),
        "a certificate that has not expired was dropped from the list"
    );
    Ok(())
}

#[test]
fn permission_list_allows_spaces_after_commas() -> Result<()> {
    let directory = TempDir::new()?;
    made(directory.path(), "init prod 127.0.0.1")?;
    let mut command = Command::new(program());
    command.current_dir(directory.path()).args(["certs", "user", "al", "--can", "read:a/, write:b/"]);
    let ended = run(command, b"")?;
    ensure!(ended.status == 0 && ended.text().contains("(read:a/,write:b/)"), "{ended:?}");
    Ok(())
}

#[test]
fn unreadable_certs_directory_reports_permission_denied() -> Result<()> {
    let directory = TempDir::new()?;
    made(directory.path(), "init prod 127.0.0.1")?;
    let certs = directory.path().join("certs");
    let allow = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    allow(directory.path(), 0o755)?;
    allow(&certs, 0)?;
    let ended = as_another(directory.path(), ["certs", "list", "--dir", &certs.to_string_lossy()]);
    allow(&certs, 0o700)?;
    let ended = ended?;
    ensure!(ended.status == 1 && ended.stderr.contains("Permission denied"), "{ended:?}");
    Ok(())
}

#[test]
fn missing_revocation_list_is_not_recreated() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    for words in ["init prod 127.0.0.1", "user alice", "user bob", "revoke alice"] {
        made(directory, words)?;
    }
    let (list, moved) = (directory.join("certs/revoked"), directory.join("revoked"));
    fs::rename(&list, &moved)?;
    let ended = certs(directory, "revoke bob")?;
    ensure!(ended.status == 1 && ended.stderr.contains("copy it back") && !list.exists(), "{ended:?}");
    fs::rename(&moved, &list)?;
    made(directory, "revoke bob")?;
    ensure!(fs::read_to_string(&list)?.lines().count() == 2);
    Ok(())
}
