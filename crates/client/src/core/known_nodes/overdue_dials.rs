//! Keeps a dial that has timed out open beside later dials to the same node, because it may only be
//! slow. This is called an *overdue dial*.
//!
//! After a partition, only a new dial succeeds promptly. But over a long round trip, or with a slow
//! name server, every new dial would time out too. A node therefore has up to two dials, and the
//! first to succeed becomes its connection.

use kvstore_core::time::{Duration, Instant};

use super::{KnownNode, KnownNodes, LinkId, LinkState};

/// How long an overdue dial may go without progress. It is long because a DNS lookup takes 5 s for
/// each name server that is down.
const TIMEOUT: Duration = Duration::from_secs(12);

/// A dial that counts as failed, but is still open.
#[derive(Clone, Copy, Debug)]
pub(super) struct OverdueDial {
    pub(super) link: LinkId,
    since: Instant,
    progress_at: Instant,
}

impl KnownNodes {
    /// Keeps `link` open as an overdue dial, if it is still being dialled and its node has no
    /// overdue dial yet. Returns whether the link is kept. The caller must report the failure of
    /// the dial next.
    pub(in crate::core) fn keep_overdue(&mut self, link: LinkId) -> bool {
        let Some(index) = self.by_link(link) else { return false };
        let node = &mut self.nodes[index];
        let (Some(since), None) = (node.link.dialling_since(), node.overdue_dial) else {
            return false;
        };
        node.overdue_dial =
            Some(OverdueDial { link, since, progress_at: since.max(node.progress_at) });
        true
    }

    /// Makes `link`, which has received a server hello, the only dial of its node. Returns the
    /// other dial, which the caller must close.
    pub(in crate::core) fn choose_dial(&mut self, link: LinkId) -> Option<LinkId> {
        let has_link =
            |node: &&mut KnownNode| node.link.id() == Some(link) || node.is_overdue(link);
        let node = self.nodes.iter_mut().find(has_link)?;
        let overdue = node.overdue_dial.take()?;
        if overdue.link != link {
            return Some(overdue.link);
        }
        std::mem::replace(&mut node.link, LinkState::Dialling { link, since: overdue.since }).id()
    }

    /// Records that `link` has completed a step, if it is an overdue dial.
    pub(in crate::core) fn on_overdue_progress(&mut self, link: LinkId, now: Instant) {
        let mut dials = self.nodes.iter_mut().filter_map(|node| node.overdue_dial.as_mut());
        if let Some(dial) = dials.find(|dial| dial.link == link) {
            dial.progress_at = now;
        }
    }

    /// Forgets `link` and returns the index of its node, if the link is an overdue dial. Otherwise
    /// returns `None`.
    pub(in crate::core) fn forget_overdue(&mut self, link: LinkId) -> Option<usize> {
        let index = self.nodes.iter().position(|node| node.is_overdue(link))?;
        self.nodes[index].overdue_dial = None;
        Some(index)
    }

    pub(in crate::core) fn has_overdue_dial(&self) -> bool {
        self.nodes.iter().any(|node| node.overdue_dial.is_some())
    }
}

impl KnownNode {
    fn is_overdue(&self, link: LinkId) -> bool {
        self.overdue_dial.is_some_and(|dial| dial.link == link)
    }

    /// Returns when the overdue dial last made progress, if there is one.
    pub(in crate::core) fn overdue_progress_at(&self) -> Option<Instant> {
        self.overdue_dial.map(|dial| dial.progress_at)
    }

    /// Returns when the overdue dial is closed, or [`Instant::MAX`] if there is none.
    pub(super) fn overdue_dial_timeout(&self) -> Instant {
        self.overdue_progress_at().map_or(Instant::MAX, |at| at + TIMEOUT)
    }
}
