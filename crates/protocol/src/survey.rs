//! Surveys, with which a program that embeds a node asks other members how to start it.
//!
//! ```text
//! survey:          sender string | nonce (16 bytes) | line end
//! survey response: option configuration | last term u64 | last index u64 | is leader bool
//!                  | list of (member, high-water mark) | note bytes
//! note:            public key (32 bytes) | signature (64 bytes) | option endorsement (32 bytes)
//!                  | the program's message
//! ```
//!
//! The receiver decodes nothing after `sender`. Its signature covers the hash of the survey's whole
//! payload, and the response with only the program's message as its note. The random nonce
//! therefore keeps a response from being replayed. Release 0.2.0 sends no nonce, and its note has
//! only the program's message.

use bytes::Bytes;
use kvstore_core::types::{LogIndex, Term};
use kvstore_core::wire::entry::{Configuration, HighWaterMark, Member, WithoutSecret};
use kvstore_core::wire::layout::{UpTo, formats, layout};

/// The maximum size of [`SurveyResponse::note`], in bytes.
pub const MAX_NOTE_BYTES: usize = 64 << 10;

/// Asks a node for a [`SurveyResponse`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyRequest {
    /// The `HOST:PORT` at which the receiver can survey the sender in turn.
    pub sender: String,
}

layout! { struct SurveyRequest { sender } }
formats! { part SurveyRequest }

/// Describes a node's log. The sender of a survey need not be a member, so this must not contain
/// keys or values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SurveyResponse {
    /// The latest configuration in the log, or `None` if the log is empty.
    pub configuration: Option<Configuration>,
    /// The term and index of the last entry. The log with the greater pair is more up to date.
    pub last_entry: (Term, LogIndex),
    /// Whether the node is the leader.
    pub is_leader: bool,
    /// The furthest progress that the node knows of each other member.
    pub high_water_marks: Vec<(Member, HighWaterMark)>,
    /// A message from the program that runs the node. Nodes do not interpret it, but put their
    /// signature in front of it when they send it.
    pub note: Bytes,
}

layout! {
    struct SurveyResponse {
        configuration: Option<WithoutSecret>, last_entry, is_leader, high_water_marks,
        note: UpTo<MAX_NOTE_BYTES>
    }
}
formats! { whole SurveyResponse }
