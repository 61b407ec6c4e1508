//! Runs every `kv_client` command against a real cluster, and checks its output, JSON fields and
//! exit code.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, free_ports};
use kvstore_testkit::docs::check_generated;
use kvstore_testkit::setup::{
    PATIENT, ProcessOutput, answered_by, bootstrapped, bootstrapped_with, eventually, kv,
    kv_client, run, stop,
};
use rustix::process::Signal;

use crate::quota::wait_for_quota;

/// Runs a script with lines of the form `arguments => status stdout`, where `$` stands for a
/// newline and `^` for a tab. The lines are sent to the three nodes in turn.
pub(crate) fn check(cluster: &Cluster, script: &str) -> Result<()> {
    let steps = script.lines().map(str::trim).filter(|step| !step.is_empty());
    for (place, step) in steps.enumerate() {
        let (words, expected) = step.split_once(" => ").expect("arguments => status stdout");
        let ended = kv(cluster, place % 3, words)?;
        let stdout = ended.text().replace('\n', "$").replace('\t', "^");
        let seen = format!("{} {stdout}", ended.status);
        ensure!(seen.trim_end() == expected, "{words}: {ended:?}");
    }
    Ok(())
}

fn bytes(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).to_owned()
}

fn words(words: &[&str], last: &[u8]) -> Vec<OsString> {
    let words = words.iter().map(OsString::from);
    words.chain([bytes(last)]).collect()
}

fn with_input(
    cluster: &Cluster,
    node: usize,
    arguments: &str,
    stdin: &[u8],
) -> Result<ProcessOutput> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &cluster.port(node).to_string()]).args(arguments.split(' '));
    run(command, stdin)
}

#[test]
fn commands_give_the_same_output_on_every_node() -> Result<()> {
    let cluster = bootstrapped(3)?;
    check(
        &cluster,
        r"
        get colour => 1
        put colour blue => 0 OK$
        get colour => 0 blue$
        get colour --raw => 0 blue
        delete colour => 0 OK$
        delete colour => 1
        get colour => 1
        cas --absent colour red => 0 OK$
        cas --absent colour green => 1 mismatch: current value is red$
        cas colour red green => 0 OK$
        cas colour red blue => 1 mismatch: current value is green$
        cas nothing old new => 1 mismatch: key not found$
        --client-id shop --seq 1 put a 1 => 0 OK$
        --client-id shop --seq 1 put a 1 => 0 OK (cached)$
        --client-id shop --seq 1 put a 2 => 4
        put ab 2 => 0 OK$
        put b 3 => 0 OK$
        scan => 0 a^1$ab^2$b^3$colour^green$
        scan a => 0 a^1$ab^2$
        scan a --limit 1 => 0 a^1$
        scan zebra => 0
        session close shop => 0 OK$
        session list => 0 NAME  LAST SEQ  KEPT RESULTS  LAST WRITE$
        transfer 2 => 0 OK$
        transfer 2 => 0 OK$
        transfer 3 => 0 OK$
        transfer 9 => 4
        get a => 0 1$
        get a --port => 2
        put a => 2
        cas a b => 2
        --seq 1 put a b => 2
        nonsense => 2
        ",
    )?;
    ensure!(cluster.wait_until_whole()? == 2, "node 3 was to lead");
    for line in ["get nothing", "delete nothing", "nonsense"] {
        let stderr = kv(&cluster, 0, line)?.stderr;
        ensure!(stderr.lines().count() == 1, "{line}: {stderr}");
    }
    Ok(())
}

#[test]
fn json_has_the_documented_fields() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let put = kv(&cluster, 1, "--json put k v")?.json();
    ensure!(put["ok"] == true && put["cached"] == false && put["attempts"].is_u64(), "{put}");
    for node in 0..3 {
        let get = answered_by(&cluster, node, "--json get k")?;
        ensure!(get["ok"] == true && get["value"] == "v", "{get}");
        ensure!(get["revision"].as_u64() >= put["revision"].as_u64(), "{get}, {put}");
    }
    let no = kv(&cluster, 0, "--json get nothing")?;
    ensure!(
        no.status == 1 && no.json()["ok"] == false && no.json()["error"] == "not_found",
        "{no:?}"
    );
    let mismatch = kv(&cluster, 0, "--json cas k x y")?;
    ensure!(mismatch.status == 1 && mismatch.json()["error"] == "mismatch", "{mismatch:?}");
    ensure!(mismatch.json()["value"] == "v", "{mismatch:?}");
    kv(&cluster, 0, "--client-id shop --seq 4 put k w")?;
    let sessions = kv(&cluster, 2, "--json session list")?.json();
    ensure!(sessions["client_id"] == "shop" && sessions["last_seq"] == 4, "{sessions}");
    let status = kv(&cluster, 2, "--json status")?.json();
    ensure!(status["ok"] == true && status["leader"] == 1 && status["term"] == 1, "{status}");
    for node in 0..3 {
        let view = &status["nodes"][node];
        let role = if node == 0 { "leader" } else { "follower" };
        ensure!(
            view["id"] == node + 1 && view["role"] == role && view["reachable"] == true,
            "{view}"
        );
        ensure!(view["addr"] == cluster.endpoint(node) && view["leader"] == 1, "{view}");
        for index in ["term", "commit", "applied", "last_index", "first_index"] {
            ensure!(view[index].is_u64(), "{index}: {view}");
        }
        ensure!(
            view["version"] == env!("CARGO_PKG_VERSION") && view["bounds"].is_object(),
            "{view}"
        );
    }
    Ok(())
}

#[test]
fn status_table_shows_every_node_and_marks_unreachable_ones() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let table = kv(&cluster, 1, "status")?;
    // A warning, such as one about a slow disk, may follow the table.
    let lines = table.text().lines().filter(|line| !line.starts_with("WARNING: "));
    ensure!(table.status == 0 && lines.count() == 5, "{table:?}");
    ensure!(table.text().starts_with("node 1 leads\n"), "{table:?}");
    let head: Vec<&str> = table.text().lines().nth(1).unwrap_or("").split_whitespace().collect();
    let columns = "ID ADDRESS ROLE TERM LEADER COMMIT APPLIED LAST LAG FREE VERSION PROBE";
    ensure!(head == columns.split(' ').collect::<Vec<_>>(), "{head:?}");
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    let table = kv(&cluster, 1, "status")?;
    let gone = format!("3   {}  unreachable", cluster.endpoint(2));
    ensure!(table.status == 0 && table.text().contains(&gone), "{table:?}");

    let view = &kv(&cluster, 1, "--json status")?.json()["nodes"][2];
    ensure!(
        view["reachable"] == false && view.get("role").is_some_and(|role| role.is_null()),
        "{view}"
    );

    cluster.signal(1, Signal::KILL)?;
    cluster.wait_for_exit(1)?;
    cluster.start(1)?;
    // The restarted node has connected to node 1 but not to node 3, and must still report node 3's
    // address.
    let table =
        eventually("the restarted node reports the address of the unreachable node", || {
            kv(&cluster, 1, "status").ok().filter(|table| table.text().contains(&gone))
        })?;
    ensure!(table.status == 0, "{table:?}");
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    cluster.signal(1, Signal::KILL)?;
    cluster.wait_for_exit(1)?;
    cluster.start(1)?;
    let table = kv(&cluster, 1, "status")?;
    ensure!(
        table.status == 1
            && table.text().contains(&format!("1   {}  unreachable", cluster.endpoint(0))),
        "{table:?}"
    );
    Ok(())
}

#[test]
fn binary_and_maximum_size_keys_and_values_round_trip() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let odd = bytes(b"\xff\xfe\n\t= ");
    let put = kv_client(&cluster, 0, &[OsStr::new("put"), &odd, &odd])?;
    ensure!(put.status == 0, "{put:?}");
    let get = kv_client(&cluster, 1, &words(&["get", "--raw"], odd.as_bytes()))?;
    ensure!(get.stdout == odd.as_bytes(), "{get:?}");
    let json = kv_client(&cluster, 2, &words(&["--json", "get"], odd.as_bytes()))?.json();
    ensure!(json["value_hex"] == "fffe0a093d20", "{json}");

    let largest = vec![0xa5; kvstore::client::MAX_VALUE_BYTES];
    ensure!(with_input(&cluster, 1, "put largest -", &largest)?.status == 0);
    ensure!(kv(&cluster, 2, "get --raw largest")?.stdout == largest, "another value came back");
    ensure!(with_input(&cluster, 1, "put empty -", b"")?.status == 0);
    ensure!(kv(&cluster, 2, "get empty")?.stdout == b"\n");

    let longest = vec![b'k'; 4 << 10];
    let mut put = words(&["put"], &longest);
    put.push("v".into());
    ensure!(kv_client(&cluster, 0, &put)?.status == 0);
    ensure!(kv_client(&cluster, 1, &words(&["get"], &longest))?.stdout == b"v\n");
    Ok(())
}

#[test]
fn too_large_is_definite_and_empty_keys_are_wrong_usage() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let before = wait_for_quota(&cluster)?.commit;
    let mut too_large =
        vec![with_input(&cluster, 0, "put k -", &vec![0; kvstore::client::MAX_VALUE_BYTES + 1])?];
    let mut put = words(&["put"], &vec![b'k'; (4 << 10) + 1]);
    put.push("v".into());
    too_large.push(kv_client(&cluster, 0, &put)?);
    for ended in &too_large {
        ensure!(ended.status == 4 && ended.stderr.contains("too large"), "{ended:?}");
        ensure!(ended.stderr.lines().count() == 1, "{ended:?}");
    }
    for arguments in [["put", "", "v"].as_slice(), &["get", ""], &["delete", ""]] {
        let ended = kv_client(&cluster, 0, arguments)?;
        ensure!(ended.status == 2 && ended.stderr.lines().count() == 1, "{ended:?}");
    }
    ensure!(cluster.status(0)?.commit == before, "something was written");
    Ok(())
}

#[test]
fn multi_page_scan_is_complete_and_ordered_on_every_node() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let client = cluster.client()?;
    let value = vec![b'v'; 300 << 10];
    for number in 0..12 {
        client.put(format!("row{number:02}"), &value)?;
    }
    for node in 0..3 {
        let scan = kv(&cluster, node, "scan row")?;
        let keys: Vec<&str> = scan.text().lines().filter_map(|line| line.get(..5)).collect();
        let expected: Vec<String> = (0..12).map(|number| format!("row{number:02}")).collect();
        ensure!(scan.status == 0 && keys == expected, "node {}: {keys:?}", node + 1);
        ensure!(scan.text().len() == 12 * (5 + 1 + value.len() + 1));
        let limited = kv(&cluster, node, "scan row --limit 7")?;
        ensure!(limited.text().lines().count() == 7);
    }
    Ok(())
}

#[test]
fn node_without_a_leader_serves_only_stale_reads() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    kv(&cluster, 0, "put k v")?;
    cluster.wait_until_whole()?;
    for node in [0, 1] {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
    }
    eventually("no leader", || cluster.status(2).ok()?.leader.is_none().then_some(()))?;
    let stale = kv(&cluster, 2, "get --stale --json k")?.json();
    ensure!(stale["value"] == "v" && stale["node"] == 3, "{stale}");
    let short = |line: &str| kv(&cluster, 2, &format!("--timeout-ms 300 {line}"));
    ensure!(short("get k")?.status == 4);
    // The write cannot be in any log. But on a busy machine the responses may miss the deadline,
    // which makes the outcome unknown, so retry.
    eventually("a definite no", || (short("put k w").ok()?.status == 4).then_some(()))?;
    // `status` waits for no leader, and gives each node only half of its timeout.
    let status = kv(&cluster, 2, "status")?;
    ensure!(status.status == 1, "{status:?}");
    Ok(())
}

/// Promise: Accurate errors.
#[test]
fn outcome_is_unknown_only_if_a_log_may_have_taken_the_write() -> Result<()> {
    // With long timeouts the leader stays in office for a while, and appends writes that it cannot
    // commit.
    let cluster = bootstrapped_with(3, &PATIENT)?;
    for node in [1, 2] {
        stop(&cluster, node)?;
    }
    let unknown = kv(&cluster, 0, "--timeout-ms 1000 --client-id shop --seq 9 put k v")?;
    ensure!(unknown.status == 3, "{unknown:?}");
    ensure!(unknown.stderr.contains("--client-id shop --seq 9"), "{unknown:?}");
    let json = kv(&cluster, 0, "--json --timeout-ms 1000 put k v")?.json();
    ensure!(json["error"] == "outcome_unknown" && json["seq"].is_u64(), "{json}");
    for node in [1, 2] {
        cluster.signal(node, Signal::CONT)?;
    }
    let asked_again = kv(&cluster, 0, "--client-id shop --seq 9 put k v")?;
    ensure!(asked_again.status == 0, "{asked_again:?}");

    // Keep the port reserved, so that another test's node cannot listen on it.
    let free = free_ports(1)?;
    let unused = free[0].number().to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &unused, "--timeout-ms", "200", "put", "k", "v"]);
    let rejected = run(command, b"")?;
    ensure!(rejected.status == 4 && rejected.stderr.contains("no node reachable"), "{rejected:?}");
    Ok(())
}

/// Returns the limits in the status of a node that has `gibibytes` of memory.
fn limits_with(gibibytes: u64) -> Result<BTreeMap<String, u64>> {
    let cluster = bootstrapped_with(1, &["--max-memory-bytes", &(gibibytes << 30).to_string()])?;
    kv(&cluster, 0, "put k v")?;
    wait_for_quota(&cluster)?;
    let status = kv(&cluster, 0, "--json status")?.json();
    let mut limits = BTreeMap::new();
    for (name, shown) in status["nodes"][0]["bounds"].as_object().context("no bounds")? {
        let limit = shown["cap"].as_u64().context("no limit")?;
        ensure!(shown["used"].as_u64().is_some_and(|used| used <= limit), "{name}: {shown}");
        limits.insert(name.clone(), limit);
    }
    Ok(limits)
}

/// Returns the name and the last cell of each table row that starts with a name.
fn named_rows(text: &str) -> BTreeMap<&str, &str> {
    let rows = text.lines().filter_map(|line| {
        let (name, cells) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((name, cells.strip_suffix(" |")?.rsplit_once(" | ")?.1))
    });
    rows.collect()
}

/// Formats a limit with a comma between thousands, and in MiB if it is a whole number of those.
fn format_limit(name: &str, limit: u64) -> String {
    let is_mebibytes = name.ends_with("_bytes") && limit.is_multiple_of(1 << 20);
    let (number, unit) = if is_mebibytes { (limit >> 20, " MiB") } else { (limit, "") };
    let mut text = number.to_string();
    for at in (1..=text.len().saturating_sub(3)).rev().step_by(3) {
        text.insert(at, ',');
    }
    text + unit
}

/// The names and values in the generated table come from the status, and its last column is written
/// by hand. The table after it has the limits that depend on more than the memory.
///
/// Promise: Resource limits.
#[test]
fn status_shows_each_documented_limit() -> Result<()> {
    let page = include_str!("../../../docs/reference/limits.md");
    let (generated, variable) = page.split_once("<!-- end -->").context("no generated table")?;
    let meanings = named_rows(generated);
    let (mut small, large) = (limits_with(1)?, limits_with(64)?);
    for name in named_rows(variable).into_keys() {
        ensure!(small.remove(name).is_some(), "the status lacks {name}");
    }
    let mut rows =
        vec!["| Name | With 1 GiB | With 64 GiB | What it counts |\n|---|--:|--:|---|".to_owned()];
    for (name, limit) in &small {
        let meaning = meanings.get(name.as_str()).with_context(|| format!("no row for {name}"))?;
        let [small, large] = [*limit, large[name]].map(|limit| format_limit(name, limit));
        rows.push(format!("| `{name}` | {small} | {large} | {meaning} |"));
    }
    check_generated("docs/reference/limits.md", "limits", &rows.join("\n"));
    Ok(())
}
