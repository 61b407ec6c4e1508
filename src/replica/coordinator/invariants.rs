//! The check of a replica's invariants, and the views of a replica that only tests need.

use kvstore_core::wire::entry::{HighWaterMark, Member};
use kvstore_protocol::client::SeenMembers;

use super::Replica;
use crate::replica::membership::seen_members;

impl Replica {
    /// Asserts the invariants of the replica and its parts. Call it after a successful turn. Its
    /// cost depends on the number of waiting requests, and not on the size of the log or the store.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        let applied = self.raft.log().applied();
        assert_eq!(self.state.index(), applied, "the state machine must follow the log");
        assert!(self.snapshot_index() <= applied, "a snapshot must cover only applied entries");

        // Use the leader that the last turn observed. The server may have passed in further events
        // since, which can have changed Raft's role.
        let is_leader = self.requests.observed_leader() == Some(self.raft.member());
        if self.clock.started().is_some() {
            assert!(is_leader, "only a leader's cluster clock may run");
            assert!(
                !self.raft.status().is_quarantined(),
                "a quarantined node's cluster clock must stop"
            );
        }

        self.requests.parking.check_invariants();
        self.requests.reads.check_invariants();
        self.requests.writes.check_invariants(is_leader);
        self.pacer.check_invariants(is_leader);
        self.relay.check_invariants();
        self.authentication.passwords.check_invariants();
        self.snapshots.sender.check_invariants();
        self.leases.check_invariants(&self.clock, self.state.leases());

        let [(_, watches, _), (_, key_bytes, _)] = self.watches.limits();
        assert_eq!(watches, self.watches.count_open(), "the watches are miscounted");
        assert!(watches > 0 || key_bytes == 0, "bytes of watched keys have leaked");
    }

    /// Returns the version of the current configuration, which a client must include in a
    /// membership change.
    pub fn seen_members(&self) -> SeenMembers {
        seen_members(&self.raft)
    }

    /// Returns this node's high-water mark: its boot number, and the last index that is both
    /// committed and on its disk.
    pub fn high_water_mark(&self) -> HighWaterMark {
        self.membership.announcements.high_water_mark(&self.raft)
    }

    /// Returns the high-water mark of `member`: the highest boot number and log index that this
    /// node knows it to have reached.
    pub fn seen(&self, member: Member) -> HighWaterMark {
        self.membership.members.seen(member)
    }
}
