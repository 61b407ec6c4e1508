//! Tests for connections that impersonate nodes with forged or replayed hellos, or that send absurd
//! Raft messages.

use std::collections::VecDeque;
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::internals::server::peers::NodeKey;
use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, NodeId, Term};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::hello::{
    Confirmation, DialBack, DialNumber, PeerHello, Proof, Reject, RejectReason,
};
use kvstore_raft::{
    AppendEntries, Message, PreVote, PreVoteResponse, RequestVote, RequestVoteResponse, TimeoutNow,
};
use kvstore_testkit::setup::{client_of, eventually, stop};
use kvstore_wire::Reader;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::frame::FrameKind;
use rustix::process::Signal;

use super::Target;
use crate::raw::{Raw, frame};

static DIALS: AtomicU64 = AtomicU64::new(1);

fn hello(cluster: Option<ClusterId>, node: u64, incarnation: u64, boot: u64) -> PeerHello {
    PeerHello {
        cluster,
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        boot: BootNumber(boot),
        // Higher than any real index, so that the hello is not rejected for having a stale log.
        last_index: LogIndex(1 << 40),
        // Like a real node, use a new number for each dial.
        dial: DialNumber(DIALS.fetch_add(1, Ordering::Relaxed)),
        advertise: "127.0.0.1:1".to_owned(),
        met: Vec::new(),
        joined: LogIndex(1),
        has_moved: false,
        committed_voters: None,
        versions: VersionRange::SUPPORTED,
        key: None,
        is_endorsed: false,
    }
}

/// Sends `hello`, and proves `key` if the hello is valid.
fn introduce(port: u16, hello: &PeerHello, key: &NodeKey) -> Result<Raw> {
    let mut raw = Raw::connect(port)?;
    raw.send(&frame(FrameKind::PeerHello, |out| hello.encode(out)))?;
    if hello.node >= NodeId::MIN {
        let challenge =
            raw.next()?.filter(|frame| frame.kind == FrameKind::Proof).context("no proof")?;
        let response =
            key.respond(hello, &Proof::decode(&mut Reader::new(challenge.payload))?, None)?;
        raw.send(&frame(FrameKind::Proof, |out| response.encode(out)))?;
    }
    Ok(raw)
}

/// Returns the key of `who`, which a clone of its data directory has too. Only the dial-back can
/// then expose a forger.
fn stolen_key(cluster: &Cluster, who: &Confirmation) -> Result<NodeKey> {
    let file = std::fs::read(cluster.data(who.node.0 as usize - 1).join("key"))?;
    Ok(NodeKey::new(file.as_slice().try_into()?))
}

fn message(message: &Message) -> Vec<u8> {
    frame(FrameKind::Message, |out| message.encode(out))
}

/// Returns Raft messages that would disrupt the cluster if accepted: a bid for the next term, and
/// maximal terms and indexes.
fn absurd() -> Vec<Message> {
    let term = Term(u64::MAX);
    let far = LogIndex(u64::MAX);
    let next = Term(2);
    vec![
        Message::RequestVote(RequestVote {
            term: next,
            last_log_index: far,
            last_log_term: next,
            leadership_transfer: true,
        }),
        Message::AppendEntries(AppendEntries {
            term: next,
            prev_log_index: LogIndex(0),
            prev_log_term: Term(0),
            entries: Vec::new(),
            leader_commit: LogIndex(0),
        }),
        Message::RequestVote(RequestVote {
            term,
            last_log_index: far,
            last_log_term: term,
            leadership_transfer: true,
        }),
        Message::RequestVoteResponse(RequestVoteResponse { term, vote_granted: true }),
        Message::PreVote(PreVote {
            term,
            last_log_index: far,
            last_log_term: term,
            round: u64::MAX,
        }),
        Message::PreVoteResponse(PreVoteResponse { term, round: u64::MAX, vote_granted: false }),
        Message::AppendEntries(AppendEntries {
            term,
            prev_log_index: LogIndex(0),
            prev_log_term: Term(0),
            entries: Vec::new(),
            leader_commit: far,
        }),
        Message::TimeoutNow(TimeoutNow { term }),
    ]
}

/// Reads until the node closes the connection, and returns the reason in its final `Reject` frame.
fn rejection(raw: &mut Raw) -> Result<RejectReason> {
    let frames = raw.rest()?;
    let last = frames.last().filter(|frame| frame.kind == FrameKind::Reject);
    let last = last.with_context(|| format!("expected a Reject frame, got {frames:?}"))?;
    Ok(Reject::decode(&mut Reader::new(last.payload.clone()))?.reason)
}

/// Promise: Protection from invalid connections.
#[test]
fn forged_peer_hellos_are_rejected() -> Result<()> {
    let target = Target::new()?;
    target.withstands(|| {
        let (_, server_hello) = Raw::client(target.port())?;
        let ours = server_hello.cluster;
        let other = Some(ClusterId(7));
        let mut sent = Vec::new();
        for (node, cluster, reason) in [
            (2, ours, RejectReason::Removed),
            (1, ours, RejectReason::DuplicateId),
            (4, ours, RejectReason::Removed),
            (u64::MAX, None, RejectReason::Removed),
            (2, other, RejectReason::WrongCluster),
            (2, None, RejectReason::TakenId),
            (0, ours, RejectReason::Malformed),
        ] {
            let mut raw =
                introduce(target.port(), &hello(cluster, node, 99, 1), &NodeKey::new([6; 32]))?;
            // The node must ignore everything after the rejected hello.
            for absurd in absurd().iter() {
                raw.send(&message(absurd))?;
            }
            sent.push((raw, node, cluster, reason));
        }
        for (mut raw, node, cluster, reason) in sent {
            let seen =
                rejection(&mut raw).with_context(|| format!("node {node} of {cluster:?}"))?;
            ensure!(seen == reason, "{seen:?} for node {node} of {cluster:?}");
        }
        Ok(())
    })
}

/// Promise: Protection from invalid connections.
#[test]
fn raft_messages_without_a_hello_are_rejected() -> Result<()> {
    let target = Target::new()?;
    target.withstands(|| {
        let mut sent = Vec::new();
        for absurd in absurd() {
            let mut raw = Raw::connect(target.port())?;
            raw.send(&message(&absurd))?;
            sent.push(raw);
        }
        for mut raw in sent {
            ensure!(rejection(&mut raw)? == RejectReason::Malformed);
        }
        Ok(())
    })
}

/// Gets a node's identity with a dial-back. Any caller can do this, and the result is enough to
/// copy that node's hello.
fn identity(cluster: &Cluster, node: usize) -> Result<Confirmation> {
    let mut raw = Raw::connect(cluster.port(node))?;
    raw.send(&frame(FrameKind::DialBack, |out| {
        DialBack { node: NodeId(9), advertise: String::new(), dials: vec![DialNumber(1)] }
            .encode(out)
    }))?;
    let response = raw.next()?.filter(|frame| frame.kind == FrameKind::Confirmation);
    let response = response.context("no response to a dial-back")?;
    let confirmation = Confirmation::decode(&mut Reader::new(response.payload))?;
    ensure!(confirmation.dials.is_empty(), "a node confirms a dial that is not its own");
    Ok(confirmation)
}

/// Sends node 1 a hello that impersonates `who` with this boot number, followed immediately by
/// absurd messages.
fn forge(target: &Target, who: &Confirmation, boot: u64) -> Result<Raw> {
    let (_, server_hello) = Raw::client(target.port())?;
    let forged = hello(server_hello.cluster, who.node.0, who.incarnation.0, boot);
    let mut raw = introduce(target.port(), &forged, &stolen_key(&target.cluster, who)?)?;
    for absurd in absurd().iter() {
        raw.send(&message(absurd))?;
    }
    Ok(raw)
}

/// Checks that the node closes the connection without sending anything except `Reject`.
fn is_not_trusted(mut raw: Raw) -> Result<()> {
    let frames = raw.rest()?;
    let is_answered = frames.iter().any(|frame| frame.kind != FrameKind::Reject);
    ensure!(!is_answered, "the node responded to a forged hello: {frames:?}");
    Ok(())
}

/// Checks that nodes 1 and 2 are connected, by committing a write while node 3 is stopped.
fn are_linked(cluster: &Cluster) -> Result<()> {
    stop(cluster, 2)?;
    client_of(cluster, &[0], TIMEOUT)?.put("linked", "yes")?;
    cluster.signal(2, Signal::CONT)
}

/// Restarts the real node 2, and checks that the forged hellos do not prevent it from reconnecting.
fn restart_is_linked(cluster: &mut Cluster, is_running: bool) -> Result<()> {
    if is_running {
        cluster.signal(1, Signal::KILL)?;
        cluster.wait_for_exit(1)?;
    }
    cluster.start(1)?;
    ensure!(cluster.wait_until_whole()? == 0, "leadership has moved");
    ensure!(cluster.status(0)?.term.0 == 1, "the term has moved");
    are_linked(cluster)
}

/// Promise: Protection from invalid connections.
#[test]
fn forged_or_replayed_hello_of_a_member_has_no_effect() -> Result<()> {
    let mut target = Target::new()?;
    let who = identity(&target.cluster, 1)?;
    // Wait until the link is old enough that a new dial would replace it instead of being treated
    // as a simultaneous dial.
    thread::sleep(Duration::from_millis(3500));
    target.withstands(|| {
        let forged = [who.boot.0, who.boot.0 + 1, u64::MAX].map(|boot| forge(&target, &who, boot));
        are_linked(&target.cluster)?;
        forged.into_iter().try_for_each(|raw| is_not_trusted(raw?))
    })?;
    let mut below = forge(&target, &who, who.boot.0 - 1)?;
    ensure!(rejection(&mut below)? == RejectReason::OldBoot);
    restart_is_linked(&mut target.cluster, true)
}

#[test]
fn forged_hello_of_a_dead_member_is_rejected_and_the_member_can_return() -> Result<()> {
    let mut target = Target::new()?;
    let who = identity(&target.cluster, 1)?;
    target.cluster.signal(1, Signal::KILL)?;
    target.cluster.wait_for_exit(1)?;
    for boot in [who.boot.0, who.boot.0 + 1, u64::MAX] {
        let mut raw = forge(&target, &who, boot)?;
        let seen = rejection(&mut raw).with_context(|| format!("boot {boot}"))?;
        ensure!(seen == RejectReason::NotConfirmed, "{seen:?} for boot {boot}");
    }
    restart_is_linked(&mut target.cluster, false)
}

/// Waits until `node` dials `listener`. Returns the dial number and the accepted connections. The
/// caller must keep them open, because a node never confirms a closed dial.
fn next_dial(listener: &TcpListener, node: u64) -> Result<(DialNumber, Vec<Raw>)> {
    let mut accepted = Vec::new();
    loop {
        let mut raw = Raw::new(eventually("a dial", || listener.accept().ok())?.0)?;
        let frame = raw.next()?.filter(|frame| frame.kind == FrameKind::PeerHello);
        if let Some(frame) = frame {
            let hello = PeerHello::decode(&mut Reader::new(frame.payload))?;
            accepted.push(raw);
            if hello.node == NodeId(node) {
                return Ok((hello.dial, accepted));
            }
        }
    }
}

#[test]
fn dial_relayed_from_a_dead_members_port_is_not_trusted() -> Result<()> {
    let mut target = Target::new()?;
    let who = identity(&target.cluster, 2)?;
    let cluster = Raw::client(target.port())?.1.cluster;
    target.cluster.signal(1, Signal::KILL)?;
    target.cluster.wait_for_exit(1)?;
    let listener = TcpListener::bind(("127.0.0.1", target.cluster.port(1)))?;
    listener.set_nonblocking(true)?;
    for boot in [who.boot.0, who.boot.0 + 1] {
        // Node 3 dials the listener at node 2's address. Relay that dial's number to node 1, as if
        // node 3 had dialled node 1.
        let (dial, kept_open) = next_dial(&listener, 3)?;
        let forged = PeerHello { dial, ..hello(cluster, 3, who.incarnation.0, boot) };
        let mut raw = introduce(target.port(), &forged, &stolen_key(&target.cluster, &who)?)?;
        for absurd in absurd().iter() {
            raw.send(&message(absurd))?;
        }
        is_not_trusted(raw).with_context(|| format!("boot {boot}"))?;
        drop(kept_open);
    }
    drop(listener);
    restart_is_linked(&mut target.cluster, false)
}

#[test]
fn flood_of_forged_hellos_has_no_effect() -> Result<()> {
    let mut target = Target::new()?;
    let members = [identity(&target.cluster, 1)?, identity(&target.cluster, 2)?];
    target.withstands(|| {
        let until = Instant::now() + Duration::from_secs(2);
        let mut open = VecDeque::new();
        for boot in (0..).take_while(|_| Instant::now() < until) {
            let who = &members[boot % 2];
            open.push_back(forge(&target, who, who.boot.0 + boot as u64 % 3)?);
            if open.len() > 400 {
                open.pop_front();
            }
        }
        are_linked(&target.cluster)
    })?;
    restart_is_linked(&mut target.cluster, true)
}
