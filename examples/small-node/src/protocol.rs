//! The messages between a client and a node.
//!
//! A client may send many [`Request`]s on one connection without waiting, and may then shut down
//! its sending side. The node serves them one after another, and sends one [`Response`] for each.
//! A session remembers only its latest write, so writes that are in flight together need different
//! client ids.

use kvstore_core::layout;

use crate::store::{Outcome, WriteRequest};

/// A client's request.
#[derive(Clone, Debug)]
pub enum Request {
    /// Reads the value of this key. Any node can serve it.
    Get(String),
    /// Changes the keys. Only the leader can serve it.
    Write(WriteRequest),
}

layout! {
    enum Request "request" {
        1 => Get(key),
        2 => Write(write),
    }
}

/// A node's response to a request.
#[derive(Clone, Debug)]
pub enum Response {
    /// The value of the key, if it has one.
    Value(Option<String>),
    /// The write is committed, and had this outcome.
    Written(Outcome),
    /// The client must send the request again: to this port, if the node knows a better one. A
    /// write may still take effect, so the retry must have the same id.
    Retry(Option<u16>),
}

layout! {
    enum Response "response" {
        1 => Value(value),
        2 => Written(outcome),
        3 => Retry(port),
    }
}
