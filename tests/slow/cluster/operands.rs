//! Gives odd keys and values to `kv_client`. Each command must use their exact bytes, or fail.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use anyhow::{Result, ensure};
use kvstore::client::Client;
use kvstore_cli::shell_word;
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{ProcessOutput, bootstrapped, run};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;
use serde_json::Value;

use crate::background::kv_command;

/// What each command can read on its standard input.
const STDIN: &[u8] = b"from standard input";
/// Operands that are data wherever they stand.
const DATA: [&[u8]; 13] = [
    b"-hunter2",
    b"-hh",
    b"-V",
    b"-x",
    b"-5",
    b"-1e",
    b"---",
    b"--1",
    b"--=",
    b"--Zm9vYmFyYmF6cXV4Zm9vYmFy",
    b"-----BEGIN KEY-----\nAAAA\n-----END KEY-----",
    b"help",
    b"-\xff $'a b\\",
];
/// Operands that a command may reject, unless they follow `--`.
const DOUBTFUL: [&[u8]; 7] =
    [b"--\xff", b"", b"-", b"--prefx", b"--version", b"--ttll=1", b"--Json"];
/// Operands that are data only after `--`.
const OPTIONS: [&[u8]; 7] =
    [b"--", b"-h", b"--help", b"--json", b"--all", b"--prefix", b"--port=1"];

/// One odd operand, with a cluster on which to try it.
struct Trial<'a> {
    cluster: &'a Cluster,
    client: &'a Client,
    odd: &'a [u8],
    is_after_dashes: bool,
}

impl Trial<'_> {
    /// Runs `command` with `operands`, in which `?` stands for the odd one, and then with `rest`.
    /// Returns the output if it has succeeded, and `None` after a failure that is allowed.
    fn run(&self, command: &str, operands: &str, rest: &[&str]) -> Result<Option<ProcessOutput>> {
        let mut kv = kv_command(self.cluster, 0, &Vec::from_iter(command.split(' ')));
        kv.args(self.is_after_dashes.then_some("--"));
        let operand =
            |word| if word == "?" { OsStr::from_bytes(self.odd) } else { OsStr::new(word) };
        kv.args(operands.split(' ').map(operand)).args(rest);
        let line = format!("{kv:?}");
        let ended = run(kv, STDIN)?;
        let must_succeed = DATA.contains(&self.odd) || self.is_after_dashes && !self.odd.is_empty();
        ensure!(ended.status == 0 || !must_succeed, "{line}: {ended:?}");
        Ok((ended.status == 0).then_some(ended))
    }

    /// Leaves only these pairs in the store.
    fn reset(&self, pairs: &[(&[u8], &[u8])]) -> Result<()> {
        self.client.delete_all()?;
        for (key, value) in pairs.iter().filter(|(key, _)| !key.is_empty()) {
            self.client.put(key, value)?;
        }
        Ok(())
    }

    fn expect(&self, key: &[u8], value: Option<&[u8]>, command: &str) -> Result<()> {
        let found = self.client.get(key)?.value;
        ensure!(found.as_deref() == value, "{command} has left {found:?}");
        Ok(())
    }

    fn check_writes(&self) -> Result<()> {
        let odd = self.odd;
        let value = if odd == b"-" && !self.is_after_dashes { STDIN } else { odd };
        type Case<'a> = (&'a str, &'a str, Option<&'a [u8]>, &'a [u8], Option<&'a [u8]>);
        // The command, its operands, the key's value before, the key, and its value afterwards.
        let cases: [Case; 10] = [
            ("put", "? v", None, odd, Some(b"v")),
            ("put", "k ?", None, b"k", Some(value)),
            ("cas --absent", "? v", None, odd, Some(b"v")),
            ("cas --absent", "k ?", None, b"k", Some(value)),
            ("cas", "? old v", Some(b"old"), odd, Some(b"v")),
            ("cas", "k ? v", Some(odd), b"k", Some(b"v")),
            ("cas", "k old ?", Some(b"old"), b"k", Some(value)),
            ("add", "? 2", Some(b"1"), odd, Some(b"3")),
            ("delete", "?", Some(b"old"), odd, None),
            ("delete --prefix", "?", Some(b"old"), odd, None),
        ];
        for (command, operands, before, key, after) in cases {
            self.reset(before.map(|before| (key, before)).as_slice())?;
            if self.run(command, operands, &[])?.is_some() {
                self.expect(key, after, command)?;
            }
        }
        Ok(())
    }

    fn check_reads(&self) -> Result<()> {
        let key = [self.odd, b"/key"].concat();
        self.reset(&[(self.odd, b"odd"), (b"\x01other", b"other")])?;
        let lease = self.client.grant_lease(kvstore_local_cluster::TIMEOUT)?.value;
        let revision = self.client.put_with_lease(&key, "leased", lease)?.revision;
        let watch = format!("watch --prefix --count 1 --from {revision}");
        for (command, expected) in [
            ("get", "odd\n"),
            ("get --prefix", "\tleased\n"),
            ("scan", "\tleased\n"),
            (&watch, "\tleased\n"),
            ("--json locks", r#""value":"leased""#),
        ] {
            if let Some(ended) = self.run(command, "?", &[])? {
                let text = String::from_utf8_lossy(&ended.stdout);
                ensure!(text.contains(expected), "{command}: {ended:?}");
                ensure!(self.odd.is_empty() || !text.contains("other"), "{command}: {ended:?}");
            }
        }
        if let Some(ended) = self.run("--json du", "?", &[])? {
            ensure!(self.odd.is_empty() || !ended.text().contains("\\u0001other"), "{ended:?}");
            ensure!(ended.json()["ok"] == true, "{ended:?}");
        }
        Ok(())
    }

    /// Checks `lock` and `elect`, in which `--` begins the command.
    fn check_locks(&self) -> Result<()> {
        let scan = kv_command(self.cluster, 0, &["--json", "scan"]);
        let program = scan.get_program().to_str().expect("the path is text");
        let arguments = scan.get_args().filter_map(OsStr::to_str);
        let rest = Vec::from_iter(["--", program].into_iter().chain(arguments));
        for (command, operands, field) in
            [("lock", "?", "key"), ("elect", "? v", "key"), ("elect", "k ?", "value")]
        {
            self.reset(&[])?;
            if let Some(ended) = self.run(command, operands, &rest)? {
                let pair = ended.json();
                let suffix = if field == "key" {
                    format!("/{}", pair["lease"].as_str().unwrap_or(""))
                } else {
                    String::new()
                };
                ensure!(bytes_of(&pair, field) == [self.odd, suffix.as_bytes()].concat(), "{pair}");
            }
        }
        Ok(())
    }

    /// Checks `txn` with the operand as bash's `printf %q` and as our own output quote it.
    fn check_txn(&self) -> Result<()> {
        let mut bash = Command::new("bash");
        bash.args(["-c", r#"printf %q "$1""#, "bash"]).arg(OsStr::from_bytes(self.odd));
        for word in [run(bash, b"")?.stdout, shell_word(self.odd).into_bytes()] {
            self.reset(&[(b"k", self.odd)])?;
            let with_word = |text: &str| {
                OsString::from(OsStr::from_bytes(
                    &Vec::from_iter(text.split('?').map(str::as_bytes)).join(&word[..]),
                ))
            };
            let mut kv = kv_command(self.cluster, 0, &["txn"]);
            kv.args(["--if", "value(k) = ?", "--then", "put key/? ?"].map(with_word));
            let ended = run(kv, b"")?;
            ensure!(ended.status == 0, "{ended:?}");
            self.expect(&[b"key/", self.odd].concat(), Some(self.odd), "txn")?;
        }
        Ok(())
    }
}

/// Returns the bytes in the `field` of a JSON result, which may be in hexadecimal.
fn bytes_of(object: &Value, field: &str) -> Vec<u8> {
    let Some(hex) = object[format!("{field}_hex")].as_str() else {
        return object[field].as_str().unwrap_or_default().into();
    };
    let pairs = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16));
    pairs.flatten().collect()
}

fn check(cluster: &Cluster, client: &Client, odd: &[u8]) -> Result<()> {
    let plain = Trial { cluster, client, odd, is_after_dashes: false };
    let literal = Trial { is_after_dashes: true, ..plain };
    literal.check_writes()?;
    literal.check_reads()?;
    plain.check_txn()?;
    if !OPTIONS.contains(&odd) {
        plain.check_writes()?;
        plain.check_reads()?;
        plain.check_locks()?;
    }
    Ok(())
}

#[test]
fn each_known_odd_operand_is_used_exactly_or_rejected() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    for odd in [&DATA[..], &DOUBTFUL, &OPTIONS].concat() {
        check(&cluster, &client, odd).map_err(|error| error.context(shell_word(odd)))?;
    }
    Ok(())
}

#[test]
fn random_odd_operand_is_used_exactly_or_rejected() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let tail = prop::collection::vec(select(&b"-hV=1x '\"\\$\n\t\xff"[..]), 0..5);
    let odd = (select(&["", "-", "--", "-h", "--help"][..]), tail)
        .prop_map(|(start, tail)| [start.as_bytes(), &tail].concat());
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) };
    let checked = TestRunner::new(config).run(&odd, |odd| {
        check(&cluster, &client, &odd).map_err(|error| TestCaseError::fail(format!("{error:#}")))
    });
    Ok(checked?)
}
