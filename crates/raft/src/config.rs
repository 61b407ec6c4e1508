//! Raft settings: the node's identity, timeouts and flow-control limits.

use kvstore_core::time::Duration;
use kvstore_wire::MAX_APPEND_BYTES;
use kvstore_wire::entry::Member;
use kvstore_wire::raft::DEFAULT_ELECTION_TIMEOUTS;

/// The Raft settings of one node. Timeouts and limits may differ between nodes, because safety does
/// not depend on them.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The identity of this node.
    pub member: Member,
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout. A follower also rejects candidates for this long after it
    /// hears from its leader. Recurring stalls extend both election timeouts.
    pub election_min: Duration,
    /// The maximum election timeout. A leader steps down if it has not heard from a quorum for this
    /// long.
    pub election_max: Duration,
    /// Whether a node that was the leader before it restarted shortens its first election timeout
    /// once it has links to all members. A cluster that restarts as a whole then serves sooner.
    pub resumes_leadership: bool,
    /// Whether a follower probes a quiet leader while a caller waits, and gives up on it before the
    /// election timeout if it does not respond.
    pub detects_on_demand: bool,
    /// The maximum total size, in bytes, of the entries in one AppendEntries. A larger entry is
    /// sent by itself.
    pub max_append_bytes: usize,
    /// The maximum number of AppendEntries messages in flight to one follower.
    pub window_messages: usize,
    /// The maximum number of entry bytes in flight to one follower, unless a single entry is
    /// larger. The leader uses a smaller window for a follower whose heartbeat responses are late.
    pub window_bytes: usize,
    /// The leader rejects proposals while its uncommitted or its unsynced entries take up at least
    /// this many bytes.
    pub max_uncommitted_bytes: usize,
    /// The memory, in bytes, up to which applied entries stay cached for followers that lag
    /// slightly. Unapplied entries may use `max_uncommitted_bytes` more. Older entries are read
    /// back from disk.
    pub cached_bytes: usize,
    /// The seed for randomized election timeouts.
    pub seed: u64,
}

impl Config {
    /// Returns settings for a local network: heartbeats every 30 ms, and an election timeout of 150
    /// to 250 ms.
    pub fn new(member: Member, seed: u64) -> Self {
        let [election_min, election_max] = DEFAULT_ELECTION_TIMEOUTS;
        Self {
            member,
            heartbeat: Duration::from_millis(30),
            election_min,
            election_max,
            resumes_leadership: false,
            detects_on_demand: false,
            max_append_bytes: MAX_APPEND_BYTES,
            window_messages: 64,
            window_bytes: 8 << 20,
            max_uncommitted_bytes: 16 << 20,
            cached_bytes: 4 << 20,
            seed,
        }
    }

    /// Returns the delay between the pre-votes of successive followers after they detect that the
    /// leader has died.
    ///
    /// The first follower must vote for itself before the second follower's pre-vote reaches it.
    /// Otherwise both win their pre-votes and split the vote. The first follower votes one round
    /// trip after it starts. The second follower's pre-vote travels for half a round trip. The
    /// delay must therefore exceed half a round trip. Two thirds of a heartbeat interval is enough,
    /// because a suitable interval is at least one round trip.
    pub(super) fn stagger(&self) -> Duration {
        self.heartbeat * 2 / 3
    }

    /// Returns how long the leader delays announcing a new commit index, in case an AppendEntries
    /// can carry it. After this delay, the leader sends the index in a separate message. Stale
    /// reads on followers can lag by this long; linearizable reads and watches are not delayed.
    pub(super) fn commit_delay(&self) -> Duration {
        self.heartbeat / 3
    }

    /// Returns how long a follower may leave entries or snapshot chunks unacknowledged before the
    /// leader stops retaining log entries for it. The default is 10 seconds, enough for most links
    /// and disks to recover.
    pub(super) fn stall(&self) -> Duration {
        self.election_max * 40
    }

    /// The maximum time that a follower delays its response to a pre-vote while it reconnects to
    /// the leader to look for evidence that the leader is dead.
    pub(super) const HOLD: Duration = Duration::from_millis(10);

    /// The longest disk sync with which a cluster is designed to keep serving.
    pub const SLOWEST_SYNC: Duration = Duration::from_secs(5);

    /// The longest commit on disks whose syncs take `SLOWEST_SYNC`. A write waits for the sync in
    /// flight, and then needs two more if it starts a new log segment.
    pub const SLOWEST_COMMIT: Duration = Self::SLOWEST_SYNC.saturating_mul(3);

    /// For this long after a follower requests a read index, the leader sends it each new commit
    /// index without the `commit_delay`. A follower with watches requests a read index several
    /// times within this period.
    pub(super) const READER_TIMEOUT: Duration = Duration::from_secs(1);
}
