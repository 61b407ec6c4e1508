//! Serializes and deserializes the state machine incrementally, so that only a small slice of a
//! snapshot is in memory at a time.
//!
//! ```text
//! snapshot:  item | item | ... | end
//! item:      length of type and content u32 | type u8 | content
//!   type 1   header   format version u32 | index u64 | cluster time u64 | forgotten u64
//!                     | revision u64 | compacted revision u64 | first watchable revision u64
//!                     | history size limit u64 | history age limit u64 | lease limit u64
//!                     | cluster id u128 | term u64 | since cluster version 6: that version u32
//!                     | is the history automatic u8 | first recent revision u64
//!                     | if the history was forgotten: the index of that entry u64
//!   type 2   pair     stored pair
//!   type 3   session  client id | holder | floor u64 | last sequence u64 | last revision u64
//!                     | last timestamp u64 | list of (sequence u64, fingerprint u64, receipt)
//!   type 4   end      pairs u64 | sessions u64 (including closed ids) | digest u64
//!   type 5   closed   born u64 | nonce u64 | holder        (the id of a closed ephemeral session)
//!   type 6   change   length of the previous pair u32 | previous stored pair, if any
//!                     | new stored pair, if any
//!   type 7   lease    id i64 | TTL u64 (ms) | version u64 | is renewed u8
//!                     | deadline, or term of the renewal u64 | account u64 | client u64
//!                     | connection u64 | option caller's address | for a key lease: hash of its key u64
//!   type 8   limits   quota u64 | further limit on the history u64 | and on the live data u64
//!   type 9   revision revision u64 | timestamp u64          (of the changes that follow)
//!                     | if it has an attribution: time of day u64 | number of its actor u32
//!   type 12  users    is enabled u8 | revision u64 | list of (name, optional hash, list of roles)
//!                     | list of (name, list of grants)
//!                     | since cluster version 7, unless empty: list of revoked certificates
//!                     | list of (name, revision of its last new permission)
//!                     (absent if the store has never had users)
//!   type 13  token    id u128 | user | deadline u64
//!   type 14  term     term u64 | time of its end u64        (in which a lease was last renewed)
//!   type 15  actor    the cause of a revision, before its first use (they are numbered from 0)
//!   type 16  archive  compacted revision u64 | first revision u64
//!                     (the revisions that follow are the archive's, and omit no value)
//! stored pair: is the value omitted u8 | pair (see `store/pair.rs`)
//! holder:    account u64 | is owner u8 | postdated u8
//! ```
//!
//! `forgotten` is the latest creation time of any ephemeral id that had a session and is no longer
//! remembered.
//!
//! A long value that the history and the store share in memory is written only once, with the
//! change that put it. Later items with that value omit it, and the reader shares it again.
//!
//! The order is: header, limits, changes, archive, key-value pairs, users, tokens, terms, leases,
//! ephemeral sessions, named sessions, closed ids, end. Each group is sorted, so two nodes at the
//! same index produce identical bytes. Checksums are left to the storage and network layers. The
//! final digest verifies that the rebuilt state equals the original.
//!
//! The writer consumes its clone of the state leaf by leaf, so memory that only the clone holds is
//! freed early. It also hashes every item again, and so [detects](SnapshotWriter::is_corrupt)
//! memory that has changed since it was written.

use std::collections::BTreeMap;
use std::num::Wrapping;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LogIndex, Revision};
use kvstore_protocol::client::users::TokenId;
use kvstore_protocol::client::{Actor, Attribution, SESSION_WINDOW};
use kvstore_wire::layout::{layout, put, take, to_bytes};
use kvstore_wire::{DecodeError, DecodeResult, MAX_KEY_BYTES, MAX_VALUE_BYTES, Reader, Writer};
use thiserror::Error;

use super::keyspace::{Archive, HistoryLimits};
use super::lease::EndedTerm;
use super::sessions::closed_ids::ClosedId;
use super::sessions::{MAX_TRACE_BYTES, SessionLeaves, SessionLimits, SessionState, Sessions};
use super::store::{KeyValues, Leaf, Leaves, Pair, SharedLeaf, SharedValue};
use super::users::{Table, Tokens};
use super::{History, LeaseRecord, StateMachine};

/// The version of the snapshot's state format.
const VERSION: u32 = 8;
/// The maximum size of one item in a snapshot: a change with two of the largest key-value pairs.
const MAX_ITEM_BYTES: usize = 2 * (MAX_KEY_BYTES + MAX_VALUE_BYTES) + (1 << 10);
// Check that the largest session, which keeps the maximum number of the largest results, also fits
// in one item.
const _: () = assert!(SESSION_WINDOW * (MAX_TRACE_BYTES + 64) + (1 << 10) <= MAX_ITEM_BYTES);

const HEADER: u8 = 1;
const PAIR: u8 = 2;
const SESSION: u8 = 3;
const END: u8 = 4;
const CLOSED: u8 = 5;
const CHANGE: u8 = 6;
const LEASE: u8 = 7;
const LIMITS: u8 = 8;
const REVISION: u8 = 9;
const USERS: u8 = 12;
const TOKEN: u8 = 13;
const TERM: u8 = 14;
const ACTOR: u8 = 15;
const ARCHIVE: u8 = 16;

/// No value is omitted from this revision on.
const NEVER: Revision = Revision(u64::MAX);

/// The writer encodes about this many bytes of changes or pairs at a time.
const BATCH_BYTES: usize = 8 << 10;

/// Serializes a clone of the state machine, one slice at a time.
pub struct SnapshotWriter {
    /// The history, or `None` once it is completely written. The other two fields are the revision
    /// of the last written change, and how many changes of that revision have been written.
    changes: Option<(History, Revision, u32)>,
    /// The archive, until it takes the place of the history in `changes`.
    archive: Option<Box<Archive>>,
    is_in_archive: bool,
    /// The first revision that has changes in the history, or the revision after the newest if the
    /// history is empty.
    first_change: Revision,
    /// The number of each actor that has been written.
    actors: BTreeMap<Actor, u32>,
    pairs: Leaves<KeyValues>,
    /// The leaf that is being written, and the position of its next pair. A leaf can refer to many
    /// megabytes of values.
    leaf: Option<(SharedLeaf<KeyValues>, usize)>,
    /// The table of users, until it is written.
    users: Option<Arc<Table>>,
    tokens: Arc<Tokens>,
    /// The lowest id that a login token not yet written can have.
    next_token: Option<TokenId>,
    terms: Leaves<Vec<EndedTerm>>,
    leases: Leaves<Vec<LeaseRecord>>,
    sessions: SessionLeaves,
    closed_ids: Leaves<Vec<ClosedId>>,
    written: SnapshotTrailer,
    /// The sum of all items' hashes according to the state's digests, minus the hashes of the items
    /// written so far. It ends at 0 unless memory is corrupt. Each item is hashed after it is
    /// copied, so a bit that flips before the copy cannot go unnoticed.
    unwritten: Wrapping<u64>,
    /// Bytes that have been encoded but not yet returned. They are moved to `pending` only when
    /// less than a slice is left, so that a large value is not copied for each of its slices.
    rest: Bytes,
    /// The bytes that the next slices are being encoded into. They follow `rest`.
    pending: Writer,
    is_ended: bool,
}

/// The counts and digest in a snapshot's last item, with which the reader verifies the rebuilt
/// state.
#[derive(PartialEq)]
struct SnapshotTrailer {
    pairs: u64,
    sessions: u64,
    digest: u64,
}

layout! { struct SnapshotTrailer { pairs, sessions, digest } }

impl SnapshotTrailer {
    fn of(state: &StateMachine) -> Self {
        let sessions = state.sessions.count() + state.sessions.ended.len();
        Self { pairs: state.key_count() as u64, sessions: sessions as u64, digest: state.digest() }
    }
}

impl SnapshotWriter {
    /// Starts serializing `state`, which is freed piece by piece as it is written.
    ///
    /// # Panics
    /// If an entry is in progress.
    pub fn new(state: StateMachine) -> Self {
        let history = &state.readable().history;
        let watchable = history.watchable();
        let limits = history.limits;
        let first_change = first_change(history);
        let written = SnapshotTrailer { pairs: 0, sessions: 0, digest: state.digest() };
        let sums = [
            history.sum_of_hashes(),
            state.keyspace.archived().map_or(0, History::sum_of_hashes),
            state.keyspace.store.digest(),
            state.leases.sum_of_hashes(),
            state.users.digest(),
            state.sessions.sum_of_hashes(),
        ];
        let mut pending = Writer::new();
        put_item(&mut pending, HEADER, |out| {
            out.u32(VERSION);
            out.u64(state.index.0);
            out.u64(state.cluster_time.0);
            out.u64(state.sessions.ended.forgotten().0);
            out.u64(state.revision().0);
            out.u64(state.changes().compacted().0);
            out.u64(watchable.0);
            out.u64(limits.max_bytes);
            out.u64(limits.max_age_ms);
            out.u64(state.leases.limit);
            put(&state.cluster, out);
            put(&state.leases.term(), out);
            if state.rules_version != 0 {
                out.u32(state.rules_version);
                put(&(limits.is_automatic, history.recent), out);
            }
            if state.forgotten_at != LogIndex(0) {
                out.u64(state.forgotten_at.0);
            }
        });
        put_item(&mut pending, LIMITS, |out| put(&state.storage_limits, out));
        let (terms, leases) = state.leases.into_leaves();
        let (sessions, closed_ids) = state.sessions.into_leaves();
        Self {
            changes: Some((state.keyspace.history, first_change, 0)),
            archive: state.keyspace.archive,
            is_in_archive: false,
            first_change,
            actors: BTreeMap::new(),
            pairs: state.keyspace.store.into_leaves(),
            leaf: None,
            users: Some(state.users.table).filter(|table| table.bytes > 0),
            tokens: state.users.tokens,
            next_token: Some(0),
            terms,
            leases,
            sessions,
            closed_ids,
            written,
            unwritten: sums.into_iter().map(Wrapping).sum(),
            rest: Bytes::new(),
            pending,
            is_ended: false,
        }
    }

    /// Returns the next `slice_bytes` bytes, or `None` when the snapshot is complete. Only the last
    /// slice may be shorter.
    ///
    /// # Panics
    /// If `slice_bytes` is 0.
    pub fn next_slice(&mut self, slice_bytes: usize) -> Option<Bytes> {
        assert!(slice_bytes > 0, "slice_bytes must be positive");
        if self.rest.len() < slice_bytes {
            self.pending.put(&std::mem::take(&mut self.rest));
            while self.pending.len() < slice_bytes && !self.is_ended {
                self.encode_next_items();
            }
            self.rest = std::mem::take(&mut self.pending).into_bytes();
        }
        (!self.rest.is_empty()).then(|| self.rest.split_to(slice_bytes.min(self.rest.len())))
    }

    /// Returns whether the state's contents contradict its digest, in which case the slices must be
    /// discarded. This is known only once the last slice has been returned.
    pub fn is_corrupt(&self) -> bool {
        self.is_ended && self.unwritten.0 != 0
    }

    fn encode_changes(&mut self) {
        let Some((history, revision, written)) = &mut self.changes else { return };
        history.take_before((*revision, *written));
        let end = self.pending.len() + BATCH_BYTES;
        for change in history.since(*revision, *written as usize) {
            *written = if change.revision() == *revision { *written + 1 } else { 1 };
            *revision = change.revision();
            if *written == 1 {
                let attribution = change.attribution();
                self.unwritten -= History::hash_attribution(*revision, &attribution);
                let start = (*revision, change.timestamp());
                put_revision(&mut self.pending, &mut self.actors, start, attribution);
            }
            let omitted_from = if self.is_in_archive { NEVER } else { self.first_change };
            let hashes = put_item(&mut self.pending, CHANGE, |out| {
                let previous = out.with_length(|out| {
                    change.previous().map(|pair| put_pair(out, pair, omitted_from))
                });
                [previous, change.pair().map(|pair| put_pair(out, pair, revision.next()))]
            });
            self.unwritten -=
                History::hash_change((*revision, *written - 1), change.timestamp(), hashes);
            if self.pending.len() >= end {
                return;
            }
        }
        self.changes = None;
    }

    /// Encodes a few items of the first group that is not completely written yet.
    fn encode_next_items(&mut self) {
        if self.changes.is_some() {
            self.encode_changes();
        } else if let Some(archive) = self.archive.take() {
            let start = (archive.changes.compacted(), archive.changes.watchable());
            put_item(&mut self.pending, ARCHIVE, |out| put(&start, out));
            (self.changes, self.is_in_archive) = (Some((archive.changes, start.1, 0)), true);
        } else if let Some((leaf, mut at)) =
            self.leaf.take().or_else(|| Some((self.pairs.next()?, 0)))
        {
            let end = self.pending.len() + BATCH_BYTES;
            while at < leaf.len() && self.pending.len() < end {
                self.unwritten -= put_item(&mut self.pending, PAIR, |out| {
                    put_pair(out, leaf.pair(at), self.first_change)
                });
                at += 1;
                self.written.pairs += 1;
            }
            self.leaf = (at < leaf.len()).then_some((leaf, at));
        } else if let Some(table) = self.users.take() {
            let encoded = to_bytes(&table.content);
            put_item(&mut self.pending, USERS, |out| out.put(&encoded));
            self.unwritten -= Table::hash(&encoded);
        } else if let Some(token) = self.next_token.and_then(|id| self.tokens.first_from(id)) {
            self.next_token = token.id.checked_add(1);
            put_item(&mut self.pending, TOKEN, |out| put(token, out));
            self.unwritten -= token.hash();
        } else if let Some(leaf) = self.terms.next() {
            for term in leaf.iter() {
                put_item(&mut self.pending, TERM, |out| put(term, out));
                self.unwritten -= term.hash();
            }
        } else if let Some(leaf) = self.leases.next() {
            for lease in leaf.iter() {
                put_item(&mut self.pending, LEASE, |out| put(lease, out));
                self.unwritten -= lease.hash();
            }
        } else if let Some(leaf) = self.sessions.next() {
            for session in leaf.iter() {
                put_item(&mut self.pending, SESSION, |out| session.encode(out));
                self.unwritten -= session.recomputed_hash();
                self.written.sessions += 1;
            }
        } else if let Some(leaf) = self.closed_ids.next() {
            for id in leaf.iter() {
                put_item(&mut self.pending, CLOSED, |out| put(id, out));
                self.unwritten -= id.hash();
                self.written.sessions += 1;
            }
        } else {
            put_item(&mut self.pending, END, |out| put(&self.written, out));
            self.is_ended = true;
        }
    }
}

fn put_item<T>(out: &mut Writer, kind: u8, content: impl FnOnce(&mut Writer) -> T) -> T {
    out.with_length(|out| {
        out.u8(kind);
        content(out)
    })
}

/// Writes the item that starts a revision, after that of its actor unless `actors` has it.
fn put_revision(
    out: &mut Writer,
    actors: &mut BTreeMap<Actor, u32>,
    start: (Revision, ClusterTime),
    attribution: Attribution,
) {
    if attribution == Attribution::default() {
        return put_item(out, REVISION, |out| put(&start, out));
    }
    let count = actors.len() as u32;
    let number = *actors.entry(attribution.actor).or_insert_with_key(|actor| {
        put_item(out, ACTOR, |out| put(actor, out));
        count
    });
    put_item(out, REVISION, |out| put(&(start, (attribution.unix_ms, number)), out));
}

/// Writes a key-value pair, and returns its hash. Omits the value if it is a `SharedValue` that was
/// put at or after the revision `omitted_from`, because the change that put it has already been
/// written.
fn put_pair(out: &mut Writer, pair: Pair<'_>, omitted_from: Revision) -> u64 {
    let is_omitted = pair.shared.is_some() && pair.mod_revision >= omitted_from;
    out.u8(is_omitted.into());
    (if is_omitted { pair.without_value() } else { pair }).encode(|part| out.put(part));
    // An omitted value was hashed with the change that put it.
    if is_omitted { pair.hashed().hash } else { pair.recomputed_hash() }
}

/// Decodes what [`put_pair`] wrote. Returns the pair and, if its value is long, the `SharedValue`
/// that holds it. An omitted value is looked up in `history`.
fn take_pair<'a>(
    bytes: &'a [u8],
    omitted_from: Revision,
    history: &History,
) -> Option<(Pair<'a>, Option<SharedValue>)> {
    let (flag, pair) = bytes.split_first()?;
    let pair = Pair::decode(pair)?;
    let shared = match (flag, pair.value) {
        (0, value) => SharedValue::new(value),
        (1, []) => Some(history.value_put_by(pair.mod_revision, pair.key)?.clone()),
        _ => return None,
    };
    // Accept only the flag that `put_pair` would have written. Otherwise this node could not read
    // its own next snapshot.
    ((*flag == 1) == (shared.is_some() && pair.mod_revision >= omitted_from))
        .then_some((pair, shared))
}

/// Returns the first revision that has changes in `history`, or the revision after the newest if it
/// has none.
fn first_change(history: &History) -> Revision {
    history
        .since(history.watchable(), 0)
        .next()
        .map_or(history.newest().next(), |change| change.revision())
}

/// An error in decoding a snapshot of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// The snapshot has a format version that this program does not support.
    #[error(
        "the snapshot's state has format version {0}, but this program reads only version \
         {VERSION}"
    )]
    UnknownVersion(u32),
    /// An item of the snapshot, such as a key-value pair or a session, could not be decoded.
    #[error("cannot decode the snapshot's state: {0}")]
    Item(#[from] DecodeError),
    /// Each item of the snapshot is valid, but together they are inconsistent, for example out of
    /// order.
    #[error("the snapshot's state is inconsistent: {0}")]
    Contradiction(&'static str),
}

/// Incrementally rebuilds a state machine from the output of a [`SnapshotWriter`].
pub struct SnapshotReader {
    state: StateMachine,
    /// The position and the timestamp of the next change, once a revision has begun.
    next_change: Option<((Revision, u32), ClusterTime)>,
    /// What [`first_change`] returns for the part of the history that has been read so far.
    first_change: Revision,
    /// The actors that have been read, in the order of their numbers.
    actors: Vec<Actor>,
    /// The start of an item whose remaining bytes have not arrived yet.
    partial: Vec<u8>,
    is_begun: bool,
    is_ended: bool,
}

impl SnapshotReader {
    /// Creates a reader. `limits` must be the cluster's session limits.
    ///
    /// # Panics
    /// Under the same conditions as [`StateMachine::new`].
    pub fn new(limits: SessionLimits) -> Self {
        let state = StateMachine::new(limits);
        Self {
            state,
            next_change: None,
            first_change: Revision::FIRST,
            actors: Vec::new(),
            partial: Vec::new(),
            is_begun: false,
            is_ended: false,
        }
    }

    /// Decodes the next bytes of the snapshot. Slices may be split at any position.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot. The reader must not be used after an error.
    pub fn feed(&mut self, slice: &[u8]) -> Result<(), SnapshotError> {
        self.partial.extend_from_slice(slice);
        let bytes = std::mem::take(&mut self.partial);
        let mut rest = &bytes[..];
        while let Some(item) = next_item(&mut rest)? {
            match item.split_first() {
                // Pairs and changes are the most common items, so copy them directly into the
                // state, without a temporary buffer.
                Some((&PAIR, pair)) => self.take_pair(pair)?,
                Some((&CHANGE, change)) => self.take_change(change)?,
                _ => self.take_item(&mut Reader::new(Bytes::copy_from_slice(item)))?,
            }
        }
        // A large item spans many slices, and must not be copied for each of them.
        self.partial = if rest.len() == bytes.len() { bytes } else { rest.to_vec() };
        Ok(())
    }

    /// Returns the rebuilt state machine.
    ///
    /// # Errors
    /// If the end item is missing or is followed by more bytes.
    pub fn finish(self) -> Result<StateMachine, SnapshotError> {
        require(self.is_ended && self.partial.is_empty(), "it is truncated or has trailing bytes")?;
        Ok(self.state)
    }

    /// Returns the rebuilt state machine, which must be at the `index` in the header of the
    /// snapshot's file.
    ///
    /// # Errors
    /// If [`Self::finish`] fails, or the state is at another index.
    pub fn finish_at(self, index: LogIndex) -> Result<StateMachine, SnapshotError> {
        let state = self.finish()?;
        require(state.index() == index, "its index differs from the one in the header")?;
        Ok(state)
    }

    fn take_item(&mut self, item: &mut Reader) -> Result<(), SnapshotError> {
        let kind = item.u8()?;
        self.check_place(kind)?;
        match kind {
            HEADER => self.take_header(item)?,
            SESSION => {
                require(
                    self.state.sessions.restore(SessionState::decode(item)?),
                    "it contains a duplicate session",
                )?;
            }
            CLOSED => {
                require(
                    self.state.sessions.add_closed(take(item, "id")?),
                    "it contains a duplicate closed session",
                )?;
            }
            TERM => {
                require(
                    self.state.leases.insert_term(take(item, "term")?),
                    "it contains an invalid or duplicate term",
                )?;
            }
            LEASE => {
                require(
                    self.state.leases.insert(take(item, "lease")?),
                    "it contains an invalid or duplicate lease",
                )?;
            }
            USERS => self.state.users.table = Arc::new(Table::new(take(item, "users")?)),
            TOKEN => Arc::make_mut(&mut self.state.users.tokens).insert(take(item, "token")?),
            LIMITS => self.state.storage_limits = take(item, "limits")?,
            ACTOR => self.actors.push(take(item, "actor")?),
            REVISION => {
                self.begin_revision(Revision(item.u64()?), ClusterTime(item.u64()?))?;
                let attribution = self.take_attribution(item)?;
                being_read(&mut self.state).attribution = attribution;
            }
            ARCHIVE => {
                let (compacted, first): (Revision, Revision) = take(item, "archive")?;
                let (oldest, end) =
                    (compacted.max(Revision::FIRST), self.state.changes().watchable());
                let is_sound = first <= end && oldest <= first && first <= oldest.next();
                require(
                    is_sound && self.state.keyspace.archive.is_none(),
                    "its archive is out of place",
                )?;
                self.state.keyspace.archive = Some(Box::new(Archive::new(compacted, first, end)));
                self.next_change = None;
            }
            END => {
                require(
                    SnapshotTrailer::of(&self.state) == take(item, "end")?,
                    "its digest does not match",
                )?;
                self.is_ended = true;
            }
            tag => return Err(DecodeError::UnknownTag { what: "item", tag }.into()),
        }
        Ok(item.clone().finish()?)
    }

    /// Starts the revision to which the next changes belong.
    fn begin_revision(
        &mut self,
        revision: Revision,
        timestamp: ClusterTime,
    ) -> Result<(), SnapshotError> {
        let history = being_read(&mut self.state);
        let is_later = self
            .next_change
            .is_none_or(|((last, count), time)| count > 0 && last < revision && time <= timestamp);
        require(
            is_later && (history.watchable()..=history.newest()).contains(&revision),
            "a revision in its history is out of order",
        )?;
        if self.state.keyspace.archive.is_none() {
            self.first_change = self.first_change.min(revision);
        }
        self.next_change = Some(((revision, 0), timestamp));
        Ok(())
    }

    /// Decodes the rest of an item that starts a revision.
    fn take_attribution(&self, item: &mut Reader) -> DecodeResult<Attribution> {
        if item.remaining() == 0 {
            return Ok(Attribution::default());
        }
        let (unix_ms, number) = (item.u64()?, item.u32()?);
        let actor = self.actors.get(number as usize).ok_or(DecodeError::Invalid("actor"))?;
        Ok(Attribution { unix_ms, actor: actor.clone() })
    }

    /// Checks that the header is the first item and occurs once, and that no item follows the end.
    fn check_place(&self, kind: u8) -> Result<(), SnapshotError> {
        require(!self.is_ended && self.is_begun != (kind == HEADER), "its items are out of order")
    }

    fn take_pair(&mut self, pair: &[u8]) -> Result<(), SnapshotError> {
        self.check_place(PAIR)?;
        let (pair, shared) = take_pair(pair, self.first_change, self.state.changes())
            .ok_or(DecodeError::Invalid("key-value pair"))?;
        require(
            self.state.keyspace.store.push(pair.with_shared(shared.as_ref())),
            "its keys are not in ascending order",
        )?;
        self.state.leases.attach(pair.lease, pair.key);
        Ok(())
    }

    fn take_change<'a>(&mut self, change: &'a [u8]) -> Result<(), SnapshotError> {
        self.check_place(CHANGE)?;
        let omitted_from =
            if self.state.keyspace.archive.is_some() { NEVER } else { self.first_change };
        let history = being_read(&mut self.state);
        let pairs = change.split_first_chunk().and_then(|(length, pairs)| {
            pairs.split_at_checked(u32::from_le_bytes(*length) as usize)
        });
        let (Some((position, timestamp)), Some((previous, new))) = (&mut self.next_change, pairs)
        else {
            return Err(DecodeError::Invalid("change").into());
        };
        let take = |pair: &'a [u8], omitted_from| match pair {
            [] => Ok(None),
            pair => take_pair(pair, omitted_from, history)
                .map(Some)
                .ok_or(DecodeError::Invalid("change")),
        };
        let pairs = [take(previous, omitted_from)?, take(new, position.0.next())?];
        if matches!(pairs, [None, None]) {
            return Err(DecodeError::Invalid("change").into());
        }
        let pairs = pairs.each_ref().map(|pair| {
            pair.as_ref().map(|(pair, shared)| pair.with_shared(shared.as_ref()).hashed())
        });
        history.append(*position, *timestamp, pairs);
        position.1 += 1;
        Ok(())
    }

    fn take_header(&mut self, item: &mut Reader) -> Result<(), SnapshotError> {
        let version = item.u32()?;
        if version != VERSION {
            return Err(SnapshotError::UnknownVersion(version));
        }
        self.state.index = LogIndex(item.u64()?);
        self.state.cluster_time = ClusterTime(item.u64()?);
        self.state.sessions = Sessions::new(self.state.sessions.limits, ClusterTime(item.u64()?));
        let [revision, compacted, watchable] =
            [item.u64()?, item.u64()?, item.u64()?].map(Revision);
        let oldest = compacted.max(Revision::FIRST);
        require(
            oldest <= revision
                && revision.0 <= i64::MAX.cast_unsigned()
                && (oldest..=oldest.next()).contains(&watchable),
            "its revision and the start of its history do not agree",
        )?;
        let limits =
            HistoryLimits { max_bytes: item.u64()?, max_age_ms: item.u64()?, is_automatic: false };
        self.state.keyspace.history = History::new(compacted, watchable, revision, limits);
        self.first_change = revision.next();
        self.state.leases.limit = item.u64()?;
        self.state.cluster = take(item, "cluster id")?;
        self.state.leases.begin_term(take(item, "term")?, ClusterTime::ZERO);
        self.state.rules_version = if item.remaining() == 0 { 0 } else { item.u32()? };
        if self.state.rules_version != 0 {
            let history = &mut self.state.keyspace.history;
            history.limits.is_automatic = take(item, "automatic history")?;
            history.recent = take(item, "recent revision")?;
            require(history.recent <= revision, "the older part of its history is in the future")?;
        }
        self.state.forgotten_at = LogIndex(if item.remaining() == 0 { 0 } else { item.u64()? });
        self.is_begun = true;
        Ok(())
    }
}

/// Returns the list to which the next changes of a snapshot belong.
fn being_read(state: &mut StateMachine) -> &mut History {
    match &mut state.keyspace.archive {
        Some(archive) => &mut archive.changes,
        None => &mut state.keyspace.history,
    }
}

/// Fails with `contradiction` unless `condition` holds.
fn require(condition: bool, contradiction: &'static str) -> Result<(), SnapshotError> {
    if condition { Ok(()) } else { Err(SnapshotError::Contradiction(contradiction)) }
}

/// Splits the first length-prefixed snapshot item off `bytes`. Returns `None` if the item is
/// incomplete.
fn next_item<'a>(bytes: &mut &'a [u8]) -> DecodeResult<Option<&'a [u8]>> {
    let Some((length, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_ITEM_BYTES {
        return Err(DecodeError::TooLong { what: "item", length, limit: MAX_ITEM_BYTES });
    }
    let Some((item, rest)) = rest.split_at_checked(length) else { return Ok(None) };
    *bytes = rest;
    Ok(Some(item))
}

#[cfg(test)]
mod tests;
