//! The playground's client. It sends each request once, to one node, and shows that node's response.
//!
//! The client library would retry on other nodes, and so hide the redirects and failures that the
//! playground is meant to show.

use std::collections::VecDeque;

use anyhow::{Context, Result};
use bytes::Bytes;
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
pub(super) struct Requests {
    attempts: VecDeque<Attempt>,
    /// The number and key of the latest write. The number is also its value, and names its session.
    latest_write: Option<(u64, String)>,
}

/// One request to one node.
struct Attempt {
    /// The attempt's sequence number, with which the page distinguishes a retry from its original.
    id: u64,
    node: usize,
    /// The request as the page shows it, such as `write x=1`.
    title: String,
    progress: Progress,
}

enum Progress {
    Waiting(Connection),
    /// The request has succeeded. The text describes the response.
    Succeeded(String),
    /// The attempt has ended for this reason. A write may still have been committed.
    Failed(String),
}

impl Requests {
    /// Sends a new write of `key` to the node with the index `node`, which listens on `address`.
    pub(super) fn write(&mut self, node: usize, address: &str, key: String) -> Result<()> {
        let number = self.latest_write.as_ref().map_or(1, |(number, _)| number + 1);
        self.latest_write = Some((number, key));
        self.repeat(node, address)
    }

    /// Sends the latest write again, with the same session and sequence number.
    pub(super) fn repeat(&mut self, node: usize, address: &str) -> Result<()> {
        let (number, key) = self.latest_write.clone().context("there is no write to repeat yet")?;
        let title = format!("write {key}={number}");
        let body = put(&format!("write-{number}"), key.into(), number.to_string().into())?;
        self.send(node, address, title, body);
        Ok(())
    }

    /// Sends a read of `key`, which is linearizable unless `is_local` is set.
    pub(super) fn read(&mut self, node: usize, address: &str, key: String, is_local: bool) {
        let title = format!("read {key}{}", if is_local { " locally" } else { "" });
        self.send(node, address, title, RequestBody::Get { key: key.into(), stale: is_local });
    }

    fn send(&mut self, node: usize, address: &str, title: String, body: RequestBody) {
        let progress = match Connection::open(address, &[hello(), encode(1, body)].concat()) {
            Ok(connection) => Progress::Waiting(connection),
            Err(error) => Progress::Failed(error.kind().to_string()),
        };
        let id = self.attempts.back().map_or(1, |latest| latest.id + 1);
        if self.attempts.len() == KEPT_ATTEMPTS {
            self.attempts.pop_front();
        }
        self.attempts.push_back(Attempt { id, node, title, progress });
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
        let describe = |Attempt { id, node, title, progress }: &Attempt| {
            let result = match progress {
                Progress::Waiting(_) => None,
                Progress::Succeeded(text) | Progress::Failed(text) => Some(text),
            };
            json!({
                "id": id, "node": node + 1, "title": title, "result": result,
                "has_succeeded": matches!(progress, Progress::Succeeded(_)),
            })
        };
        self.attempts.iter().map(describe).collect()
    }
}

/// Returns a put that is the first write of the session with this name.
pub(super) fn put(session: &str, key: Bytes, value: Bytes) -> Result<RequestBody> {
    let name = ClientName::new(session.as_bytes()).context("invalid name")?;
    Ok(RequestBody::Write(Write {
        client: ClientId::Named(name),
        sequence: Sequence(1),
        acknowledged: Sequence(0),
        operation: Operation::Put { key, value },
    }))
}

/// Returns the frame with which a client begins its connection.
pub(super) fn hello() -> Bytes {
    let mut out = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut out, |out| ClientHello::CURRENT.encode(out));
    out.into_bytes()
}

/// Returns the frame of a request that has this `id` and no deadline.
pub(super) fn encode(id: u64, body: RequestBody) -> Bytes {
    let request = Request { id, time_left_ms: u32::MAX, options: Default::default(), body };
    let mut out = Writer::new();
    frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
    out.into_bytes()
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
        ResponseBody::Value(None) => return Progress::Succeeded("no such key".to_owned()),
        ResponseBody::Value(Some(value)) => {
            return Progress::Succeeded(format!(
                "the value is {}",
                String::from_utf8_lossy(&value)
            ));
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
