//! Checks that only a verified current member, or a node's own committed log, can make the node
//! exit or change its durable state.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use kvstore_core::types::{BootNumber, LogIndex, NodeId};
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};
use kvstore_testkit::certificates::{dial_options, files, revoke};
use kvstore_testkit::setup::{CALM, bootstrapped, eventually, kv, program, voters, with_options};
use kvstore_tls::{Credential, Policy, Role, Tls};
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_HELLO_BYTES, Reader};

use crate::raw::frame;
use crate::second_cluster::start_with_join;
use crate::stale_directories::{copy, exchange, kill};
use crate::tls::Secured;

/// Promise: Only members can stop a node.
#[test]
fn rolled_back_node_with_a_diverged_log_cannot_remove_the_other_members() -> Result<()> {
    let mut cluster = Cluster::new(program(), 3, |node, ports| {
        with_options(list_of_others(node, &ports[..1]), &CALM)
    })?;
    cluster.start(0)?;
    ensure!(kv(&cluster, 0, "put key old")?.status == 0);
    kill(&mut cluster, 0)?;
    let old = cluster.directory().join("old");
    copy(&cluster.data(0), &old)?;
    for node in 0..3 {
        start_with_join(&mut cluster, node)?;
    }
    for words in ["member add 2 --wait", "member add 3 --wait", "put key acknowledged"] {
        ensure!(kv(&cluster, 0, words)?.status == 0);
    }
    cluster.wait_until_whole()?;
    for node in 0..3 {
        kill(&mut cluster, node)?;
    }

    exchange(&cluster, 0, &old)?;
    let mut rolled_back = cluster.command(0);
    rolled_back.args(["--peers", &format!("{},{}", cluster.endpoint(1), cluster.endpoint(2))]);
    cluster.start_as(0, rolled_back)?;
    for number in 0..15 {
        ensure!(kv(&cluster, 0, &format!("put diverged {number}"))?.status == 0);
    }
    ensure!(kv(&cluster, 0, "member add 4")?.status == 0);

    let since = Instant::now();
    for node in [1, 2] {
        cluster.start(node)?;
        cluster.wait_for_line(node, since, |line| line.contains("stop node 1"))?;
    }
    kill(&mut cluster, 0)?;
    ensure!(kv(&cluster, 1, "get key")?.text() == "acknowledged\n");
    ensure!(voters(&cluster, 2)? == [1, 2, 3]);
    Ok(())
}

/// Reads the first frame of a dial and responds with `reject(hello)`. Returns the hello's node id,
/// or `None` if the connection was a dial-back or failed.
fn reject_dial(
    mut stream: TcpStream,
    credential: Option<&Credential>,
    reject: impl Fn(PeerHello) -> Reject,
) -> Option<NodeId> {
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut tls = credential.map(Credential::accept);
    let mut input = BytesMut::new();
    let mut buffer = [0; 4096];
    let first = loop {
        if let Some(first) = frame::cut(&mut input, MAX_HELLO_BYTES).ok()? {
            break first;
        }
        let count = stream.read(&mut buffer).ok().filter(|count| *count > 0)?;
        match &mut tls {
            Some(tls) => {
                tls.open(&buffer[..count], &mut input).ok()?;
                tls.respond(&mut input).ok()?;
                send(&mut stream, Some(tls), &[])?;
            }
            None => input.extend_from_slice(&buffer[..count]),
        }
    };
    let payload = (first.kind == FrameKind::PeerHello).then_some(first.payload)?;
    let hello = PeerHello::decode(&mut Reader::new(payload)).ok()?;
    let node = hello.node;
    let response = frame(FrameKind::Reject, |out| reject(hello).encode(out));
    send(&mut stream, tls.as_mut(), &response)?;
    Some(node)
}

fn send(stream: &mut TcpStream, tls: Option<&mut Tls>, plain: &[u8]) -> Option<()> {
    let Some(tls) = tls else { return stream.write_all(plain).ok() };
    let mut cipher = Vec::new();
    tls.seal(plain, &mut cipher);
    stream.write_all(&cipher).ok()
}

/// Listens at the address of node 3, and sends nodes 1 and 2 each rejection that a node may act on.
/// Each one is sent until both nodes have dialled three times, which shows that they survived it.
fn reject_all_dials(cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind(cluster.endpoint(2))?;
    listener.set_nonblocking(true)?;
    let others = [RejectReason::OldBoot, RejectReason::StaleDirectory];
    let others = others.map(|reason| Reject::new(reason, "forged"));
    for rejection in others.into_iter().chain([Reject::of_removal(LogIndex(1 << 60), "forged")]) {
        for names_sender in [false, true] {
            let reject = |hello| {
                let sender = PeerHello { node: NodeId(3), boot: BootNumber(1 << 60), ..hello };
                Reject { sender: names_sender.then(|| Box::new(sender)), ..rejection.clone() }
            };
            let mut dials = [0; 2];
            while dials.iter().any(|count| *count < 3) {
                let node =
                    eventually("a dial", || reject_dial(listener.accept().ok()?.0, None, reject));
                dials[node.with_context(|| format!("{rejection:?}"))?.0 as usize - 1] += 1;
                ensure!(
                    dials.iter().all(|count| *count < 100),
                    "a node stopped dialling: {rejection:?}"
                );
            }
        }
    }
    Ok(())
}

/// Promise: Only members can stop a node.
#[test]
fn listener_at_the_address_of_a_stopped_member_cannot_stop_the_others() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    kill(&mut cluster, 2)?;
    reject_all_dials(&cluster)?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    Ok(())
}

#[test]
fn empty_node_with_an_older_program_cannot_stop_the_members() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    kill(&mut cluster, 2)?;
    let listener = TcpListener::bind(cluster.endpoint(2))?;
    listener.set_nonblocking(true)?;
    let reject = |hello: PeerHello| {
        let error = hello.versions.check(0).expect_err("version 0.0 is not supported");
        Reject::new(
            RejectReason::ClusterVersion,
            format!("node {} cannot take part: {error}", hello.node),
        )
    };
    let since = Instant::now();
    for node in [1, 2, 1, 2] {
        eventually("a dial", || {
            reject_dial(listener.accept().ok()?.0, None, reject).filter(|id| id.0 == node)
        })?;
    }
    cluster.wait_for_line(0, since, |line| line.contains("node 1 cannot take part"))?;
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    Ok(())
}

/// Promise: Only members can stop a node.
#[test]
fn key_of_a_removed_node_cannot_stop_members_and_is_no_client_once_it_is_revoked() -> Result<()> {
    let mut this = Secured::bootstrapped()?;
    let credential = Credential::open(
        &files(this.files(), "node-3"),
        Policy { role: Role::Node, ..Policy::default() },
    )?;
    let removed = this.kv(0, "member remove 3 --force --wait")?;
    ensure!(removed.status == 0, "{removed:?}");
    ensure!(this.cluster.wait_for_exit(2)?.success());

    // Nodes dial a stale entry of `--peers` only while a member is missing, so run one at a time.
    let listener = TcpListener::bind(this.cluster.endpoint(2))?;
    listener.set_nonblocking(true)?;
    for node in 0..2 {
        kill(&mut this.cluster, node)?;
    }
    for node in 0..2 {
        let since = Instant::now();
        this.cluster.start(node)?;
        let reject = |hello| Reject {
            sender: Some(Box::new(PeerHello { node: NodeId(3), ..hello })),
            ..Reject::of_removal(LogIndex(1 << 60), "forged")
        };
        for _ in 0..3 {
            eventually("a dial", || {
                reject_dial(listener.accept().ok()?.0, Some(&credential), reject)
            })?;
        }
        this.cluster
            .wait_for_line(node, since, |line| line.contains("rejected this node: forged"))?;
        kill(&mut this.cluster, node)?;
    }
    revoke(this.files(), &["node-3"])?;
    for node in 0..2 {
        this.cluster.start(node)?;
    }
    ensure!(this.kv(0, "get key")?.text() == "before\n");
    let error = this.rejected(&dial_options(this.files(), "node-3"))?;
    ensure!(error.contains("this certificate was revoked"), "{error}");
    Ok(())
}
