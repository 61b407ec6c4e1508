//! Checks the output and exit codes of `kv_client` that scripts rely on.

use std::ffi::{OsStr, OsString};
use std::io::{Seek, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::{Command, Output, Stdio};

use kvstore_core::types::{LogIndex, Term};
use kvstore_protocol::client::{RequestBody, RequestError, ResponseBody};
use kvstore_wire::entry::SnapshotId;

use crate::fake_node::{FakeNode, Reaction, Store, reject, unused_address, written};

pub(crate) fn command(address: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--endpoints", address]).stdin(Stdio::null());
    command
}

pub(crate) fn run<A: AsRef<OsStr>>(address: &str, arguments: &[A]) -> Output {
    command(address).args(arguments).output().unwrap()
}

/// Runs `kv_client` with the space-separated `words`. Returns its exit code, stdout and stderr.
pub(crate) fn line(address: &str, words: &str) -> (i32, String, String) {
    let output = run(address, &words.split(' ').collect::<Vec<_>>());
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Checks a script of lines: `arguments => status stdout`.
fn check(address: &str, script: &str) {
    for step in script.lines().map(str::trim).filter(|step| !step.is_empty()) {
        let (words, expected) = step.split_once(" => ").expect("arguments => status stdout");
        let (status, stdout, stderr) = line(address, words);
        let stdout = stdout.replace('\n', "$").replace('\t', "^");
        assert_eq!(format!("{status} {stdout}").trim_end(), expected, "{words}: {stderr}");
    }
}

#[test]
fn unreachable_default_endpoint_names_the_port_option() {
    // No node listens at the default endpoint in a new network namespace.
    let stderr = |arguments: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", env!("CARGO_BIN_EXE_kv_client")]);
        command.env_remove("KVSTORE_ENDPOINTS").env_remove("ETCDCTL_ENDPOINTS");
        let output = command.args(["--timeout", "500ms"]).args(arguments.split(' ')).output();
        let stderr = output.map_or_default(|it| String::from_utf8(it.stderr).unwrap());
        if !stderr.starts_with("kv_client: ") {
            kvstore_testkit::skip("it needs to create a network namespace");
        }
        stderr
    };
    for words in ["get key", "status", "put key value --ttl 5s"] {
        let default = stderr(words);
        assert!(default.contains("127.0.0.1:2379") && default.contains("--port"), "{default}");
        assert!(default.contains("KVSTORE_ENDPOINTS"), "{default}");
    }
    let named = stderr("--port 2379 get key");
    assert!(named.contains("127.0.0.1:2379") && !named.contains("--port"), "{named}");
}

#[test]
fn commands_have_the_documented_output_and_exit_codes() {
    let node = Store::node();
    check(
        &node.address,
        r"
        put colour blue => 0 OK$
        get colour => 0 blue$
        get colour --raw => 0 blue
        get --stale colour => 0 blue$
        get nothing => 1
        put -- -k -v => 0 OK$
        get -- -k => 0 -v$
        put minus -5 => 0 OK$
        --client-id c --seq 1 put a 1 => 0 OK$
        --client-id c --seq 1 put a 1 => 0 OK (cached)$
        put a 1 --seq 1 --client-id c => 0 OK (cached)$
        cas colour blue red => 0 OK$
        cas colour blue green => 1 mismatch: current value is red$
        cas nothing x y => 1 mismatch: key not found$
        cas --absent fresh new => 0 OK$
        cas --absent fresh newer => 1 mismatch: current value is new$
        delete fresh => 0 OK$
        delete fresh => 1
        transfer 1 => 0 OK$
        session list => 0 NAME  LAST SEQ  KEPT RESULTS  LAST WRITE$c     1         1             14$
        session close c => 0 OK$
        scan => 0 -k^-v$a^1$colour^red$minus^-5$
        scan --limit 3 => 0 -k^-v$a^1$colour^red$
        scan co => 0 colour^red$
        scan x => 0
        get --prefix co --timeout 20s => 0 colour^red$
        del colour => 0 OK$
        get --prefix co => 0
        ",
    );
}

#[test]
fn snapshot_reports_each_node_even_if_others_fail() {
    let id = SnapshotId { index: LogIndex(7), term: Term(1), bytes: 5_000, checksum: 7 };
    let node =
        FakeNode::alone(Box::new(move |_| Reaction::Respond(7, ResponseBody::SnapshotSaved(id))));
    let dead = unused_address();
    let full = Store::node();
    let endpoints = format!("{dead},{},{}", full.address, node.address);
    let (status, stdout, stderr) = line(&endpoints, "snapshot --timeout-ms 2000");
    assert_eq!((status, stdout.as_str()), (4, "OK node=1 index=7 bytes=5000\n"));
    let rejected = format!("kv_client: no node reachable ({dead}: connection refused)");
    let busy = format!("kv_client: {}: busy: no snapshots here", full.address);
    let is_progress = |line: &str| line.starts_with("kv_client: waiting for a snapshot, ");
    let said: Vec<&str> = stderr.lines().filter(|line| !is_progress(line)).collect();
    assert!(said.len() == 2 && said[0].starts_with(&rejected) && said[1] == busy, "{stderr}");

    let names = format!("{},{}", node.address, node.address.replace("127.0.0.1", "localhost"));
    assert_eq!(
        line(&names, "snapshot"),
        (0, "OK node=1 index=7 bytes=5000\n".into(), String::new())
    );
}

#[test]
fn cas_reads_its_new_value_from_stdin() {
    let node = Store::node();
    let run_with = |input: &str, arguments: &[&str]| {
        let mut stdin = tempfile::tempfile().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        stdin.rewind().unwrap();
        assert!(command(&node.address).args(arguments).stdin(stdin).status().unwrap().success());
    };
    run_with("first", &["cas", "--absent", "k", "-"]);
    run_with("second", &["cas", "k", "first", "-"]);
    run_with("third", &["cas", "k", "second", "--", "-"]);
    assert_eq!(line(&node.address, "get k").1, "-\n");
}

#[test]
fn scan_reads_later_pages_at_the_revision_of_the_first() {
    let node = Store::node();
    check(
        &node.address,
        "put a 1 => 0 OK$\nput b 2 => 0 OK$\nput c 3 => 0 OK$\nscan => 0 a^1$b^2$c^3$",
    );
    let revisions = node.requests.try_iter().filter_map(|request| match request.body {
        RequestBody::Range { range, .. } | RequestBody::ResultPage { range, .. } => {
            Some(range.revision.0)
        }
        _ => None,
    });
    assert_eq!(revisions.collect::<Vec<_>>(), [0, 14]);
}

#[test]
fn json_output_has_one_object_per_line_with_the_documented_fields() {
    let node = Store::node();
    check(
        &node.address,
        r#"
        --json put k v => 0 {"attempts":1,"cached":false,"index":11,"node":1,"ok":true,"revision":11}$
        --json get k => 0 {"attempts":1,"cached":false,"create_revision":0,"index":11,"key":"k","lease":null,"mod_revision":0,"node":1,"ok":true,"revision":11,"value":"v","version":0}$
        --json get x => 1 {"attempts":1,"cached":false,"error":"not_found","index":11,"message":"key not found","node":1,"ok":false,"revision":11}$
        --json scan => 0 {"attempts":1,"cached":false,"create_revision":0,"index":12,"key":"k","lease":null,"mod_revision":0,"node":1,"ok":true,"revision":12,"value":"v","version":0}$
        "#,
    );
    let (status, stdout, _) = line(&node.address, "--json cas k x y");
    let object: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((status, &object["error"], &object["value"]), (1, &"mismatch".into(), &"v".into()));
    let (_, stdout, _) = line(&node.address, "--json status");
    let object: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((&object["leader"], &object["term"]), (&1.into(), &5.into()));
    let first = &object["nodes"][0];
    assert_eq!(
        (&first["role"], &first["reachable"], &first["lag"]),
        (&"leader".into(), &true.into(), &1.into())
    );
}

#[test]
fn non_utf8_keys_and_values_round_trip() {
    let node = Store::node();
    let raw = |bytes: &[u8]| OsString::from_vec(bytes.to_vec());
    let put = [raw(b"put"), raw(b"\xff\x01"), raw(b"\xfe")];
    assert!(run(&node.address, &put).status.success());
    let get = run(&node.address, &[raw(b"get"), raw(b"\xff\x01")]);
    assert_eq!(get.stdout, b"\xfe\n");
    let json = run(
        &node.address,
        &[OsStr::from_bytes(b"--json"), OsStr::new("get"), OsStr::from_bytes(b"\xff\x01")],
    );
    assert!(String::from_utf8(json.stdout).unwrap().contains(r#""value_hex":"fe""#));
}

#[test]
fn key_with_a_tab_and_a_newline_is_one_object_in_json() {
    let node = Store::node();
    assert!(run(&node.address, &["put", "a\nb", "x\ty"]).status.success());
    let (_, stdout, _) = line(&node.address, "--json scan");
    let object: serde_json::Value = serde_json::from_str(&stdout).expect("one object");
    assert_eq!(
        (stdout.lines().count(), &object["key"], &object["value"]),
        (1, &"a\nb".into(), &"x\ty".into())
    );
}

#[test]
fn scan_prints_any_key_and_value_as_one_line_with_two_fields() {
    let cases: [(&[u8], &str); 8] = [
        (b"a\nb\tc", r"$'a\nb\tc'"),
        (b"\r\x1b[2J", r"$'\r\x1b[2J'"),
        (b"\xff'\\", r"$'\xff\'\\'"),
        ("a\u{2028}".as_bytes(), r"$'a\xe2\x80\xa8'"),
        ("a\u{202e}b".as_bytes(), r"$'a\xe2\x80\xaeb'"),
        (br"$'a\nb'", r"$'$\'a\\nb\''"),
        (br#"{"a": "b\n"}"#, r#"{"a": "b\n"}"#),
        ("grün".as_bytes(), "grün"),
    ];
    for (bytes, printed) in cases {
        let node = Store::node();
        let bytes = OsStr::from_bytes(bytes);
        assert!(run(&node.address, &[OsStr::new("put"), bytes, bytes]).status.success());
        assert_eq!(line(&node.address, "scan").1, format!("{printed}\t{printed}\n"));
    }
}

#[test]
fn put_of_a_dash_reads_standard_input() {
    let node = Store::node();
    let mut put = command(&node.address);
    let mut put =
        put.args(["put", "k", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(b"two\nlines").unwrap();
    assert_eq!(put.wait_with_output().unwrap().stdout, b"OK\n");
    assert_eq!(run(&node.address, &["get", "--raw", "k"]).stdout, b"two\nlines");
}

#[test]
fn dash_after_double_dash_is_a_literal_value() {
    let node = Store::node();
    let mut lines = tempfile::tempfile().unwrap();
    lines.write_all(b"the next line of a loop\n").unwrap();
    lines.rewind().unwrap();
    let mut put = command(&node.address);
    let put = put.args(["put", "--", "k", "-"]).stdin(lines.try_clone().unwrap()).output().unwrap();
    assert_eq!(put.stdout, b"OK\n");
    assert_eq!(lines.stream_position().unwrap(), 0, "it was read");
    assert_eq!(line(&node.address, "get k").1, "-\n");
}

#[test]
fn every_command_with_a_key_accepts_hex() {
    let node = Store::node();
    check(
        &node.address,
        r#"
        put --hex 00ff v => 0 OK$
        --json scan --hex 00 => 0 {"attempts":1,"cached":false,"create_revision":0,"index":12,"key_hex":"00ff","lease":null,"mod_revision":0,"node":1,"ok":true,"revision":12,"value":"v","version":0}$
        get --hex 00FF => 0 v$
        cas --hex 00ff v w => 0 OK$
        delete --hex 00ff => 0 OK$
        get --hex 00ff => 1
        get --hex 0 => 2
        status --hex => 2
        --client-id shop --seq 1 put k v => 0 OK$
        session close --hex 73686f70 => 0 OK$
        session close shop => 0 OK (no such session)$
        "#,
    );
}

#[test]
fn endpoints_come_from_the_environment_unless_an_option_overrides_them() {
    let node = Store::node();
    let status = |endpoints: &str, words: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        let ended = command.env("KVSTORE_ENDPOINTS", endpoints).args(words).output().unwrap();
        (ended.status.code(), String::from_utf8(ended.stderr).unwrap())
    };
    assert_eq!(status(&node.address, &["scan"]).0, Some(0));
    assert_eq!(status("no address", &["scan", "--endpoints", &node.address]).0, Some(0));
    let (code, stderr) = status("db1", &["scan"]);
    assert!(
        code == Some(2) && stderr.starts_with("kv_client: KVSTORE_ENDPOINTS: \"db1\""),
        "{stderr}"
    );
}

/// Runs `kv_client` with only the space-separated `variables`. Returns its exit code and stderr.
fn with_variables(variables: &str, words: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.env_clear().envs(variables.split(' ').filter_map(|pair| pair.split_once('=')));
    let output = command.args(words.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn etcdctl_variables_yield_to_options_and_kvstore_variables() {
    let node = Store::node();
    let address = &node.address;
    let other = "ETCDCTL_ENDPOINTS=https://other:1 ETCDCTL_CACERT=/missing ETCDCTL_USER=root";
    for (variables, words) in [
        (format!("ETCDCTL_ENDPOINTS=http://{address}"), "scan"),
        (format!("ETCDCTL_ENDPOINTS={address} ETCDCTL_COMMAND_TIMEOUT=x"), "scan --timeout 20s"),
        (format!("{other} KVSTORE_ENDPOINTS={address}"), "scan"),
        (other.to_owned(), &format!("scan --endpoints {address}")),
        (format!("ETCDCTL_ENDPOINTS={address} ETCDCTL_CACERT="), "scan"),
        (format!("ETCDCTL_ENDPOINTS={address} ETCDCTL_COMMAND_TIMEOUT=1m30s"), "scan"),
        (format!("ETCDCTL_CACERT=/missing KVSTORE_ENDPOINTS={address}"), "scan"),
        ("ETCDCTL_CACERT=/missing".to_owned(), &format!("scan --endpoints http://{address}")),
    ] {
        assert_eq!(with_variables(&variables, words), (0, String::new()), "{variables} {words}");
    }
}

#[test]
fn unusable_etcdctl_variables_are_usage_errors() {
    for (variables, words, expected) in [
        ("ETCDCTL_ENDPOINTS=db1", "scan", "ETCDCTL_ENDPOINTS: \"db1\""),
        ("ETCDCTL_ENDPOINTS=", "scan", "no node given"),
        ("ETCDCTL_DISCOVERY_SRV=example.com", "scan", "not supported"),
        ("ETCDCTL_COMMAND_TIMEOUT=2", "scan", "ETCDCTL_COMMAND_TIMEOUT is \"2\""),
        ("ETCDCTL_CACERT=/missing", "scan", "/missing"),
        ("ETCDCTL_CACERT=/missing", "scan --endpoints db1:1", "/missing"),
        ("ETCDCTL_CACERT=/missing", "scan --endpoints https://db1:1", "/missing"),
        ("ETCDCTL_CACERT=/missing ETCDCTL_ENDPOINTS=a:1,b:1", "scan --endpoints b:1", "/missing"),
        // The variables of another cluster are not read, so the later error is reported.
        (
            "ETCDCTL_ENDPOINTS=a:1 ETCDCTL_COMMAND_TIMEOUT=x",
            "scan --endpoints https://b:1 --cacert /b",
            "/b",
        ),
        ("ETCDCTL_CACERT=/a ETCDCTL_COMMAND_TIMEOUT=x", "scan --endpoints b:1 --cacert /b", "/b"),
        ("ETCDCTL_CACERT=/missing KVSTORE_CACERT=/first", "scan", "/first"),
        ("ETCDCTL_CACERT=/missing ETCDCTL_ENDPOINTS=http://db1:1", "scan", "is plain text"),
    ] {
        let (status, stderr) = with_variables(variables, words);
        assert!(status == 2 && stderr.contains(expected), "{variables} {words}: {stderr}");
    }
}

#[test]
fn etcdctl_variables_neither_widen_a_delete_nor_lose_tls() {
    let node = Store::node();
    check(&node.address, "put app/a 1 => 0 OK$");
    let with = |variable, words| {
        with_variables(&format!("ETCDCTL_ENDPOINTS={} {variable}", node.address), words).0
    };
    assert_eq!(with("ETCDCTL_PREFIX=true", "del app/"), 1);
    assert_ne!(with("ETCDCTL_INSECURE_TRANSPORT=false", "del app/a --timeout 300ms"), 0);
    check(&node.address, "get app/a => 0 1$");
}

#[test]
fn wrong_usage_exits_2_with_one_line() {
    let commands = [
        "put k",
        "cas k v",
        "--seq 1 put k v",
        "--client-id c --seq 1 get k",
        "session",
        "frobnicate",
    ];
    let loads = [
        "bench --clients 0",
        "bench --seconds 1 --count 1",
        "bench --op frobnicate",
        "bench --rate 0",
    ];
    for words in commands.into_iter().chain(loads) {
        let (status, stdout, stderr) = line("127.0.0.1:15000", words);
        assert_eq!(
            (status, stdout.as_str(), stderr.lines().count()),
            (2, "", 1),
            "{words}: {stderr}"
        );
        assert!(stderr.starts_with("kv_client: "), "{stderr}");
    }
    let (_, _, hinted) = line("127.0.0.1:15000", "put --k v");
    assert!(hinted.starts_with("kv_client: unexpected argument '--k' found; "), "{hinted}");
    let (_, _, hinted) = line("127.0.0.1:15000", "--port 9001, 9002 status");
    assert!(hinted.contains("remove the space after the comma"), "{hinted}");
    let (_, _, hinted) = line("127.0.0.1:15000", "--port 9001 9002 status");
    assert!(hinted.contains("with commas, as in --port 9001,9002;"), "{hinted}");
    let empty_key = run("127.0.0.1:15000", &["put", "", "v"]);
    assert_eq!(empty_key.status.code(), Some(2));
    for sign in [" ", ",", ", "] {
        let ids = ["3"; 32].join(sign);
        let (status, _, stderr) = line("127.0.0.1:15000", &format!("member remove {ids}"));
        assert!(status == 2 && stderr.contains("at most 31"), "{status}: {stderr}");
    }
}

#[test]
fn wrong_usage_with_json_gives_an_object_too() {
    for words in ["--json put k", "put --json k", "frobnicate --json", "--json --seq 1 put k v"] {
        let (status, stdout, stderr) = line("127.0.0.1:15000", words);
        let object: serde_json::Value = serde_json::from_str(&stdout).expect("one object");
        assert_eq!((status, stdout.lines().count()), (2, 1), "{words}: {stdout}");
        assert_eq!((&object["ok"], &object["error"]), (&false.into(), &"usage".into()), "{stdout}");
        let message = object["message"].as_str().unwrap();
        assert_eq!(stderr, format!("kv_client: {message}\n"), "{words}");
    }
    assert_eq!(line("127.0.0.1:15000", "--seq 1 put k -- --json").1, "", "there it is a value");
}

#[test]
fn definite_errors_exit_4_with_one_line() {
    let store = Store::node();
    let large = "v".repeat(100_000);
    let mut too_large = command(&store.address);
    let too_large = too_large.args(["put".to_owned(), "k".repeat(4_097), large]).output().unwrap();
    assert_eq!(too_large.status.code(), Some(4));
    check(&store.address, "--client-id c --seq 1 put a 1 => 0 OK$");
    let (status, _, stderr) = line(&store.address, "--client-id c --seq 1 put a 2");
    assert!(status == 4 && stderr.contains("seq reused"), "{stderr}");
    assert_eq!(line(&store.address, "transfer 7").0, 4);
    let busy =
        FakeNode::alone(Box::new(|_| reject(RequestError::busy("too many sessions: close some"))));
    let (status, _, stderr) = line(&busy.address, "--timeout-ms 3000 put k v");
    assert_eq!((status, stderr.as_str()), (4, "kv_client: busy: too many sessions: close some\n"));
    let dead = unused_address();
    let (status, stdout, stderr) = line(&dead, "--timeout-ms 300 --json put k v");
    assert!(status == 4 && stdout.contains(r#""error":"unreachable""#), "{stdout}");
    assert_eq!(stderr.lines().count(), 1);
    let (status, stdout, stderr) = line(&dead, "--timeout-ms 300 --json status");
    assert!(
        status == 1 && stdout.contains(r#""error":"unreachable""#),
        "no leader is known: {stdout}"
    );
    assert_eq!(stderr.lines().count(), 1);
}

#[test]
fn oversized_value_from_stdin_is_rejected_not_truncated() {
    let store = Store::node();
    let mut put = command(&store.address);
    let mut put =
        put.args(["put", "k", "-"]).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    // The command may exit before it has read all of the input.
    let _ = put.stdin.take().unwrap().write_all(&vec![b'v'; kvstore::client::MAX_VALUE_BYTES + 1]);
    assert_eq!(put.wait().unwrap().code(), Some(4));
    assert_eq!(line(&store.address, "get k").0, 1, "nothing was stored");
}

#[test]
fn mismatch_reports_a_truncated_value() {
    let store = Store::node();
    line(&store.address, "put k a\x07b");
    assert_eq!(
        line(&store.address, "cas k other new").1,
        "mismatch: current value is $'a\\x07b'\n"
    );
    let value = "v".repeat(1_025);
    line(&store.address, &format!("put k {value}"));
    let (status, stdout, stderr) = line(&store.address, "cas k other new");
    assert_eq!((status, stdout), (1, format!("mismatch: current value is {}\n", &value[1..])));
    assert!(stderr.contains("only its beginning is shown"), "{stderr}");
}

#[test]
fn unknown_outcome_exits_3_and_the_suggested_retry_works() {
    let mut responses = 0;
    let mut store = Store::default();
    // This node applies the first write but never responds to it. The timeout of 900 ms is long
    // enough to send the write, but too short for the client to retry on a new connection.
    let node = FakeNode::alone(Box::new(move |request| {
        responses += 1;
        let reaction = store.react(&request.body);
        if responses == 1 { Reaction::Ignore } else { reaction }
    }));
    let (status, _, stderr) = line(&node.address, "--timeout-ms 900 put k v");
    assert_eq!((status, stderr.lines().count()), (3, 1), "{stderr}");
    let (_, again) =
        stderr.trim().split_once("same command with ").expect("it says how to ask again");
    assert!(again.starts_with("--client-id library:"), "{again}");
    assert_eq!(line(&node.address, &format!("{again} put k v")).1, "OK (cached)\n");
}

#[test]
fn retried_session_close_returns_its_original_result() {
    let mut responses = 0;
    let mut store = Store::default();
    let node = FakeNode::alone(Box::new(move |request| {
        responses += 1;
        let reaction = store.react(&request.body);
        if responses == 2 { Reaction::Ignore } else { reaction }
    }));
    assert_eq!(line(&node.address, "--client-id shop --seq 1 put k v").1, "OK\n");
    let (status, _, stderr) = line(&node.address, "--timeout-ms 900 session close shop");
    assert_eq!(status, 3, "{stderr}");
    let (_, again) =
        stderr.trim().split_once("same command with ").expect("it says how to ask again");
    assert_eq!(line(&node.address, &format!("{again} session close shop")).1, "OK (cached)\n");
    assert_eq!(line(&node.address, "session close shop").1, "OK (no such session)\n");
}

#[test]
fn bench_prints_its_summary_on_stdout_and_its_progress_on_stderr() {
    let node = Store::node();
    let (status, stdout, stderr) = line(&node.address, "bench --count 20 --keys 5 --clients 2");
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!((status, lines.len()), (0, 5), "{stdout}{stderr}");
    assert!(
        lines[0].starts_with("put, 2 clients with 1 in flight each, closed loop, 5 keys"),
        "{stdout}"
    );
    assert!(lines[1].starts_with("  20 responses in "), "{stdout}");
    let columns = ["p50 ", "p90 ", "p99 ", "p99.9 ", "max "];
    assert!(columns.iter().all(|column| lines[2].contains(column)), "{stdout}");
    assert!(lines[3].starts_with("  longest gap between two acknowledgements: "), "{stdout}");
    assert_eq!(lines[4], "  errors: 0; unknown outcomes: 0");
    assert!(stderr.contains("per second") && stderr.lines().count() >= 3, "{stderr}");
}

#[test]
fn bench_counts_errors_and_exits_1_and_without_a_node_exits_4() {
    let mut responses = 0;
    let mut store = Store::default();
    // The first request is not counted and succeeds. After that, every second request fails.
    let node = FakeNode::alone(Box::new(move |request| {
        responses += 1;
        let rejected = responses % 2 == 0;
        if rejected {
            reject(RequestError::TooLarge("no".into()))
        } else {
            store.react(&request.body)
        }
    }));
    let (status, stdout, stderr) = line(&node.address, "--json bench --count 10");
    let summary: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        (status, &summary["answers"], &summary["errors"]),
        (1, &5.into(), &5.into()),
        "{stderr}"
    );
    assert_eq!(
        (&summary["ok"], &summary["errors_by_word"]["too_large"]),
        (&false.into(), &5.into())
    );
    let dead = unused_address();
    let (status, stdout, stderr) = line(&dead, "--timeout-ms 300 bench --count 10");
    assert_eq!((status, stdout.as_str(), stderr.lines().count()), (4, "", 1), "{stderr}");
}

#[test]
fn bench_stops_early_when_requests_keep_failing() {
    let mut store = Store::default();
    let mut is_first = true;
    let node = FakeNode::alone(Box::new(move |request| {
        let is_answered = std::mem::take(&mut is_first);
        if is_answered {
            store.react(&request.body)
        } else {
            reject(RequestError::TooLarge("no".into()))
        }
    }));
    // The benchmark stops after twelve timeouts without a success. The first request must succeed
    // within one timeout, even on a busy machine.
    let (status, stdout, stderr) =
        line(&node.address, "--json --timeout-ms 1000 bench --count 1000000000000");
    let summary: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((status, &summary["answers"]), (1, &0.into()), "{stderr}");
    assert!(stderr.contains("no request has succeeded for 1"), "{stderr}");
}

#[test]
fn bench_ignores_unsolicited_responses() {
    for request in [0, 1, u64::MAX] {
        let node = FakeNode::hasty(request, Box::new(|_| written(11)));
        let (status, stdout, stderr) =
            line(&node.address, "bench --count 10 --clients 2 --pipeline 3 --idle 4 --json");
        assert_eq!(status, 0, "{stderr}");
        assert!(
            stdout.contains(r#""answers":10,"#) && stdout.contains(r#""idle_connections":4,"#),
            "{stdout}"
        );
    }
}

#[test]
fn bench_does_not_blame_refused_idle_connections_on_its_resources() {
    let node = FakeNode::alone(Box::new(|_| written(11)));
    let closed = unused_address();
    let endpoints = format!("{},{closed}", node.address);
    let (status, stdout, stderr) = line(&endpoints, "bench --count 1 --clients 1 --idle 2 --json");
    assert!(stderr.contains("kv_client: only 1 of 2 idle connections were accepted"), "{stderr}");
    assert!(status == 4 && stdout.contains(r#""unreachable""#), "{status} {stdout}");
}

#[test]
fn lack_of_descriptors_is_not_blamed_on_the_nodes() {
    let node = Store::node();
    for words in ["put k v", "status"] {
        let run_with_limit = |limit| {
            let script =
                format!("ulimit -n {limit}; exec \"$0\" --endpoints $1 --timeout-ms 1000 {words}");
            let program = env!("CARGO_BIN_EXE_kv_client");
            Command::new("sh").args(["-c", &script, program, &node.address]).output().unwrap()
        };
        // Each limit lets the client open one more descriptor before it fails.
        let failures = (4..32).map(run_with_limit).take_while(|output| !output.status.success());
        let errors: String =
            failures.map(|output| String::from_utf8(output.stderr).unwrap()).collect();
        assert!(errors.contains("out of resources: cannot open a socket"), "{errors}");
        assert!(errors.contains("out of resources: cannot open a connection"), "{errors}");
        assert!(!errors.contains("no node reachable"), "{errors}");
    }
}

#[test]
fn short_help_wraps_and_has_examples() {
    let help = |flag| {
        let output = command("1").arg(flag).env("COLUMNS", "80").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let short = help("-h");
    assert!(short.lines().count() <= 60 && short.lines().all(|line| line.len() <= 80), "{short}");
    assert!(short.contains("Examples:") && !short.contains("Exit status:"), "{short}");
    let long = help("--help");
    assert!(long.contains("Exit status:") && !long.contains("ETCDCTL_"), "{long}");
}
