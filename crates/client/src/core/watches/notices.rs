//! The progress notices of one connection. They are stored once, so that a notice does not have to
//! update every watch on the connection.

use kvstore_core::types::Revision;

/// The most notices that are kept. Ignoring one is safe, because it only delays progress.
const MAX_KEPT: usize = 64;

/// The progress notices of one connection. A notice applies to the streams that were created before
/// it, and its revision may be lower than that of an earlier notice. So a stream remembers
/// [`count`](Self::count) at its creation, and looks up the highest revision among the notices
/// since then.
///
/// Invariant: in `kept`, the numbers ascend and the revisions descend.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// How many notices have arrived.
    pub(super) count: u64,
    /// The number and the revision of each notice whose revision is higher than those of all later
    /// notices.
    kept: Vec<(u64, Revision)>,
}

impl Notices {
    pub(super) fn push(&mut self, complete: Revision) {
        while self.kept.pop_if(|(_, earlier)| *earlier <= complete).is_some() {}
        if self.kept.len() < MAX_KEPT {
            self.kept.push((self.count, complete));
        }
        self.count += 1;
    }

    /// Returns the highest revision among the notices after the first `count`.
    pub(super) fn highest_after(&self, count: u64) -> Option<Revision> {
        self.kept.iter().find(|(number, _)| count <= *number).map(|(_, complete)| *complete)
    }
}
