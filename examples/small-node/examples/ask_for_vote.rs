//! Step 3 of `docs/learning/small-node.md`: pretends to be a candidate in term 1, and asks the
//! first peer that it reaches for its vote. It takes the options of `small_node`.

use std::io;

use kvstore_core::raft::{Instant, LinkEvent, LogIndex, Message, RequestVote, Term};
use small_node::network::{Event, IDLE_TIMEOUT, Network};
use small_node::options::Options;

const REQUEST: Message = Message::RequestVote(RequestVote {
    term: Term(1),
    last_log_index: LogIndex(1),
    last_log_term: Term::ZERO,
    leadership_transfer: false,
});

fn main() -> io::Result<()> {
    let options = Options::from_command_line();
    let id = options.members.id();
    let mut network = Network::listen(options.members, IDLE_TIMEOUT)?;
    let mut has_asked = false;
    loop {
        for event in network.wait(Instant::MAX)? {
            let result = match event {
                Event::Link(peer, LinkEvent::Up) if !has_asked => {
                    has_asked = true;
                    network.send(peer, &REQUEST);
                    continue;
                }
                Event::Link(peer, LinkEvent::Down) => {
                    format!("node {peer} died before it responded")
                }
                Event::Message(peer, Message::RequestVoteResponse(response)) => {
                    let verb = if response.vote_granted { "votes" } else { "does not vote" };
                    format!("node {peer} {verb} for node {id} in term {}", response.term)
                }
                _ => continue,
            };
            println!("{result}");
            return Ok(());
        }
    }
}
