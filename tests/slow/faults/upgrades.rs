//! Tests rolling upgrades from the previous release to this build, from this build to an imaginary
//! next release, and back.
//!
//! `.ci/fetch previous-release` builds the previous release from its commit.
//! `.ci/fetch next-release` builds the next one from `tests/tools/next-release/next.patch`, which
//! adds one field of each kind and a cluster version. These tests are compiled without the patch, so
//! they append the new fields to requests by hand.

use std::fs;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::{Bytes, BytesMut};
use kvstore::client::unstable::Admin;
use kvstore::client::{Client, Options};
use kvstore_core::types::{ClientId, ClientName, LogIndex, NodeId, Sequence, Term};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::users::{ROOT, Requester, UserChange};
use kvstore_protocol::client::{
    KeyRange, LocalLogin, Operation, Put, RequestBody, RequestError, Response, ResponseBody, Txn,
    UnresponsiveLeader, Write,
};
use kvstore_protocol::hello::ClientHello;
use kvstore_testkit::setup::{
    CALM, answered_by, client_of, eventually, kv, prepared_with, program, run, stop,
};
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::layout::{put, to_bytes};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Writer};
use rustix::process::Signal;

use crate::deaths::leave;
use crate::pauses::MEASURING_MS;
use crate::scenario::{Scenario, ScenarioConfig};

/// Makes a node compact its log early, so that a member that was down needs a snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-log-kib", "64"];

/// Returns the node of the next release. Skips the test if it has not been built.
fn next_release() -> PathBuf {
    kvstore_testkit::next_release("kvstore")
}

/// Returns the node of the previous release. Skips the test if it has not been built.
fn previous_release() -> PathBuf {
    kvstore_testkit::previous_release("kvstore")
}

/// Returns the command that starts `node` with the binary `program`.
fn command_of(cluster: &Cluster, node: usize, program: &Path) -> Command {
    let local = cluster.command(node);
    let mut command = Command::new(program);
    // An unoptimised release takes long to search a large environment for misspelled variables.
    command.args(local.get_args()).env_clear().env("RUST_LOG", "info");
    command
}

/// Switches a node to `program` as an operator would: sends SIGTERM, restarts it, and waits until
/// it has caught up.
fn change_program(scenario: &mut Scenario, node: usize, program: &Path) -> Result<()> {
    leave(scenario, node)?;
    scenario.note(&format!("start of node {} as {}", node + 1, program.display()));
    scenario.cluster.start_as(node, command_of(&scenario.cluster, node, program))?;
    let committed = scenario.cluster.status(scenario.leader()?)?.commit;
    eventually("a node that has caught up", || {
        (scenario.cluster.status(node).ok()?.applied >= committed).then_some(())
    })
}

/// Waits until `member list` shows `text`.
fn wait_for_member_list(cluster: &Cluster, text: &str) -> Result<()> {
    eventually(text, || kv(cluster, 0, "member list").ok()?.text().contains(text).then_some(()))
}

/// Makes `node` the leader.
fn transfer_to(cluster: &Cluster, node: usize) -> Result<()> {
    let transfer = kv(cluster, node, &format!("transfer {}", node + 1))?;
    ensure!(transfer.status == 0, "{transfer:?}");
    Ok(())
}

/// Fails if the digest of a node has differed from that of the others since `since`.
fn check_no_quarantine(cluster: &mut Cluster, since: Instant) -> Result<()> {
    let lines = cluster.lines_since(since, |line| line.contains("quarantined"));
    ensure!(lines.is_empty(), "{lines:?}");
    Ok(())
}

/// Returns a scenario in which no call may fail.
fn without_failures(name: &'static str) -> ScenarioConfig {
    ScenarioConfig { all_respond: true, ..ScenarioConfig::new(name) }
}

/// Switches `node` to `program`, and makes it the leader, so that each release leads the other one.
fn switch_and_lead(scenario: &mut Scenario, node: usize, program: &Path) -> Result<()> {
    // The other release then has to read both a snapshot and a log.
    ensure!(kv(&scenario.cluster, node, "snapshot")?.status == 0);
    scenario.load.wait_for(20)?;
    change_program(scenario, node, program)?;
    transfer_to(&scenario.cluster, node)?;
    scenario.load.wait_for(50)
}

#[test]
fn previous_release_restores_a_backup_that_has_sessions() -> Result<()> {
    let cluster = kvstore_testkit::setup::bootstrapped(1)?;
    ensure!(kv(&cluster, 0, "put key value --client-id job --seq 1")?.status == 0);
    let file = cluster.directory().join("all.backup");
    ensure!(kv(&cluster, 0, &format!("backup {}", file.display()))?.status == 0);
    let mut restore = Command::new(previous_release());
    restore.arg("restore").arg(&file).args(["--id", "1", "--port", "15001", "--data-dir"]);
    restore.arg(cluster.directory().join("restored"));
    let restored = run(restore, b"")?;
    ensure!(restored.status == 0 && restored.text().contains("(keys: 1,"), "{restored:?}");
    Ok(())
}

/// Checks that the `kv_client` of the previous release can use every node.
fn check_previous_client(cluster: &Cluster) -> Result<()> {
    for node in 0..3 {
        for words in ["put previous client", "get previous", "status"] {
            let mut command = Command::new(kvstore_testkit::previous_release("kv_client"));
            command.arg("--endpoints").arg(cluster.endpoint(node));
            command.args(words.split(' '));
            let output = run(command, b"")?;
            ensure!(output.status == 0, "{words} at node {}: {output:?}", node + 1);
        }
    }
    Ok(())
}

#[test]
fn previous_release_upgrades_and_goes_back_under_load_and_fails_no_request() -> Result<()> {
    let since = Instant::now();
    let config = ScenarioConfig { program: previous_release, ..without_failures("from-previous") };
    config.play(|scenario| {
        for program in [program(), previous_release()] {
            for node in 0..3 {
                switch_and_lead(scenario, node, &program)?;
                check_previous_client(&scenario.cluster)?;
            }
        }
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

/// Followers of each release probe a leader of the other one.
#[test]
fn mixed_cluster_replaces_a_frozen_leader_of_each_release_and_reads_on_followers() -> Result<()> {
    let write_and_read = |cluster: &Cluster, followers: [usize; 2], value: &str| -> Result<()> {
        client_of(cluster, &followers, TIMEOUT)?.put("mixed", value)?;
        for node in followers {
            let read = answered_by(cluster, node, "--json get mixed")?;
            ensure!(read["value"] == value, "node {} has not read {value}: {read}", node + 1);
        }
        Ok(())
    };
    let config = ScenarioConfig::new("mixed-leader-stopped");
    ScenarioConfig { program: previous_release, ..config }.play(|scenario| {
        for node in 0..2 {
            change_program(scenario, node, &program())?;
        }
        for (leader, followers) in [(2, [0, 1]), (0, [1, 2])] {
            transfer_to(&scenario.cluster, leader)?;
            write_and_read(&scenario.cluster, followers, &format!("before-{leader}"))?;
            scenario.pause(MEASURING_MS);
            scenario.note(&format!("SIGSTOP to node {}", leader + 1));
            stop(&scenario.cluster, leader)?;
            write_and_read(&scenario.cluster, followers, &format!("after-{leader}"))?;
            scenario.note(&format!("SIGCONT to node {}", leader + 1));
            scenario.cluster.signal(leader, Signal::CONT)?;
            scenario.wait_until_follows(leader)?;
        }
        Ok(())
    })
}

#[test]
fn upgrade_from_the_previous_release_raises_the_version_and_keeps_the_earlier_rules() -> Result<()>
{
    const OPTIONS: [&str; 6] = ["--upgrade-after-secs", "0", CALM[0], CALM[1], CALM[2], CALM[3]];
    let since = Instant::now();
    let config = ScenarioConfig { options: &OPTIONS, ..without_failures("upgrade-rules") };
    let check = |cluster: &Cluster| -> Result<()> {
        for words in
            ["add count 1 --ttl 1h", "txn --if number(count)>0 --then get\tcount --else delete\tk"]
        {
            let ended = kv(cluster, 0, &format!("--json {words}"))?;
            ensure!(ended.text().contains(r#""ok":true"#), "{ended:?}");
        }
        ensure!(kv(cluster, 0, "put leased old --ttl 1h")?.status == 0);
        ensure!(kv(cluster, 0, "cas leased old new")?.status == 0);
        for node in 0..3 {
            let pair = answered_by(cluster, node, "--json get leased")?;
            ensure!(pair["lease"].is_string(), "{pair}");
        }
        Ok(())
    };
    ScenarioConfig { program: previous_release, ..config }.play(|scenario| {
        for node in 0..3 {
            wait_for_member_list(&scenario.cluster, "Cluster version 0.6")?;
            check(&scenario.cluster)?;
            switch_and_lead(scenario, node, &program())?;
        }
        wait_for_member_list(&scenario.cluster, "Cluster version 0.7\n")?;
        check(&scenario.cluster)?;
        // A node that starts from a snapshot must know the rules too.
        switch_and_lead(scenario, 0, &program())?;
        check(&scenario.cluster)?;
        // Each of the five checks has written twice.
        for node in 0..3 {
            let client = client_of(&scenario.cluster, &[node], TIMEOUT)?;
            let entries = client.log(KeyRange::key("leased"), None)?.value.entries;
            let has_time = Vec::from_iter(entries.iter().map(|it| it.attribution.time().is_some()));
            ensure!(has_time == [true; 10], "{entries:?}");
            ensure!(client.history()?.value.is_automatic);
        }
        check_previous_client(&scenario.cluster)?;
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

#[test]
fn cluster_upgrades_to_the_next_release_and_goes_back_under_load_and_fails_no_request() -> Result<()>
{
    let since = Instant::now();
    without_failures("upgrade-and-back").play(|scenario| {
        for program in [next_release(), program()] {
            for node in 0..3 {
                let version = scenario.cluster.status(node)?.version;
                switch_and_lead(scenario, node, &program)?;
                ensure!(
                    scenario.cluster.status(node)?.version != version,
                    "the release is still {version}"
                );
            }
        }
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

/// A connection on which a test writes requests field by field.
struct RawClient {
    stream: TcpStream,
    input: BytesMut,
}

impl RawClient {
    fn connect(cluster: &Cluster, node: usize) -> Result<Self> {
        let stream = TcpStream::connect(cluster.endpoint(node))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut client = Self { stream, input: BytesMut::new() };
        client.exchange(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out))?;
        Ok(client)
    }

    /// Sends a frame, and returns the payload of the next one that arrives.
    fn exchange(&mut self, kind: FrameKind, write: impl FnOnce(&mut Writer)) -> Result<Bytes> {
        let mut out = Writer::new();
        frame::encode(kind, &mut out, write);
        self.stream.write_all(out.as_slice())?;
        loop {
            if let Some(frame) = frame::cut(&mut self.input, MAX_CLIENT_FRAME_BYTES)? {
                return Ok(frame.payload);
            }
            let mut buffer = [0; 4096];
            let count = self.stream.read(&mut buffer)?;
            ensure!(count > 0, "the node has closed the connection");
            self.input.extend_from_slice(&buffer[..count]);
        }
    }

    /// Sends a request with these encoded `options` and `body`, and returns the encoded response.
    fn send(&mut self, options: &[u8], body: &[u8]) -> Result<Bytes> {
        self.exchange(FrameKind::Request, |out| {
            put(&(1_u64, TIMEOUT.as_millis() as u32), out);
            out.byte_string(options);
            out.put(body);
        })
    }

    /// Lists the members with the next release's option `in_term`. A follower relays the request if
    /// it is given its `leader`.
    fn list_in_term(&mut self, term: Term, leader: Option<NodeId>) -> Result<ResponseBody> {
        let mut options = Writer::new();
        put(&leader.map(|id| UnresponsiveLeader { id, term, relay: true }), &mut options);
        put(&Requester::default(), &mut options);
        put(&(None::<u32>, None::<LogIndex>), &mut options);
        put(&(None::<[u8; 16]>, None::<u64>), &mut options);
        put(&None::<LocalLogin>, &mut options);
        put(&Some(term), &mut options);
        let response = self.send(options.as_slice(), &to_bytes(&RequestBody::Members))?;
        Ok(Response::decode(response)?.body)
    }

    /// Sets the limit on leases to 1, with the next release's field `only_raises`.
    fn raise_lease_limit_to_one(&mut self) -> Result<ResponseBody> {
        let write = Write {
            client: ClientId::Named(ClientName::new(b"upgrade").expect("the name is short")),
            sequence: Sequence(1),
            acknowledged: Sequence(0),
            operation: Operation::SetLeaseLimit { max_leases: 1 },
        };
        let response = self.send(&[], &to_bytes(&(RequestBody::Write(write), true)))?;
        Ok(Response::decode(response)?.body)
    }
}

fn ensure_unsupported(response: &ResponseBody, text: &str) -> Result<()> {
    let is_expected = matches!(
        response,
        ResponseBody::Error(RequestError::Unsupported(message)) if message.contains(text)
    );
    ensure!(is_expected, "{response:?}");
    Ok(())
}

#[test]
fn older_node_ignores_a_displayed_field_and_rejects_a_new_option_without_closing_a_link()
-> Result<()> {
    ScenarioConfig { options: &CALM, ..without_failures("upgrade-fields") }.play(|scenario| {
        change_program(scenario, 0, &next_release())?;
        scenario.load.wait_for(20)?;
        let cluster = &mut scenario.cluster;
        let (mut new, mut old) = (RawClient::connect(cluster, 0)?, RawClient::connect(cluster, 1)?);
        let status = new.send(&[], &to_bytes(&RequestBody::Status))?;
        let known_bytes = to_bytes(&Response::decode(status.clone())?).len();
        ensure!(status.len() >= known_bytes + size_of::<u64>(), "the status has no new field");

        transfer_to(cluster, 0)?;
        let listed = new.list_in_term(cluster.status(0)?.term, None)?;
        ensure!(matches!(listed, ResponseBody::Members(_)), "{listed:?}");

        transfer_to(cluster, 1)?;
        let term = eventually("the follower's new term", || {
            cluster.status(0).ok().filter(|it| it.leader == Some(NodeId(2))).map(|it| it.term)
        })?;
        let since = Instant::now();
        // The second round shows that the connections and the link are still open.
        for _ in 0..2 {
            ensure_unsupported(&old.list_in_term(term, None)?, "upgrade all nodes")?;
            ensure_unsupported(&new.list_in_term(term, Some(NodeId(2)))?, "upgrade all nodes")?;
        }
        let lines = cluster.lines_since(since, |line| line.contains("closed its link"));
        ensure!(lines.is_empty(), "{lines:?}");
        scenario.load.wait_for(50)
    })
}

#[test]
fn replicated_field_needs_the_raised_cluster_version_which_locks_out_the_older_release()
-> Result<()> {
    let (old, new) = (program(), next_release());
    const OPTIONS: [&str; 6] = ["--upgrade-after-secs", "0", CALM[0], CALM[1], CALM[2], CALM[3]];
    let since = Instant::now();
    ScenarioConfig { options: &OPTIONS, ..without_failures("upgrade-raise") }.play(|scenario| {
        // Node 2 is rolled back once, and node 3 keeps the cluster version down meanwhile.
        for (node, program) in [(0, &new), (1, &new), (1, &old), (1, &new)] {
            change_program(scenario, node, program)?;
            transfer_to(&scenario.cluster, node)?;
            let early = RawClient::connect(&scenario.cluster, node)?.raise_lease_limit_to_one()?;
            let hint = if *program == new { "needs cluster version 0.8" } else { "does not know" };
            ensure_unsupported(&early, hint)?;
        }
        change_program(scenario, 2, &new)?;
        wait_for_member_list(&scenario.cluster, "Cluster version 0.8\n")?;

        let mut leader = RawClient::connect(&scenario.cluster, scenario.leader()?)?;
        let written = leader.raise_lease_limit_to_one()?;
        ensure!(matches!(written, ResponseBody::Written { .. }), "{written:?}");
        // Without the new field, the limit would now allow only one lease.
        for _ in 0..2 {
            scenario.cluster.client()?.grant_lease(Duration::from_secs(3600))?;
        }

        leave(scenario, 0)?;
        let refused = run(command_of(&scenario.cluster, 0, &old), b"")?;
        let hint = "the cluster version is 0.8, but this build supports at most 0.7";
        ensure!(refused.status != 0 && refused.stderr.contains(hint), "{refused:?}");
        scenario.cluster.start_as(0, command_of(&scenario.cluster, 0, &new))?;
        scenario.load.wait_for(50)?;
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

#[test]
fn upgrade_in_every_order_under_load_and_failovers_fails_no_request() -> Result<()> {
    let (old, new) = (program(), next_release());
    let config = without_failures("upgrade");
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        config.play(|scenario| {
            let [first, second, last] = order;
            change_program(scenario, first, &new)?;
            change_program(scenario, second, &new)?;
            let leader = scenario.leader()?;
            scenario.kill(leader)?;
            scenario.leader_other_than(leader)?;
            scenario.load.wait_for(20)?;
            let again = if leader == last { &old } else { &new };
            scenario.cluster.start_as(leader, command_of(&scenario.cluster, leader, again))?;
            change_program(scenario, last, &new)?;
            wait_for_member_list(&scenario.cluster, "Cluster version 0.7; upgrading to 0.8 in")?;
            scenario.load.wait_for(50)
        })?;
    }
    Ok(())
}

#[test]
fn each_release_catches_up_from_a_snapshot_of_the_other_under_load() -> Result<()> {
    check_snapshots_both_ways(previous_release, program())?;
    check_snapshots_both_ways(program, next_release())
}

/// Checks that the `older` release sends a snapshot to the `newer` one, and installs one from it.
fn check_snapshots_both_ways(older: fn() -> PathBuf, newer: PathBuf) -> Result<()> {
    // The chosen leader must send the snapshot, so a stall must not cause an election.
    const OPTIONS: [&str; 6] = [SHORT_LOG[0], SHORT_LOG[1], CALM[0], CALM[1], CALM[2], CALM[3]];
    let since = Instant::now();
    let config = ScenarioConfig {
        program: older,
        options: &OPTIONS,
        ..without_failures("upgrade-snapshots")
    };
    config.play(|scenario| {
        for (leader, node, program) in [(0, 1, newer), (1, 2, older())] {
            transfer_to(&scenario.cluster, leader)?;
            leave(scenario, node)?;
            outrun_stopped_members(&scenario.cluster, leader, &scenario.cluster.client()?)?;
            let started = Instant::now();
            scenario.cluster.start_as(node, command_of(&scenario.cluster, node, &program))?;
            let cluster = &mut scenario.cluster;
            cluster.wait_for_line(node, started, |line| line.contains("snapshot installed"))?;
            cluster.wait_for_line(leader, started, |line| line.contains("sending a snapshot"))?;
            scenario.load.wait_for(50)?;
        }
        check_no_quarantine(&mut scenario.cluster, since)
    })
}

/// Writes through `client` until `leader` has dropped the entries that a stopped member needs next.
fn outrun_stopped_members(cluster: &Cluster, leader: usize, client: &Client) -> Result<()> {
    let needed = cluster.status(leader)?.last_index.next();
    eventually("a compacted log", || {
        client.put("filler", vec![0; 16 << 10]).ok()?;
        (cluster.status(leader).ok()?.first_index > needed).then_some(())
    })
}

fn end(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::TERM)?;
    ensure!(cluster.wait_for_exit(node)?.success());
    Ok(())
}

/// Checks that two nodes write the same bytes into a snapshot at the same index. Each of `nodes`
/// comes with a client that contacts it.
fn check_same_snapshots(cluster: &Cluster, nodes: [(usize, &Client); 2]) -> Result<()> {
    let [first, second] = eventually("snapshots of one moment", || {
        let of_node = |(node, client): (usize, &Client)| {
            let index = client.take_snapshot().ok()?.value.index;
            Some((index, fs::read(cluster.data(node).join(format!("{:010}.snap", index.0))).ok()?))
        };
        let both = [of_node(nodes[0])?, of_node(nodes[1])?];
        (both[0].0 == both[1].0).then_some(both)
    })?;
    ensure!(first.1 == second.1, "two states at index {}", first.0);
    Ok(())
}

/// Adds the role, the user, the lease and the key `name`.
fn add_state(client: &Client, name: &'static str) -> Result<()> {
    for change in [
        UserChange::AddRole(name.into()),
        UserChange::AddUser(name.into(), None),
        UserChange::GrantRole { user: name.into(), role: name.into() },
    ] {
        client.write(Operation::ChangeUsers(Box::new(change)))?;
    }
    let lease = client.grant_lease(Duration::from_secs(3600))?.value;
    client.txn(Txn::default().then(Put::new(name, "value").with_lease(lease)))?;
    Ok(())
}

#[test]
fn both_releases_reach_the_same_state_with_users_and_leases() -> Result<()> {
    let (previous, this, next) = (&previous_release(), &program(), &next_release());
    for (majority, other) in [(previous, this), (this, previous), (this, next), (next, this)] {
        let programs = [majority, majority, other];
        let since = Instant::now();
        let mut cluster = prepared_with(3, &[&CALM[..], &SHORT_LOG].concat())?;
        let password = cluster.directory().join("password");
        fs::write(&password, "secret")?;
        let start = |cluster: &mut Cluster, node: usize| {
            let mut command = command_of(cluster, node, programs[node]);
            command.args(["--bcrypt-cost", "4", "--root-password-file"]).arg(&password);
            cluster.start_as(node, command)
        };
        let root_at = |cluster: &Cluster, node| {
            let options = Options::new([cluster.endpoint(node)]).with_timeout(TIMEOUT);
            Client::connect(options.with_user(ROOT, "secret"))
        };
        (0..3).try_for_each(|node| start(&mut cluster, node))?;
        let leader = cluster.wait_until_whole()?;
        ensure!(leader != 2, "the node that is to fall behind has won the first election");
        let client = root_at(&cluster, leader)?;

        end(&mut cluster, 2)?;
        add_state(&client, "in-snapshot")?;
        outrun_stopped_members(&cluster, leader, &client)?;
        start(&mut cluster, 2)?;
        cluster.wait_for_line(2, since, |line| line.contains("snapshot installed"))?;
        add_state(&client, "in-log")?;
        cluster.wait_until_whole()?;

        check_same_snapshots(&cluster, [(leader, &client), (2, &root_at(&cluster, 2)?)])?;
        check_no_quarantine(&mut cluster, since)?;
    }
    Ok(())
}

#[test]
fn client_of_each_release_understands_a_denial_and_the_history_of_the_other() -> Result<()> {
    for (node, client) in [
        (program(), kvstore_testkit::previous_release("kv_client")),
        (previous_release(), kvstore_testkit::binary("kv_client")),
    ] {
        let mut cluster = prepared_with(1, &CALM)?;
        let password = cluster.directory().join("password");
        fs::write(&password, "secret")?;
        let mut command = command_of(&cluster, 0, &node);
        command.args(["--bcrypt-cost", "4", "--root-password-file"]).arg(&password);
        cluster.start_as(0, command)?;
        let options = Options::new([cluster.endpoint(0)]).with_timeout(TIMEOUT);
        Client::connect(options.with_user(ROOT, "secret"))?.add_user("app", Some(b"secret"))?;
        let as_app = |words: &str| {
            let mut command = Command::new(&client);
            command.arg("--endpoints").arg(cluster.endpoint(0));
            command.args(["--json", "--user", "app:secret"]).args(words.split(' '));
            run(command, b"")
        };
        for words in ["get key", "put key value"] {
            let denied = as_app(words)?;
            ensure!(denied.json()["error"] == "forbidden", "{denied:?}");
        }
        let history = as_app("history")?;
        ensure!(history.status == 0, "{history:?}");
    }
    Ok(())
}
