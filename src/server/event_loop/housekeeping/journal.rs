//! Decides when the journal is saved.

use std::sync::mpsc::{Receiver, TryRecvError};

use kvstore_core::time::{Duration, Instant};

use crate::replica::Replica;

/// How long a change of the journal waits to be saved. The write then comes after a failover
/// instead of during it, and a flood of changes causes few writes.
const SAVE_DELAY: Duration = Duration::from_millis(250);
/// How long an exiting process waits for its journal to be saved.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The schedule for saving the journal.
#[derive(Default)]
pub(crate) struct JournalUpkeep {
    /// The journal's version at the last check.
    version: u64,
    /// When the next write is due, or `None` if there are no unsaved changes.
    pub(crate) save_at: Option<Instant>,
    /// The last write, whose channel disconnects when it has ended.
    write: Option<Receiver<()>>,
}

impl JournalUpkeep {
    /// Schedules a write if the journal has changed, and starts a write that is due. Call it after
    /// each turn.
    pub(crate) fn step(&mut self, now: Instant, replica: &mut Replica) {
        if self.version != replica.journal().version() {
            self.version = replica.journal().version();
            self.save_at.get_or_insert(now + SAVE_DELAY);
        }
        if self.save_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        if self.write.as_ref().is_some_and(|write| write.try_recv() == Err(TryRecvError::Empty)) {
            self.save_at = Some(now + SAVE_DELAY);
        } else {
            self.write = Some(replica.journal().save());
        }
    }

    /// Saves the remaining changes before the process exits.
    pub(crate) fn finish(&mut self, replica: &mut Replica) {
        // The journal shares its worker with the spare segment, and must not wait for that.
        replica.begin_storage_stop();
        if self.save_at.is_some() {
            self.write = Some(replica.journal().save());
        }
        if let Some(write) = &self.write {
            _ = write.recv_timeout(EXIT_TIMEOUT);
        }
    }
}
