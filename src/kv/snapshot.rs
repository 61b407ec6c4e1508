//! The whole state as bytes, made and read in slices, so that little of them is in memory at a time.
//!
//! ```text
//! snapshot:  item | item | ... | end
//! item:      u32 bytes of type and content | type u8 | content
//!   type 1   header   format version u32 | revision u64 | cluster time u64 | forgotten u64      first, once
//!   type 2   row      bytes of the key u16 | key | value                        keys ascending
//!   type 3   session  client id | holder | floor u64 | last sequence u64 | last revision u64 | last stamp u64
//!                     | list of (sequence u64, fingerprint u64, revision u64, outcome)
//!   type 4   end      rows u64 | sessions u64, closed ones too | digest u64     last, once
//!   type 5   closed   born u64 | nonce u64 | holder        of a library id whose session was closed
//! holder:    account u64 | postdated u8
//! ```
//!
//! `forgotten`: of the library ids that were born after this moment and had a session, none is missing. Library
//! sessions come before named ones, and these before the closed ids, each kind ascending by client. So two nodes at
//! one revision make the same bytes. The bytes carry no checksum of their own: whoever stores or sends
//! them sees to that. The digest at the end tells that what was built equals what was written.
//!
//! Writing takes the clone of the state apart, leaf by leaf, so what only it still held is free again soon.

use bytes::Bytes;
use thiserror::Error;

use super::sessions::{SessionLeaves, SessionLimits, SessionState, Sessions};
use super::store::{KeyValues, Leaf, Leaves};
use super::{ClusterTime, Revision, StateMachine};
use crate::wire::layout::{put, take};
use crate::wire::{DecodeError, MAX_KEY_BYTES, MAX_VALUE_BYTES, Reader, Writer};

/// The version of the bytes of a state.
const VERSION: u32 = 3;
/// The largest item: a row, or a session with a full window of the largest results.
const MAX_ITEM_BYTES: usize = MAX_KEY_BYTES + MAX_VALUE_BYTES + (64 << 10);

const HEADER: u8 = 1;
const PAIR: u8 = 2;
const SESSION: u8 = 3;
const END: u8 = 4;
const CLOSED: u8 = 5;

/// Writes a state, a clone at a point in time, in slices of a bounded size.
pub struct SnapshotWriter {
    pairs: Leaves<KeyValues>,
    /// What is left of the sessions, the next part last.
    sessions: Vec<SessionLeaves>,
    written: SnapshotTrailer,
    /// Encoded, and not given out yet.
    pending: Writer,
    is_ended: bool,
}

/// What the end of a snapshot says of all before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SnapshotTrailer {
    pairs: u64,
    sessions: u64,
    digest: u64,
}

impl SnapshotWriter {
    /// Begins to write `state`, and to take it apart.
    #[must_use]
    pub fn new(state: StateMachine) -> Self {
        let written = SnapshotTrailer { digest: state.digest(), ..SnapshotTrailer::default() };
        let mut pending = Writer::new();
        put_item(&mut pending, HEADER, |out| {
            out.u32(VERSION);
            out.u64(state.revision.0);
            out.u64(state.cluster_time.0);
            out.u64(state.sessions.ended().forgotten().0);
        });
        let mut sessions: Vec<SessionLeaves> = state.sessions.into_leaves().into();
        sessions.reverse();
        Self { pairs: state.store.into_leaves(), sessions, written, pending, is_ended: false }
    }

    /// The next bytes: exactly `slice_bytes` of them, fewer at the end, and `None` after it.
    ///
    /// # Panics
    /// If `slice_bytes` is 0.
    pub fn next_slice(&mut self, slice_bytes: usize) -> Option<Bytes> {
        assert!(slice_bytes > 0, "an empty slice leads nowhere");
        while self.pending.len() < slice_bytes && !self.is_ended {
            self.encode_leaf();
        }
        if self.pending.is_empty() {
            return None;
        }
        let mut slice = std::mem::take(&mut self.pending).into_bytes();
        let rest = slice.split_off(slice_bytes.min(slice.len()));
        self.pending.put(&rest);
        Some(slice)
    }

    fn encode_leaf(&mut self) {
        if let Some(leaf) = self.pairs.next() {
            for pair in leaf.encoded() {
                put_item(&mut self.pending, PAIR, |out| out.put(pair));
            }
            self.written.pairs += leaf.len() as u64;
            return;
        }
        match self.sessions.last_mut() {
            Some(SessionLeaves::Sessions(leaves)) => {
                let Some(leaf) = leaves.next() else { return drop(self.sessions.pop()) };
                for session in leaf.iter() {
                    put_item(&mut self.pending, SESSION, |out| session.encode(out));
                }
                self.written.sessions += leaf.len() as u64;
            }
            Some(SessionLeaves::Closed(leaves)) => {
                let Some(leaf) = leaves.next() else { return drop(self.sessions.pop()) };
                for id in leaf.iter() {
                    put_item(&mut self.pending, CLOSED, |out| put(id, out));
                }
                self.written.sessions += leaf.len() as u64;
            }
            None => {
                let SnapshotTrailer { pairs, sessions, digest } = self.written;
                put_item(&mut self.pending, END, |out| [pairs, sessions, digest].map(|n| out.u64(n)));
                self.is_ended = true;
            }
        }
    }
}

fn put_item<T>(out: &mut Writer, kind: u8, content: impl FnOnce(&mut Writer) -> T) {
    let start = out.len();
    out.u32(0);
    out.u8(kind);
    content(out);
    let bytes = u32::try_from(out.len() - start - 4).expect("items are far below 4 GiB");
    out.as_mut_slice()[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
}

/// Why bytes are no snapshot of a state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// Its format is one that this program does not read.
    #[error("the snapshot's state has format version {0}, this program reads version {VERSION}")]
    UnknownVersion(u32),
    /// An item is not understood.
    #[error("the snapshot's state is not understood: {0}")]
    Item(#[from] DecodeError),
    /// All items make sense, but not together.
    #[error("the snapshot's state contradicts itself: {0}")]
    Contradiction(&'static str),
}

/// Builds a state of the bytes that a [`SnapshotWriter`] made, as they come.
pub struct SnapshotReader {
    state: StateMachine,
    read: SnapshotTrailer,
    /// The beginning of an item whose end has not come yet.
    partial: Vec<u8>,
    is_begun: bool,
    is_ended: bool,
}

impl SnapshotReader {
    /// Begins to build. `limits` must be those of the cluster.
    ///
    /// # Panics
    /// As [`StateMachine::new`].
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        let state = StateMachine::new(limits);
        Self {
            state,
            read: SnapshotTrailer::default(),
            partial: Vec::new(),
            is_begun: false,
            is_ended: false,
        }
    }

    /// Takes the next bytes, cut anywhere.
    ///
    /// # Errors
    /// If they are no snapshot; nothing more may be fed then.
    pub fn feed(&mut self, slice: &[u8]) -> Result<(), SnapshotError> {
        self.partial.extend_from_slice(slice);
        let bytes = std::mem::take(&mut self.partial);
        let mut rest = &bytes[..];
        while let Some(item) = next_item(&mut rest)? {
            match item.split_first() {
                // There are many of them: nothing is copied but into the store.
                Some((&PAIR, pair)) => self.take_pair(pair)?,
                _ => self.take_item(&mut Reader::new(Bytes::copy_from_slice(item)))?,
            }
        }
        self.partial = rest.to_vec();
        Ok(())
    }

    /// The state, once all bytes were fed.
    ///
    /// # Errors
    /// If its end is missing.
    pub fn finish(self) -> Result<StateMachine, SnapshotError> {
        if !self.is_ended || !self.partial.is_empty() {
            return Err(SnapshotError::Contradiction("it does not end where it should"));
        }
        Ok(self.state)
    }

    fn take_item(&mut self, item: &mut Reader) -> Result<(), SnapshotError> {
        let kind = item.u8()?;
        self.check_place(kind)?;
        match kind {
            HEADER => return self.take_header(item),
            SESSION => {
                if !self.state.sessions.restore(SessionState::decode(item)?) {
                    return Err(SnapshotError::Contradiction("a session comes twice"));
                }
                self.read.sessions += 1;
            }
            CLOSED => {
                if !self.state.sessions.add_closed(take(item, "id")?) {
                    return Err(SnapshotError::Contradiction("a closed session comes twice"));
                }
                self.read.sessions += 1;
            }
            END => return self.take_end(item),
            tag => return Err(DecodeError::UnknownTag { what: "item", tag }.into()),
        }
        Ok(item.clone().finish()?)
    }

    fn check_place(&self, kind: u8) -> Result<(), SnapshotError> {
        match self.is_ended || self.is_begun == (kind == HEADER) {
            true => Err(SnapshotError::Contradiction("an item stands where it may not")),
            false => Ok(()),
        }
    }

    fn take_pair(&mut self, pair: &[u8]) -> Result<(), SnapshotError> {
        self.check_place(PAIR)?;
        let truncated = |needed| DecodeError::Truncated { needed, left: pair.len() };
        let (key_bytes, rest) = pair.split_first_chunk().ok_or(truncated(2))?;
        let key_bytes = usize::from(u16::from_le_bytes(*key_bytes));
        let (key, value) = rest.split_at_checked(key_bytes).ok_or(truncated(2 + key_bytes))?;
        if !self.state.store.push(key, value) {
            return Err(SnapshotError::Contradiction("its keys do not ascend"));
        }
        self.read.pairs += 1;
        Ok(())
    }

    fn take_header(&mut self, item: &mut Reader) -> Result<(), SnapshotError> {
        let version = item.u32()?;
        if version != VERSION {
            return Err(SnapshotError::UnknownVersion(version));
        }
        self.state.revision = Revision(item.u64()?);
        self.state.cluster_time = ClusterTime(item.u64()?);
        self.state.sessions = Sessions::new(self.state.sessions.limits, ClusterTime(item.u64()?));
        self.is_begun = true;
        Ok(item.clone().finish()?)
    }

    fn take_end(&mut self, item: &mut Reader) -> Result<(), SnapshotError> {
        let expected = SnapshotTrailer { pairs: item.u64()?, sessions: item.u64()?, digest: item.u64()? };
        let digest = self.state.digest();
        if (SnapshotTrailer { digest, ..self.read }) != expected
            || self.state.key_count() as u64 != expected.pairs
        {
            return Err(SnapshotError::Contradiction("its digest does not match"));
        }
        self.is_ended = true;
        Ok(item.clone().finish()?)
    }
}

/// Takes the first item off these bytes; `None` if its end has not come yet.
fn next_item<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, DecodeError> {
    let Some((length, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_ITEM_BYTES {
        return Err(DecodeError::TooLong { what: "item", length, limit: MAX_ITEM_BYTES });
    }
    let Some((item, rest)) = rest.split_at_checked(length) else { return Ok(None) };
    *bytes = rest;
    Ok(Some(item))
}

impl std::fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter").field("written", &self.written).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReader").field("read", &self.read).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
