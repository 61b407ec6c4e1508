//! The keys and sessions, which the Raft paper calls the *state machine*. Every node applies the
//! same writes in the same order, so every node has the same keys and the same sessions.
//!
//! Keys, values and client ids are text of at most 256 bytes, without control characters. The
//! decoder of a `String` enforces that.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use clap::Subcommand;
use kvstore_core::layout;

// ANCHOR: command
/// A change to the keys. The client derives its subcommands from this type.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Sets a key to a value.
    Put {
        /// The key to set.
        key: String,
        /// Its new value.
        value: String,
    },
}

// This generates the encoding: the number of the variant, and then its fields. The text in quotes
// names the type in error messages.
layout! {
    enum Command "command" {
        1 => Put { key, value },
    }
}
// ANCHOR_END: command

/// The contents of a log entry: a command, and an id that stays the same when the client retries.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// The id of the client.
    pub client: String,
    /// A number that the client increases for each new command, once the last one has its outcome.
    pub sequence: u64,
    /// The change to make.
    pub command: Command,
}

layout! { struct WriteRequest { client, sequence, command } }

/// What became of a [`WriteRequest`].
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The command was executed, and had this result.
    Executed(String),
    /// An earlier attempt has executed the command, and had this result.
    Cached(String),
    /// The client has sent a later write since, so this one was ignored.
    Superseded,
}

layout! {
    enum Outcome "outcome" {
        1 => Executed(result),
        2 => Cached(result),
        3 => Superseded,
    }
}

/// The latest write of one client.
struct Session {
    sequence: u64,
    result: String,
}

/// The keys, and the session of each client.
#[derive(Default)]
pub struct Store {
    values: BTreeMap<String, String>,
    sessions: BTreeMap<String, Session>,
}

impl Store {
    /// Returns the value of `key`, or `None` if it has none.
    pub fn get(&self, key: &str) -> Option<String> {
        self.values.get(key).cloned()
    }

    // ANCHOR: apply
    /// Applies a committed write. The log may hold several attempts of the same write, and only the
    /// first is executed.
    pub fn apply(&mut self, write: WriteRequest) -> Outcome {
        let WriteRequest { client, sequence, command } = write;
        if let Some(session) = self.sessions.get(&client) {
            match sequence.cmp(&session.sequence) {
                Ordering::Less => return Outcome::Superseded,
                Ordering::Equal => return Outcome::Cached(session.result.clone()),
                Ordering::Greater => {}
            }
        }
        let result = self.execute(command);
        self.sessions.insert(client, Session { sequence, result: result.clone() });
        Outcome::Executed(result)
    }
    // ANCHOR_END: apply

    // ANCHOR: execute
    /// Executes a command, and returns the text that the client prints.
    ///
    /// Every node must get the same result, so this must not use a clock or a random number. It
    /// must not panic either: every node would stop at the same entry, after every restart.
    fn execute(&mut self, command: Command) -> String {
        match command {
            Command::Put { key, value } => {
                self.values.insert(key, value);
                "OK".to_owned()
            }
        }
    }
    // ANCHOR_END: execute
}
