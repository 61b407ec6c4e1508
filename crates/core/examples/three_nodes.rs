//! Runs three Raft nodes in memory. They elect a leader, replicate a command, lose the leader and
//! continue.
//!
//! ```text
//! cargo run -p kvstore-core --example three_nodes
//! ```
//!
//! Raft does no I/O, so the network is a `Vec` and the clock is a variable. Every run prints the
//! same lines.

use bytes::Bytes;
use kvstore_core::raft::{
    ClusterId, ClusterTime, Config, Configuration, Duration, Envelope, HardState, Incarnation,
    Instant, LinkEvent, Member, NodeId, Payload, Priority, Raft,
};

struct Node {
    raft: Raft,
    /// The replicated state machine, which only collects its commands.
    applied: Vec<Bytes>,
}

impl Node {
    fn new(member: Member, now: Instant) -> Self {
        // Different seeds give the nodes different election timeouts.
        let config = Config::new(member, member.id.0);
        Self {
            raft: Raft::new(config, HardState::default(), None, &[], Vec::new(), now),
            applied: Vec::new(),
        }
    }

    /// Runs one iteration of the node's event loop, and adds its messages to `network`.
    fn turn(&mut self, now: Instant, network: &mut Vec<(Member, Envelope)>) {
        let member = self.raft.member();
        let mut send = |envelope| network.push((member, envelope));
        self.raft.tick(now);
        let ready = self.raft.ready(now);
        for envelope in ready.messages {
            send(envelope);
        }
        // A node that can restart must sync `ready.hard_state` and `ready.entries` to disk here,
        // because `advance` releases its votes and acknowledgements.
        for envelope in self.raft.advance(now, ready.mark) {
            send(envelope);
        }
        while let Some(entry) = self.raft.log_mut().next_to_apply() {
            if let Payload::Command(command) = entry.payload {
                println!("{:4} ms: node {member} applies {command:?}", now.as_millis());
                self.applied.push(command);
            }
        }
    }
}

struct Cluster {
    nodes: Vec<Node>,
    now: Instant,
}

impl Cluster {
    fn new() -> Self {
        let now = Instant::ZERO;
        let members = [1, 2, 3].map(|id| Member { id: NodeId(id), incarnation: Incarnation(id) });
        let mut nodes = Vec::from(members.map(|member| Node::new(member, now)));
        for node in &mut nodes {
            for peer in members {
                if peer != node.raft.member() {
                    node.raft.on_link(now, peer, LinkEvent::Up);
                }
            }
        }
        // One node gets the list of voters, and replicates it to the others. Raft does not use the
        // addresses.
        let voters = members.map(|member| (member, String::new()));
        let configuration =
            Configuration::bootstrap(ClusterId(1), 1, voters).expect("the ids are distinct");
        nodes[0].raft.bootstrap(now, configuration);
        Self { nodes, now }
    }

    /// Advances the clock in steps of 1 ms, and delivers all messages, until `is_done` returns
    /// `true`.
    fn run_until(&mut self, is_done: impl Fn(&[Node]) -> bool) {
        let deadline = self.now + Duration::from_secs(5);
        while !is_done(&self.nodes) {
            assert!(self.now < deadline, "the cluster made no progress for 5 seconds");
            self.now += Duration::from_millis(1);
            let mut network = Vec::new();
            for node in &mut self.nodes {
                node.turn(self.now, &mut network);
            }
            for (from, Envelope { to, message }) in network {
                if let Some(node) = self.nodes.iter_mut().find(|node| node.raft.member() == to) {
                    node.raft.step(self.now, from, message);
                }
            }
        }
    }

    /// Waits for a leader, proposes `command` to it, and waits until every node has applied the
    /// command.
    fn replicate(&mut self, command: Bytes) {
        self.run_until(|nodes| nodes.iter().any(|node| node.raft.is_leader()));
        let mut rafts = self.nodes.iter_mut().map(|node| &mut node.raft);
        let leader = rafts.find(|raft| raft.is_leader()).expect("a leader was elected");
        println!(
            "{:4} ms: node {} leads term {}",
            self.now.as_millis(),
            leader.member(),
            leader.term()
        );
        // The timestamp is for state machines that expire data.
        leader
            .propose(ClusterTime::ZERO, command.clone(), Priority::Normal)
            .expect("an idle leader accepts a command");
        self.run_until(|nodes| nodes.iter().all(|node| node.applied.contains(&command)));
    }
}

fn main() {
    let mut cluster = Cluster::new();
    cluster.replicate("first".into());

    println!("{:4} ms: the leader crashes", cluster.now.as_millis());
    cluster.nodes.retain(|node| !node.raft.is_leader());
    cluster.replicate("second".into());

    let applied: Vec<_> = cluster.nodes.into_iter().map(|node| node.applied).collect();
    assert_eq!(applied, [["first", "second"]; 2]);
}

#[test]
fn three_nodes_survive_the_loss_of_their_leader() {
    main();
}
