//! A set whose members are served in rotation.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

/// A set that yields its members in cyclic order. Unlike a queue, it holds each member at most once
/// and can remove any of them cheaply.
#[derive(Default)]
pub(super) struct RoundRobin<T> {
    members: BTreeSet<T>,
    last: Option<T>,
}

impl<T: Copy + Ord> RoundRobin<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn contains(&self, member: T) -> bool {
        self.members.contains(&member)
    }

    pub(super) fn insert(&mut self, member: T) {
        self.members.insert(member);
    }

    pub(super) fn remove(&mut self, member: T) {
        self.members.remove(&member);
    }

    /// Removes and returns the member that follows the one returned last.
    pub(super) fn pop(&mut self) -> Option<T> {
        let following =
            self.members.range((self.last.map_or(Unbounded, Excluded), Unbounded)).next();
        let next = *following.or(self.members.first())?;
        self.members.remove(&next);
        self.last = Some(next);
        Some(next)
    }
}
