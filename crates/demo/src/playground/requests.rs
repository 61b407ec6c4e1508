//! The playground's client. It sends each request once, to one node, and shows that node's response.
//!
//! The client library would retry on other nodes, and so hide the redirects and failures that the
//! playground is meant to show.

use std::collections::VecDeque;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_protocol::client::{
    Operation, Request, RequestBody, RequestError, Response, ResponseBody, Write,
};
use kvstore_protocol::hello::ClientHello;
use kvstore_wire::frame::{self, FrameKind};
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, Writer};
use serde_json::{Value, json};

use super::connection::Connection;

/// The most attempts that are listed. Each that waits for its response has a connection.
const MAX_ATTEMPTS: usize = 32;
/// The longest value that is shown in a response, in bytes.
const SHOWN_VALUE_BYTES: usize = 32;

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
    /// The command of a write, such as `x=1`, until it is matched with an entry in the node's log.
    command: Option<String>,
    progress: Progress,
}

enum Progress {
    Waiting(Connection),
    /// The attempt has ended, but its node has not reported its state since.
    Withheld(Outcome),
    Ended(Outcome),
}

#[derive(Clone)]
enum Outcome {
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
        let command = format!("{key}={number}");
        let body = put(&format!("write-{number}"), key.into(), number.to_string().into())?;
        self.send(node, address, format!("write {command}"), Some(command), body)
    }

    /// Sends a read of `key`, which is linearizable unless `is_local` is set.
    pub(super) fn read(
        &mut self,
        node: usize,
        address: &str,
        key: String,
        is_local: bool,
    ) -> Result<()> {
        let title = format!("read {key}{}", if is_local { " locally" } else { "" });
        let body = RequestBody::Get { key: key.into(), stale: is_local };
        self.send(node, address, title, None, body)
    }

    fn send(
        &mut self,
        node: usize,
        address: &str,
        title: String,
        command: Option<String>,
        body: RequestBody,
    ) -> Result<()> {
        let id = self.attempts.back().map_or(1, |latest| latest.id + 1);
        if self.attempts.len() == MAX_ATTEMPTS {
            // An attempt that is waiting stays, so that the page can show its outcome.
            let has_ended = |attempt: &Attempt| matches!(attempt.progress, Progress::Ended(_));
            let Some(oldest) = self.attempts.iter().position(has_ended) else {
                bail!(
                    "{MAX_ATTEMPTS} requests are waiting; let their nodes respond, or kill those \
                     nodes"
                );
            };
            self.attempts.remove(oldest);
        }
        let progress = match Connection::open(address, &[hello(), encode(1, body)].concat()) {
            Ok(connection) => Progress::Waiting(connection),
            Err(error) => Progress::Ended(Outcome::Failed(error.kind().to_string())),
        };
        self.attempts.push_back(Attempt { id, node, title, command, progress });
        Ok(())
    }

    /// Reads the responses that have arrived, and withholds them from the page.
    pub(super) fn receive(&mut self) {
        for Attempt { progress, .. } in &mut self.attempts {
            if let Progress::Waiting(connection) = progress
                && let Some(outcome) = outcome_of(connection)
            {
                *progress = Progress::Withheld(outcome);
            }
        }
    }

    /// Returns whether a response from `node` waits for [`Self::release`].
    pub(super) fn withholds(&self, node: usize) -> bool {
        let mut at_node = self.attempts.iter().filter(|attempt| attempt.node == node);
        at_node.any(|attempt| matches!(attempt.progress, Progress::Withheld(_)))
    }

    /// Shows the responses that `node` has sent so far.
    pub(super) fn release(&mut self, node: usize) {
        for attempt in self.attempts.iter_mut().filter(|attempt| attempt.node == node) {
            if let Progress::Withheld(outcome) = &attempt.progress {
                attempt.progress = Progress::Ended(outcome.clone());
            }
        }
    }

    /// Returns the command of the entry that the leader `node` has appended next. A leader appends
    /// writes in the order of their arrival, so that is the oldest one that still lacks an entry.
    /// It appends none for a repeated write whose command `is_applied`.
    pub(super) fn take_command(
        &mut self,
        node: usize,
        is_applied: impl Fn(&str) -> bool,
    ) -> Option<String> {
        self.attempts
            .iter_mut()
            .filter(|attempt| attempt.node == node)
            .filter(|attempt| matches!(attempt.progress, Progress::Waiting(_)))
            .find_map(|attempt| attempt.command.take_if(|command| !is_applied(command)))
    }

    /// Describes the attempts for the page. The result of one that is still waiting is `null`.
    pub(super) fn describe(&self) -> Value {
        let describe = |Attempt { id, node, title, progress, .. }: &Attempt| {
            let result = match progress {
                Progress::Waiting(_) | Progress::Withheld(_) => None,
                Progress::Ended(Outcome::Succeeded(text) | Outcome::Failed(text)) => Some(text),
            };
            json!({
                "id": id, "node": node + 1, "title": title, "result": result,
                "has_succeeded": matches!(progress, Progress::Ended(Outcome::Succeeded(_))),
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
        operation: Operation::Put { key, value, ttl_ms: None },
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

/// Returns the outcome of an attempt, or `None` while its response is outstanding.
fn outcome_of(connection: &mut Connection) -> Option<Outcome> {
    let is_open = connection.receive_all();
    while let Ok(Some(frame)) = frame::cut(&mut connection.input, MAX_CLIENT_FRAME_BYTES) {
        if frame.kind == FrameKind::Response {
            let response = Response::decode(frame.payload);
            return Some(response.map_or_else(|error| Outcome::Failed(error.to_string()), explain));
        }
    }
    (!is_open).then(|| Outcome::Failed("connection closed, outcome unknown".to_owned()))
}

fn explain(Response { body, revision, .. }: Response) -> Outcome {
    Outcome::Failed(match body {
        ResponseBody::Written { cached, .. } => {
            let how = if cached { "cached result," } else { "applied as" };
            return Outcome::Succeeded(format!("{how} revision {revision}"));
        }
        ResponseBody::Value(None) => return Outcome::Succeeded("no such key".to_owned()),
        ResponseBody::Value(Some(value)) if value.len() > SHOWN_VALUE_BYTES => {
            return Outcome::Succeeded(format!("the value has {} bytes", value.len()));
        }
        ResponseBody::Value(Some(value)) => {
            return Outcome::Succeeded(format!("the value is {}", String::from_utf8_lossy(&value)));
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
