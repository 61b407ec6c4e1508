//! Records client operations and checks their responses against the committed history.
//!
//! Every response carries the applied index of the state that it reflects, so linearizability needs
//! no search. A write must take effect after every index that a client had seen when the write
//! began. A read must return the state at its index, which must not be older than any such index.
//! The store revision in a response must be the model's at that point.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvstore::client::unstable::dispatcher::Completion;
use kvstore::client::{Error, WriteId};
use kvstore_core::time::Instant;
use kvstore_core::types::{ClientId, NodeId, Revision, Sequence};
use kvstore_protocol::client::{
    ExportStep, KeyRange, Operation, Outcome, Range, RequestBody, ResponseBody, Write,
};

use super::checker::violated;
use super::reference::Reference;
use super::world::corruption;

/// A client's request.
#[derive(Clone, Debug)]
pub(crate) enum Asked {
    Write(Operation),
    Get {
        key: Bytes,
        stale: bool,
    },
    Scan {
        prefix: Bytes,
        limit: u32,
        stale: bool,
    },
    Transfer {
        to: NodeId,
    },
    Status,
    /// A range, a read-only transaction or a renewal, which the coordination model checks.
    Other(RequestBody),
    Backup(ExportStep),
}

/// The outcome of an operation.
#[derive(Clone, Debug)]
pub(crate) enum Ending {
    Answered {
        body: ResponseBody,
    },
    /// The operation had no effect and never will.
    Rejected,
    Unknown,
}

/// One operation, including all its retries in any dispatcher.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) client: usize,
    pub(crate) asked: Asked,
    pub(crate) began: Instant,
    pub(crate) ended: Option<Instant>,
    pub(crate) ending: Ending,
    /// The highest applied index that any client had seen when the operation began.
    floor: u64,
    /// The (client, sequence) ids that its attempts used.
    names: BTreeSet<(ClientId, Sequence)>,
    /// Whether an earlier attempt may have taken effect. The rejection of a later attempt does not
    /// rule that out.
    pub(crate) in_doubt: bool,
}

/// All operations of a run.
#[derive(Default)]
pub(crate) struct Operations {
    records: Vec<Record>,
    by_name: BTreeMap<(ClientId, Sequence), usize>,
    highest_heard: u64,
    pub(crate) answered: u64,
}

impl Asked {
    /// Returns the request body. Panics for a write, whose body the dispatcher builds.
    pub(crate) fn body(&self) -> RequestBody {
        match self.clone() {
            Asked::Write(_) => unreachable!("a write is named by its dispatcher"),
            Asked::Get { key, stale } => RequestBody::Get { key, stale },
            Asked::Scan { prefix, limit, stale } => RequestBody::Range {
                range: Range::new(KeyRange::prefix(prefix)).with_limit(limit.into()),
                stale,
            },
            Asked::Transfer { to } => RequestBody::Transfer { to },
            Asked::Status => RequestBody::Status,
            Asked::Other(body) => body,
            Asked::Backup(step) => RequestBody::Export(step),
        }
    }
}

impl Operations {
    /// Records the start of an operation and returns its number.
    pub(crate) fn begin(&mut self, now: Instant, client: usize, asked: Asked) -> usize {
        let floor = self.highest_heard;
        let names = BTreeSet::new();
        let ended = None;
        let ending = Ending::Unknown;
        let in_doubt = false;
        self.records.push(Record {
            client,
            asked,
            began: now,
            ended,
            ending,
            floor,
            names,
            in_doubt,
        });
        self.records.len() - 1
    }

    /// Returns all operations in the order in which they began.
    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns the operation with this number.
    pub(crate) fn record(&self, number: usize) -> &Record {
        &self.records[number]
    }

    /// Records the id of a write attempt, and checks that no other operation used it.
    pub(crate) fn on_named(&mut self, number: usize, write: &Write) {
        let name = (write.client.clone(), write.sequence);
        if let Some(other) =
            self.by_name.insert(name.clone(), number).filter(|other| *other != number)
        {
            violated!("write ids are unique", "operations {other} and {number} are both {name:?}");
        }
        self.records[number].names.insert(name);
    }

    /// Returns the lowest id under which a write was sent.
    pub(crate) fn identity(&self, number: usize) -> Option<WriteId> {
        let (client, sequence) = self.records[number].names.first()?.clone();
        Some(WriteId { client, sequence })
    }

    /// Records and checks the result of an operation. One with an unknown outcome may be retried
    /// later.
    pub(crate) fn end(
        &mut self,
        now: Instant,
        number: usize,
        result: &Result<Completion, Error>,
        reference: &Reference,
    ) {
        let record = &mut self.records[number];
        record.ended = Some(now);
        record.ending = match result {
            Ok(response) => Ending::Answered { body: response.value.clone() },
            Err(error) if error.is_definite() && !record.in_doubt => Ending::Rejected,
            Err(_) => Ending::Unknown,
        };
        record.in_doubt |= matches!(result, Err(error) if !error.is_definite());
        if let Ok(response) = result {
            self.check_response(number, response, reference);
            self.answered += 1;
            self.highest_heard = self.highest_heard.max(response.index.0);
        } else if let (Asked::Other(request), Err(Error::Store(error))) = (&record.asked, result)
            && !reference.model().is_error(request, error, reference.revision_at(record.floor))
        {
            violated!(
                "responses are correct",
                "operation {number}: {record:?} failed with {error:?}"
            );
        }
        let record = &self.records[number];
        reference.users().check_verdict(record, record.floor, result);
    }

    /// Returns the highest applied index that any client has seen.
    pub(crate) fn highest_heard(&self) -> u64 {
        self.highest_heard
    }

    /// Records that a watch has delivered `revision`, so that no later operation may miss it.
    pub(crate) fn on_revision_seen(&mut self, revision: Revision, reference: &Reference) {
        if reference.revision_at(self.highest_heard) < revision {
            self.highest_heard = reference.index_of(revision);
        }
    }

    /// Records that the operation's client exited without a response.
    pub(crate) fn abandon(&mut self, number: usize) {
        self.records[number].in_doubt = true;
    }

    fn check_response(&self, number: usize, response: &Completion, reference: &Reference) {
        let record = &self.records[number];
        let index = response.index.0;
        if index > reference.index() {
            violated!("responses reflect committed state", "operation {number}: {response:?}");
        }
        let (is_correct, is_stale) = match (&record.asked, &response.value) {
            (Asked::Write(_), ResponseBody::Written { outcome, .. }) => {
                let effects = record.names.iter().filter_map(|name| reference.effects().get(name));
                let same = effects
                    .filter(|effect| effect.index <= index && reports(outcome, &effect.outcome))
                    .find(|effect| reference.revision_at(effect.index) == response.revision);
                (same.is_some(), same.is_some_and(|effect| effect.index <= record.floor))
            }
            _ if reference.revision_at(index) != response.revision => (false, false),
            (Asked::Get { key, stale }, ResponseBody::Value(value)) => {
                (reference.value_at(key, index) == value.as_ref(), !stale && index < record.floor)
            }
            (Asked::Scan { prefix, limit, stale }, ResponseBody::Range(page)) => {
                let expected = reference.pairs_at(prefix, *limit, index);
                let pairs = page.pairs.iter().map(|pair| (pair.key.clone(), pair.value.clone()));
                (expected == (pairs.collect(), page.more), !stale && index < record.floor)
            }
            (Asked::Other(RequestBody::RenewLease { id }), ResponseBody::LeaseRenewed { .. }) => {
                if !reference.model().deadlines.was_local(*id, index) {
                    violated!(
                        "every later leader knows of a renewal",
                        "operation {number} renewed lease {id}, which no committed entry had \
                         renewed in that term: {response:?}"
                    );
                }
                (!reference.model().has_ended(*id, record.floor), index < record.floor)
            }
            (Asked::Other(request), body) => {
                let may_be_stale = matches!(
                    request,
                    RequestBody::Range { stale: true, .. } | RequestBody::Read { stale: true, .. }
                );
                let is_correct = reference.model().is_result(request, body, response.revision);
                (is_correct, !may_be_stale && index < record.floor)
            }
            (Asked::Transfer { .. }, ResponseBody::Transferred) => (true, false),
            (Asked::Status, ResponseBody::Status(status)) => {
                // After a restart, a node does not know how much of its log is committed.
                let mut resources =
                    status.resources.iter().filter(|resource| resource.name != "uncommitted_bytes");
                (resources.all(|resource| resource.used <= resource.limit), false)
            }
            (Asked::Backup(ExportStep::Begin), ResponseBody::ExportChunk { export, .. }) => {
                (export.index.0 == index, export.index.0 < record.floor)
            }
            (
                Asked::Backup(ExportStep::Read { export: asked, .. }),
                ResponseBody::ExportChunk { export, .. },
            ) => (asked == export, false),
            (Asked::Backup(ExportStep::End { .. }), ResponseBody::ExportEnded) => (true, false),
            _ => (false, false),
        };
        if !is_correct {
            violated!(
                "responses are correct",
                "operation {number}: {record:?} received {response:?}"
            );
        }
        if is_stale {
            violated!(
                "linearizable by revision",
                "operation {number} began when index {} was known: {record:?} received \
                 {response:?}",
                record.floor
            );
        }
    }

    /// Checks exactly-once semantics: an acknowledged write took effect once, one with an unknown
    /// outcome at most once, and a rejected one never. Every effect must belong to a request.
    pub(crate) fn check_effects(&self, reference: &Reference) {
        let mut counts = BTreeMap::new();
        for (name, effect) in
            reference.effects().iter().filter(|(name, _)| name.0 != corruption::writer())
        {
            let Some(number) = self.by_name.get(name) else {
                violated!("no phantoms", "no client requested {name:?}: {effect:?}");
            };
            let record = &self.records[*number];
            let is_asked =
                matches!(&record.asked, Asked::Write(asked) if *asked == effect.operation);
            if !is_asked {
                violated!(
                    "no phantoms",
                    "operation {number}: {record:?} took effect as {effect:?}"
                );
            }
            reference.users().check_allowed(record, effect.index);
            *counts.entry(*number).or_insert(0) += 1;
        }
        for (number, record) in self.records.iter().enumerate() {
            let count = counts.get(&number).copied().unwrap_or(0);
            let is_write = matches!(record.asked, Asked::Write(_));
            let is_correct = match record.ending {
                Ending::Answered { .. } if is_write => count == 1,
                Ending::Rejected => count == 0,
                _ => count <= 1,
            };
            if !is_correct {
                violated!(
                    "exactly once",
                    "operation {number} took effect {count} times: {record:?}"
                );
            }
        }
    }
}

/// Returns whether `response` describes a write that had the outcome `effect`. A retry gets only
/// the branch of a transaction whose history has been compacted.
fn reports(response: &Outcome, effect: &Outcome) -> bool {
    match (response, effect) {
        (Outcome::Outline(outline), Outcome::Txn(result)) => outline.succeeded == result.succeeded,
        _ => response == effect,
    }
}
