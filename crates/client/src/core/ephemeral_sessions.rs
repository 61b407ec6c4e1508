//! The ephemeral sessions that a client creates for its writes: their ids, their windows of
//! sequence numbers, and when they are safe to close.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Duration;
use kvstore_core::types::{ClientId, ClusterTime, Sequence};
use kvstore_protocol::client::{SESSION_GRACE, SESSION_WINDOW};
use rand::Rng;
use rand::rngs::StdRng;

use super::error::{Error, WriteId};

/// How far the creation time of an unused client id may be from the current cluster time before a
/// retry replaces the id.
const MAX_ID_SKEW: Duration = Duration::from_secs(1);
/// How long a session may be idle and still get a new write. The cluster may remove it after
/// [`SESSION_GRACE`], and the write needs the rest of that time for its retries.
const MAX_IDLE: Duration = Duration::from_secs(SESSION_GRACE.as_secs() / 2);

/// Identifies one of a client's sessions. Keys ascend and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionKey(u64);

/// The session and sequence number that were assigned to a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) session: SessionKey,
    sequence: Sequence,
    /// The cluster time of the assignment, which precedes every attempt of the write.
    assigned_at: ClusterTime,
}

#[derive(Debug, Default)]
struct EphemeralSession {
    born: ClusterTime,
    nonce: u64,
    /// When the latest successful write was assigned its sequence number, or `born` if no write has
    /// succeeded. The cluster counts the session's lifetime from no earlier than this.
    alive: ClusterTime,
    next: Sequence,
    /// The sequence numbers whose results the cluster must keep: those of unfinished writes, and
    /// those of writes with an unknown outcome.
    unacknowledged: BTreeSet<Sequence>,
    /// The number of unfinished writes.
    writes: usize,
    /// The number of attempts in flight, including those of writes that have finished.
    attempts: usize,
    /// Whether a write has succeeded, which proves that the cluster has opened the session.
    is_open: bool,
    /// Whether the session takes no more writes. It is then left to expire.
    is_retired: bool,
    /// Whether the session must be left to expire instead of being closed. An attempt whose
    /// connection was lost may have been applied or may still arrive. After a close, the cluster
    /// would reject a retry instead of returning the cached result, so the outcome would stay
    /// unknown.
    never_close: bool,
}

/// A client's ephemeral sessions.
///
/// The cluster keeps [`SESSION_WINDOW`] results per session. So the sequence numbers in use must
/// fit in a window of that size, which starts at the session's lowest unacknowledged number. If the
/// window of every session is full, a new session is opened, so a slow write delays no other.
///
/// A write with an unknown outcome is never acknowledged, so that the caller can still retry it.
/// That would block its session's window permanently, so the session is *retired*: its other writes
/// finish normally, and new writes use another session.
///
/// A session that has been idle for [`MAX_IDLE`] is retired too. Waiting for the cluster to reject
/// it is not enough: if an attempt of the rejected write was lost in a failover, nothing shows that
/// it was not applied before the session ended.
///
/// Invariants: a session assigns each sequence number once, in ascending order from 1. `available`
/// holds exactly the sessions that are not retired and whose window is not full. A retired session
/// is removed when its last write finishes.
#[derive(Debug, Default)]
pub(super) struct EphemeralSessions {
    sessions: BTreeMap<SessionKey, EphemeralSession>,
    available: BTreeSet<SessionKey>,
    next_key: SessionKey,
    /// All sessions with a lower key were retired together, because one of them had expired.
    expired_below: SessionKey,
}

impl EphemeralSessions {
    /// Assigns a sequence number to a new write. If no session has capacity, creates one whose id
    /// has the creation time `now`.
    pub(super) fn assign(&mut self, now: ClusterTime, rng: &mut StdRng) -> (Slot, WriteId) {
        while let Some(&key) = self.available.first().filter(|key| self.sessions[key].is_stale(now))
        {
            self.update(key, |session| session.is_retired = true);
        }
        let key = self.available.first().copied().unwrap_or_else(|| self.create(now, rng));
        let session = self.sessions.get_mut(&key).expect("an available session exists");
        let id = session.next_id();
        session.next = id.sequence.next();
        session.unacknowledged.insert(id.sequence);
        session.writes += 1;
        self.update(key, |_| {});
        (Slot { session: key, sequence: id.sequence, assigned_at: now }, id)
    }

    fn create(&mut self, born: ClusterTime, rng: &mut StdRng) -> SessionKey {
        let key = self.next_key;
        self.next_key.0 += 1;
        let session = EphemeralSession {
            born,
            nonce: rng.next_u64(),
            alive: born,
            next: Sequence(1),
            ..EphemeralSession::default()
        };
        self.sessions.insert(key, session);
        key
    }

    /// Returns the sequence number below which the cluster may discard the results of the session
    /// of `slot`.
    pub(super) fn acknowledged(&self, slot: Slot) -> Sequence {
        self.sessions[&slot.session].lowest_unacknowledged()
    }

    /// Frees `slot` and retires its session if the cluster might reject the session at the cluster
    /// time `now`. Returns whether it did. The cluster might reject a session that has been idle
    /// for too long, or one that no write has opened and whose creation time is far from `now`.
    /// That creation time can be wrong if it came from a node that had only just joined.
    ///
    /// Call this only if no attempt of the write can be applied.
    pub(super) fn release_if_stale(&mut self, slot: Slot, now: ClusterTime) -> bool {
        let session = &self.sessions[&slot.session];
        let is_stale =
            session.is_stale(now) || !session.is_open && MAX_ID_SKEW < distance(now, session.born);
        if is_stale {
            self.update(slot.session, |session| session.is_retired = true);
            self.release(slot);
        }
        is_stale
    }

    /// Records that the cluster has rejected a session as expired. Retires all sessions, because
    /// the others may have been idle for as long, and a write is moved to another session only
    /// once.
    pub(super) fn on_expired(&mut self, key: SessionKey) {
        if self.expired_below <= key {
            self.expired_below = self.next_key;
            self.available.clear();
            self.sessions.retain(|_, session| {
                session.is_retired = true;
                session.writes > 0
            });
        }
    }

    /// Records the end of the write in `slot`, which failed if there is an `error`.
    pub(super) fn on_finished(&mut self, slot: Slot, error: Option<&Error>) {
        self.update(slot.session, |session| match error {
            None => {
                session.is_open = true;
                session.alive = session.alive.max(slot.assigned_at);
            }
            Some(Error::SessionExpired | Error::OutcomeForgotten | Error::Unknown { .. }) => {
                session.is_retired = true;
            }
            // If no write has opened the session, retire it, because its id would be too old by the
            // time of the next write.
            Some(_) => session.is_retired |= !session.is_open && session.writes == 1,
        });
        match error {
            Some(Error::Unknown { .. }) => self.update(slot.session, |session| session.writes -= 1),
            _ => self.release(slot),
        }
    }

    /// Frees the slot of a write whose result is no longer needed.
    pub(super) fn release(&mut self, slot: Slot) {
        self.update(slot.session, |session| {
            session.unacknowledged.remove(&slot.sequence);
            session.writes -= 1;
        });
    }

    pub(super) fn on_attempt_sent(&mut self, key: SessionKey) {
        self.sessions.get_mut(&key).expect("a session outlives its writes").attempts += 1;
    }

    /// Records that an attempt is no longer in flight. Unless it `is_settled`, the cluster may
    /// still process it at any time, so the session must stay open to detect it as a duplicate.
    pub(super) fn on_attempt_ended(&mut self, key: SessionKey, is_settled: bool) {
        if let Some(session) = self.sessions.get_mut(&key) {
            session.attempts -= 1;
            session.never_close |= !is_settled;
        }
    }

    /// Removes a session that is safe to close, and returns the id for the write that closes it.
    pub(super) fn take_to_close(&mut self) -> Option<WriteId> {
        let is_safe = |session: &EphemeralSession| {
            !session.never_close && session.writes == 0 && session.attempts == 0
        };
        let key = *self.available.iter().find(|key| is_safe(&self.sessions[key]))?;
        self.available.remove(&key);
        self.sessions.remove(&key).map(|session| session.next_id())
    }

    /// Applies `change` to a session, and restores the invariants.
    fn update(&mut self, key: SessionKey, change: impl FnOnce(&mut EphemeralSession)) {
        let session = self.sessions.get_mut(&key).expect("a session outlives its writes");
        change(session);
        let is_full = SESSION_WINDOW as u64 <= session.next.0 - session.lowest_unacknowledged().0;
        if session.is_retired || is_full {
            self.available.remove(&key);
        } else {
            self.available.insert(key);
        }
        if session.is_retired && session.writes == 0 {
            self.sessions.remove(&key);
        }
    }
}

/// Returns the time between two cluster times in either order. The client's estimate can be
/// corrected backwards.
fn distance(one: ClusterTime, other: ClusterTime) -> Duration {
    one.max(other).since(one.min(other))
}

impl EphemeralSession {
    fn is_stale(&self, now: ClusterTime) -> bool {
        MAX_IDLE < distance(now, self.alive)
    }

    fn next_id(&self) -> WriteId {
        WriteId {
            client: ClientId::Ephemeral { born: self.born, nonce: self.nonce },
            sequence: self.next,
        }
    }

    fn lowest_unacknowledged(&self) -> Sequence {
        self.unacknowledged.first().copied().unwrap_or(self.next)
    }
}
