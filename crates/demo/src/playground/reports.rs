//! Collects the events (here called reports) of each node's live view, so that the page needs only
//! one connection. A browser allows six connections per port, which five nodes and the playground
//! would use up.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use bytes::BytesMut;
use serde_json::{Value, json};

use super::connection::Connection;

/// How many reports are kept for a page that connects later.
const KEPT_REPORTS: usize = 500;
/// The most terms for which an older state of one node is kept.
const KEPT_TERMS: u64 = 16;

/// The latest server-sent events of all nodes, numbered in the order of their arrival.
#[derive(Default)]
pub(super) struct Reports {
    kept: VecDeque<Value>,
    /// Each node's last state in each term, among the reports that have left `kept`, by node id
    /// and term. They show a later page the earlier votes, and the log of a dead or frozen node.
    older: BTreeMap<(u64, u64), Value>,
    /// The sequence number that the next report will get. Each page remembers how far it has read.
    next: u64,
}

/// Requests the event stream of the node at `address`. With HTTP/1.0, it is not split into chunks.
pub(super) fn subscribe(address: &str) -> io::Result<Connection> {
    Connection::open(address, b"GET /events HTTP/1.0\r\n\r\n")
}

/// Asks a node to send its current state on the stream `events`.
pub(super) fn ask_for_state(events: &mut Connection) {
    // If the connection has failed, its replacement begins with a state.
    _ = events.send(b"\n");
}

/// Returns the node's state in the `data` of an event, if it has one.
fn state_in(data: &str) -> Option<Value> {
    data.parse::<Value>().ok()?.get_mut("state").map(Value::take)
}

impl Reports {
    /// Removes the complete events from `input`, the stream of the node with the index `node`.
    /// Returns the latest state among them.
    pub(super) fn collect(&mut self, node: usize, input: &mut BytesMut) -> Option<Value> {
        let mut state = None;
        while let Some(end) = input.windows(2).position(|pair| pair == b"\n\n") {
            let event = input.split_to(end + 2);
            let event = String::from_utf8_lossy(&event);
            let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
            // The head of the response has neither field.
            let (Some(name), Some(data)) = (field("event: "), field("data: ")) else { continue };
            if self.kept.len() == KEPT_REPORTS {
                self.retire_oldest();
            }
            let id = field("id: ").unwrap_or_default();
            self.kept.push_back(json!({ "node": node + 1, "name": name, "id": id, "data": data }));
            self.next += 1;
            if name == "state" {
                state = state_in(data);
            }
        }
        state
    }

    /// Removes the oldest report from `kept`, and moves it to `older` if it is a state.
    fn retire_oldest(&mut self) {
        let Some(report) = self.kept.pop_front() else { return };
        let state = report["data"].as_str().and_then(state_in);
        let term = state.and_then(|state| state["term"].as_u64());
        if let Some((node, term)) = report["node"].as_u64().zip(term) {
            self.older.insert((node, term), report);
            self.older.retain(|&(other, earlier), _| other != node || earlier + KEPT_TERMS > term);
        }
    }

    /// Discards the kept reports. The numbering continues, because the open pages remember how far
    /// they have read.
    pub(super) fn clear(&mut self) {
        self.kept.clear();
        self.older.clear();
    }

    /// Returns the kept reports from the number `next` on, and advances `next` past them. If some
    /// reports since `next` are gone, the older states come first.
    pub(super) fn since(&self, next: &mut u64) -> Vec<&Value> {
        let count = (self.next - std::mem::replace(next, self.next)) as usize;
        let older = self.older.values().filter(|_| count > self.kept.len());
        older.chain(self.kept.iter().skip(self.kept.len().saturating_sub(count))).collect()
    }
}
