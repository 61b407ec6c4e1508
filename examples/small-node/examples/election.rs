//! Step 2 of `docs/learning/small-node.md`: runs Raft on the network, without a disk or clients. It
//! takes the options of `small_node`.

use std::io;

use kvstore_core::raft::{Envelope, HardState, NodeId, Raft};
use small_node::members::member;
use small_node::network::{Event, IDLE_TIMEOUT, Network};
use small_node::node::log_events;
use small_node::options::Options;

fn main() -> io::Result<()> {
    let Options { members, raft: config, .. } = Options::from_command_line();
    let mut network = Network::listen(members.clone(), IDLE_TIMEOUT)?;
    let mut raft = Raft::new(config, HardState::default(), None, &[], Vec::new(), network.now());
    let mut voters = (members.id() == NodeId(1)).then(|| members.voters());

    // ANCHOR: loop
    loop {
        // Node 1 creates the cluster once all nodes have started.
        if let Some(voters) = voters.take_if(|_| network.is_linked_to_all()) {
            raft.bootstrap(network.now(), voters);
        }

        // Pass Raft what has happened, and the time.
        let has_ready = raft.status().has_ready(network.now());
        let events = network.wait(if has_ready { network.now() } else { raft.next_deadline() })?;
        let now = network.now();
        for event in events {
            match event {
                Event::Link(peer, change) => raft.on_link(now, member(peer), change),
                Event::Message(peer, message) => raft.step(now, member(peer), message),
                Event::Request(..) => {}
            }
        }
        raft.tick(now);

        // Send what Raft wants to send. `advance` claims that `ready` is on the disk, but this
        // example has no disk. Step 3 adds it.
        let ready = raft.ready(now);
        let promises = raft.advance(now, ready.mark);
        for Envelope { to, message } in ready.messages.into_iter().chain(promises) {
            network.send(to.id, &message);
        }
        log_events(&mut raft, &members);
    }
    // ANCHOR_END: loop
}
