//! The playground's client. It sends each write once, to one node, and shows that node's response.
//!
//! The client library would retry on other nodes, and so hide what a class is meant to see.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::{MAX_CLIENT_FRAME_BYTES, Writer};
use kvstore_protocol::client::{
    Operation, Request, RequestBody, RequestError, Response, ResponseBody, Write,
};
use kvstore_protocol::hello::ClientHello;
use serde_json::{Value, json};

use super::connection::Connection;

/// How many attempts are shown. The client stops waiting for older ones.
const KEPT_ATTEMPTS: usize = 3;

/// The latest attempts, oldest first.
#[derive(Default)]
pub(super) struct Writes {
    attempts: VecDeque<Attempt>,
}

/// One request to one node.
struct Attempt {
    /// The attempt's sequence number, with which the page distinguishes a retry from its original.
    id: u64,
    node: usize,
    /// The number of the write, which is also its value and names its session.
    number: u64,
    key: String,
    progress: Progress,
}

enum Progress {
    Waiting(Connection),
    /// The write is committed. The text describes the response.
    Succeeded(String),
    /// The attempt has ended for this reason. The write may still have been committed.
    Failed(String),
}

impl Writes {
    /// Sends a new write of `key` to the node with the index `node`, which listens on `address`.
    pub(super) fn write(&mut self, node: usize, address: &str, key: String) -> Result<()> {
        ensure!(!key.is_empty(), "the key is empty; type one first");
        let number = self.attempts.back().map_or(1, |latest| latest.number + 1);
        self.send(node, address, number, key)
    }

    /// Sends the latest write again, with the same session and sequence number.
    pub(super) fn repeat(&mut self, node: usize, address: &str) -> Result<()> {
        let latest = self.attempts.back().context("there is no write to repeat yet")?;
        self.send(node, address, latest.number, latest.key.clone())
    }

    fn send(&mut self, node: usize, address: &str, number: u64, key: String) -> Result<()> {
        let progress = match Connection::open(address, &encode(number, &key)?) {
            Ok(connection) => Progress::Waiting(connection),
            Err(error) => Progress::Failed(error.kind().to_string()),
        };
        let id = self.attempts.back().map_or(1, |latest| latest.id + 1);
        if self.attempts.len() == KEPT_ATTEMPTS {
            self.attempts.pop_front();
        }
        self.attempts.push_back(Attempt { id, node, number, key, progress });
        Ok(())
    }

    /// Reads the responses that have arrived.
    pub(super) fn receive(&mut self) {
        for attempt in &mut self.attempts {
            if let Progress::Waiting(connection) = &mut attempt.progress
                && let Some(result) = result_of(connection)
            {
                attempt.progress = result;
            }
        }
    }

    /// Describes the attempts for the page. The result of one that is still waiting is `null`.
    pub(super) fn describe(&self) -> Value {
        let describe = |Attempt { id, node, number, key, progress }: &Attempt| {
            let result = match progress {
                Progress::Waiting(_) => None,
                Progress::Succeeded(text) | Progress::Failed(text) => Some(text),
            };
            json!({
                "id": id, "node": node + 1, "key": key, "value": number, "result": result,
                "has_succeeded": matches!(progress, Progress::Succeeded(_)),
            })
        };
        self.attempts.iter().map(describe).collect()
    }
}

/// Encodes a client's hello, followed by the write with this `number`.
fn encode(number: u64, key: &str) -> Result<Vec<u8>> {
    let name = ClientName::new(format!("write-{number}").as_bytes()).context("invalid name")?;
    let write = Write {
        client: ClientId::Named(name),
        sequence: Sequence(1),
        acknowledged: Sequence(0),
        operation: Operation::Put { key: key.to_owned().into(), value: number.to_string().into() },
    };
    let body = RequestBody::Write(write);
    let request = Request { id: 1, time_left_ms: u32::MAX, options: Default::default(), body };
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |out| ClientHello::CURRENT.encode(out));
    frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
    Ok(out.into_bytes().to_vec())
}

/// Returns the result of an attempt, or `None` while its response is outstanding.
fn result_of(connection: &mut Connection) -> Option<Progress> {
    let is_open = connection.receive();
    while let Ok(Some(frame)) = frame::cut(&mut connection.input, MAX_CLIENT_FRAME_BYTES) {
        if frame.kind == FrameKind::Response {
            let response = Response::decode(frame.payload);
            return Some(
                response.map_or_else(|error| Progress::Failed(error.to_string()), explain),
            );
        }
    }
    (!is_open).then(|| Progress::Failed("connection closed, outcome unknown".to_owned()))
}

fn explain(Response { body, revision, .. }: Response) -> Progress {
    Progress::Failed(match body {
        ResponseBody::Written { cached, .. } => {
            let how = if cached { "cached result," } else { "applied as" };
            return Progress::Succeeded(format!("{how} revision {revision}"));
        }
        ResponseBody::Error(RequestError::NotLeader { leader: Some(leader), .. }) => {
            format!("not the leader, try node {}", leader.id)
        }
        ResponseBody::Error(RequestError::NotLeader { .. } | RequestError::NoLeader) => {
            "no leader is known".to_owned()
        }
        ResponseBody::Error(RequestError::LeadershipLost) => {
            "leadership lost, outcome unknown".to_owned()
        }
        other => format!("{other:?}"),
    })
}
