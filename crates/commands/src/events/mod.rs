//! `kv_client events`: reads the journal of every member, and prints one timeline.

mod timeline;

use std::io::{self, Write};
use std::thread;

use jiff::Timestamp;
use kvstore_cli::{status_json, write_table};
use kvstore_client::unstable::{Admin, NodeView};
use kvstore_client::{AuthError, Client, Error, Options, StoreError};
use kvstore_core::types::NodeId;
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::client::journal::{Journal, Topic};
use serde_json::{Value, json};
use timeline::Event;

use crate::Failure;

/// The topics whose older records can have been dropped, with their words in the text and in JSON.
const TOPICS: [(Topic, &str, &str); 8] = [
    (Topic::Elections, "elections", "elections"),
    (Topic::Processes, "starts and shutdowns", "processes"),
    (Topic::Members, "changes of members", "members"),
    (Topic::Users, "changes of users", "users"),
    (Topic::Downloads, "downloads", "downloads"),
    (Topic::Outages, "warnings about outages and slowness", "outages"),
    (Topic::Space, "warnings about a full store", "space"),
    (Topic::Warnings, "other warnings", "warnings"),
];

/// What the members have recorded.
pub(crate) struct Report {
    journals: Vec<(NodeId, Journal)>,
    /// The members whose journals are missing, each with the reason.
    missing: Vec<(NodeId, String)>,
    names: MemberNames,
    events: Vec<Event>,
}

impl Report {
    /// Reads the journals of all members in parallel, and keeps the events from `since_ms` on.
    /// `client` finds the members, and `options` are for the connections to them.
    ///
    /// # Errors
    /// Fails if no member returns its journal.
    pub(crate) fn fetch(
        client: &Client,
        options: &Options,
        since_ms: u64,
    ) -> Result<Self, Failure> {
        let nodes = client.cluster_status()?;
        let read = |node: &NodeView| {
            let mut options = options.clone();
            options.endpoints = vec![node.address.clone()];
            let user = options.user.clone();
            let client = Client::connect(options)?;
            let Some((name, password)) = user else { return client.journal() };
            let has_leader = node.status.as_ref().is_ok_and(|status| status.leader.is_some());
            match client.journal_as(name, password) {
                // A member that is still catching up cannot check the password itself. Log in
                // through the leader instead, because the member can check the resulting token.
                Err(Error::Store(StoreError::Auth(AuthError::NotCaughtUp))) if has_leader => {
                    client.journal()
                }
                result => result,
            }
        };
        let (mut journals, mut missing, mut first_error) = (Vec::new(), Vec::new(), None);
        thread::scope(|scope| {
            let mut calls = Vec::new();
            for node in &nodes {
                match (node.id, &node.status) {
                    (Some(id), Ok(_)) => calls.push((id, scope.spawn(move || read(node)))),
                    (Some(id), Err(why)) => missing.push((id, why.clone())),
                    (None, _) => {}
                }
            }
            for (id, call) in calls {
                match call.join().expect("a request does not panic") {
                    Ok(reply) => journals.push((id, reply.value)),
                    Err(error) => {
                        let failure = Failure::from(error);
                        missing.push((id, failure.to_string()));
                        first_error.get_or_insert(failure);
                    }
                }
            }
        });
        if let Some(failure) = first_error.filter(|_| journals.is_empty()) {
            return Err(failure);
        }
        let mut names = MemberNames::default();
        journals.iter().for_each(|(_, journal)| names.extend(&journal.names));
        let events = timeline::since(timeline::merge(&journals, &names), since_ms);
        Ok(Self { journals, missing, names, events })
    }

    /// Returns the time of the oldest record.
    fn begins_at(&self) -> Option<u64> {
        let records = self.journals.iter().flat_map(|(_, journal)| &journal.records);
        records.map(|record| record.unix_ms).min()
    }

    /// Returns the time before which some member has dropped records of `topic`, if one may have.
    fn dropped_before(&self, topic: Topic) -> Option<u64> {
        let oldest_if_full = |(_, journal): &(NodeId, Journal)| {
            let mut records = journal.records.iter().filter(|record| record.fact.topic() == topic);
            let oldest = records.next()?;
            (1 + records.count() >= Topic::CAPACITY).then_some(oldest.unix_ms)
        };
        self.journals.iter().filter_map(oldest_if_full).max()
    }

    /// Prints a table of the events, followed by notes on which events may be missing.
    pub(crate) fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let row = |event: &Event| {
            vec![format_time(event.unix_ms), event.by.to_string(), event.message.clone()]
        };
        write_table(out, &["TIME", "BY", "EVENT"], self.events.iter().map(row))?;
        if let Some(unix_ms) = self.begins_at() {
            writeln!(out, "The record begins at {}.", format_time(unix_ms))?;
        }
        for (topic, words, _) in TOPICS {
            if let Some(unix_ms) = self.dropped_before(topic) {
                writeln!(out, "It may lack {words} before {}.", format_time(unix_ms))?;
            }
        }
        for (id, why) in &self.missing {
            let (node, why) = (self.names.label(*id), why.replace(char::is_control, " "));
            writeln!(out, "WARNING: the record of node {node} is missing: {why}")?;
        }
        Ok(())
    }

    /// Returns one JSON object with the events, and with notes on which events may be missing.
    pub(crate) fn json(&self) -> Value {
        let event = |event: &Event| {
            json!({
                "time": format_time(event.unix_ms),
                "unix_ms": event.unix_ms,
                "kind": event.kind,
                "term": event.term.0,
                "index": event.index.map(|index| index.0),
                "node": event.node.map(status_json::id),
                "name": event.node.and_then(|id| self.names.get(id)),
                "cause": event.cause,
                "user": event.by.user,
                "address": event.by.address,
                "via": event.by.via,
                "message": event.message,
            })
        };
        let missing = |(id, why): &(NodeId, String)| {
            let name = self.names.get(*id);
            json!({ "node": status_json::id(*id), "name": name, "message": why })
        };
        let dropped = TOPICS
            .into_iter()
            .filter_map(|(topic, _, key)| Some((key, format_time(self.dropped_before(topic)?))));
        json!({
            "ok": true,
            "events": self.events.iter().map(event).collect::<Value>(),
            "begins": self.begins_at().map(format_time),
            "dropped_before": dropped.collect::<Value>(),
            "missing": self.missing.iter().map(missing).collect::<Value>(),
        })
    }
}

/// Formats a time in UTC, as the nodes' logs do.
pub(crate) fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}
