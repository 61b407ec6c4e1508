//! A client that requests a large value over and over, and that can stop reading the responses.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use kvstore_protocol::client::RequestBody;
use kvstore_wire::MAX_CLIENT_FRAME_BYTES;
use kvstore_wire::frame::{self, FrameKind};
use serde_json::{Value, json};

use super::connection::Connection;
use super::requests::{encode, hello, put};

const KEY: Bytes = Bytes::from_static(b"big");
const VALUE_BYTES: usize = 32 << 10;
/// The time between two requests. At this rate, the node's buffer takes over a second to fill.
const REQUEST_PERIOD: Duration = Duration::from_millis(40);
/// The most reads from the socket in one tick. The limit makes the node's output buffer empty
/// slowly enough to be watched.
const READS_PER_TICK: usize = 4;

/// The client, which sends its requests without waiting for their responses.
pub(super) struct Downloader {
    /// The index of the node that serves the client.
    node: usize,
    /// `None` once the connection has failed.
    connection: Option<Connection>,
    pub(super) is_reading: bool,
    since_request: Duration,
    requests: u64,
    responses: u64,
    /// The number of responses that the page may show.
    released: u64,
}

impl Downloader {
    /// Connects to the leader, which has the index `node` and listens on `address`, and writes the
    /// large value that the client then requests.
    pub(super) fn start(node: usize, address: &str) -> Result<Self> {
        let write = put("downloader", KEY, vec![b'.'; VALUE_BYTES].into())?;
        let connection = Connection::open(address, &[hello(), encode(1, write)].concat())
            .with_context(|| format!("cannot connect to node {}", node + 1))?;
        Ok(Self {
            node,
            connection: Some(connection),
            is_reading: true,
            since_request: Duration::ZERO,
            requests: 1,
            responses: 0,
            released: 0,
        })
    }

    /// Advances the client's time by `elapsed`. Sends a request if one is due, and reads responses
    /// if `is_reading` is set.
    pub(super) fn advance(&mut self, elapsed: Duration) {
        let Some(connection) = &mut self.connection else { return };
        let mut is_open = true;
        self.since_request += elapsed;
        // The first response acknowledges the write, before which there is no value to request.
        if self.responses > 0 && self.since_request >= REQUEST_PERIOD {
            self.since_request = Duration::ZERO;
            self.requests += 1;
            // Use a stale read. It needs no messages between the nodes, which would crowd the
            // page's animation.
            let get = RequestBody::Get { key: KEY, stale: true };
            is_open = connection.send(&encode(self.requests, get)).is_ok();
        }
        if self.is_reading {
            is_open &= (0..READS_PER_TICK).all(|_| connection.receive());
        }
        while let Ok(Some(frame)) = frame::cut(&mut connection.input, MAX_CLIENT_FRAME_BYTES) {
            self.responses += u64::from(frame.kind == FrameKind::Response);
        }
        if !is_open {
            self.connection = None;
        }
    }

    /// Shows the responses that `node` has sent so far.
    pub(super) fn release(&mut self, node: usize) {
        if node == self.node {
            self.released = self.responses;
        }
    }

    /// Describes the client for the page.
    pub(super) fn describe(&self) -> Value {
        json!({
            "node": self.node + 1,
            "is_connected": self.connection.is_some(),
            "is_reading": self.is_reading,
            "requests": self.requests,
            "responses": self.released,
        })
    }
}
