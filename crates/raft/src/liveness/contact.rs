//! When a node has last heard from a leader.

use crate::core::Core;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Term;

/// The times of a leader's last signs of life, from the strongest to the weakest.
#[derive(Debug)]
pub(super) struct Contact {
    /// When this node last accepted a message from a leader or, if it never has, when it started
    /// waiting for one.
    pub(super) message_at: Instant,
    /// The term of that message, or `None` if `message_at` is the start of a wait.
    pub(super) message_term: Option<Term>,
    /// When [unread bytes](Self::on_unread) last took the place of a heartbeat.
    unread_at: Instant,
    /// When this node last had a [`Sign`](super::Sign) of any kind.
    pub(super) sign_at: Instant,
    /// Whether bytes from the leader are waiting to be read, and whether they count as contact.
    backlog: Backlog,
    /// How long this process has been stalled since `message_at`.
    pub(super) stalled: Duration,
}

/// The state of the bytes that have arrived from the leader, but have not been read as messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Backlog {
    Empty,
    /// Bytes are waiting. They count as contact, because a heartbeat may be queued behind them.
    Unread,
    /// Waiting bytes do not count as contact, because the last ones contained no heartbeat although
    /// one was overdue. This lasts until the next connection, or the next message that only a
    /// leader sends.
    ///
    /// A leader that can send but not receive steps down, and goes on sending pre-votes and status
    /// messages. Whenever those arrive in pieces, they would otherwise count as contact, and its
    /// followers would keep rejecting candidates.
    Ignored,
}

impl Contact {
    pub(super) fn new(message_at: Instant, message_term: Option<Term>) -> Self {
        let (backlog, stalled) = (Backlog::Empty, Duration::ZERO);
        Self {
            message_at,
            message_term,
            unread_at: message_at,
            sign_at: message_at,
            backlog,
            stalled,
        }
    }

    /// Returns when this node last had a message from the leader, or saw that one was arriving.
    pub(super) fn latest(&self) -> Instant {
        self.message_at.max(self.unread_at)
    }

    /// Returns whether the last contact was within the minimum election timeout, not counting stalls
    /// of this process.
    pub(super) fn is_recent(&self, core: &Core, now: Instant) -> bool {
        now.since(self.latest()) < core.election_min() + self.stalled
    }

    /// Notes that bytes are waiting to be read. Returns `None` if they do not count as contact.
    ///
    /// The leader's heartbeats may be stuck behind a large entry. So once in each heartbeat interval,
    /// the bytes take the place of a heartbeat, and this returns `Some(true)`.
    pub(super) fn on_unread(&mut self, core: &Core, now: Instant) -> Option<bool> {
        if self.backlog == Backlog::Ignored {
            return None;
        }
        self.backlog = Backlog::Unread;
        let is_heartbeat_due = now.since(self.latest()) >= core.config.heartbeat;
        if is_heartbeat_due {
            self.unread_at = now;
        }
        Some(is_heartbeat_due)
    }

    /// Notes that everything that has arrived from the leader has been read. If that was a backlog,
    /// and this node has still had no heartbeat or entries for the minimum election timeout,
    /// further unread bytes no longer count as contact with the leader.
    pub(super) fn on_drained(&mut self, core: &Core, now: Instant) {
        if self.backlog == Backlog::Unread {
            let is_overdue = now.since(self.message_at) >= core.election_min() + self.stalled;
            self.backlog = if is_overdue { Backlog::Ignored } else { Backlog::Empty };
        }
    }

    /// Lets the next unread bytes count as contact again.
    pub(super) fn clear_backlog(&mut self) {
        self.backlog = Backlog::Empty;
    }
}
