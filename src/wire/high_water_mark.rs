//! How far nodes were seen to come, by which a directory that was put back from an old copy is known.

use super::layout::{formats, layout};
use crate::types::{BootNumber, LogIndex};

/// How far a node was seen to come. None of it ever falls, whatever crashes and elections do: an
/// entry that is durable on a node and committed stays there for good. A node that comes back
/// with less has lost promises on which others rely.
///
/// Invariant: `before` <= `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HighWaterMark {
    /// The highest boot of its directory.
    pub boot: BootNumber,
    /// Up to here the boots **before** `boot` had the log on disk, as far as it was committed.
    pub before: LogIndex,
    /// Up to here any boot had it, `boot` included.
    pub index: LogIndex,
}

/// What shows that a directory was put back from an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackEvidence {
    /// A later boot was seen.
    Boot(BootNumber),
    /// An earlier boot had the log up to this index.
    Index(LogIndex),
}

impl HighWaterMark {
    /// Takes over what `other` has seen, of the same node. Whether any of it is news.
    pub fn raise_to(&mut self, other: HighWaterMark) -> bool {
        let old = *self;
        self.boot = old.boot.max(other.boot);
        self.before = [old, other].map(|seen| seen.floor(self.boot)).into_iter().max().unwrap_or_default();
        self.index = old.index.max(other.index);
        *self != old
    }

    /// Whether a node has forgotten something, if it introduces itself with this boot and with this
    /// last index of its log on disk. What that very boot has reached is not held against it: its log
    /// has grown since it said so.
    #[must_use]
    pub fn forgotten_by(&self, boot: BootNumber, last_index: LogIndex) -> Option<RollbackEvidence> {
        let floor = self.floor(boot);
        match boot < self.boot {
            true => Some(RollbackEvidence::Boot(self.boot)),
            false => (last_index < floor).then_some(RollbackEvidence::Index(floor)),
        }
    }

    /// What the boots before `boot` had reached. `boot` is not below `self.boot`.
    fn floor(&self, boot: BootNumber) -> LogIndex {
        if self.boot < boot { self.index } else { self.before }
    }

    fn is_sound(&self) -> bool {
        self.before <= self.index
    }
}

layout! {
    struct HighWaterMark { boot, before, index } if HighWaterMark::is_sound, "index that was reached"
}
formats! { part HighWaterMark }
