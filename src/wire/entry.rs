//! What is both sent and stored: log entries, hard state, configurations.
//!
//! ```text
//! entry:  index u64 | term u64 | stamp u64 | type u8 | payload
//!   type 0  no-op          leader u64
//!   type 1  configuration  cluster u128 | level u32 | list of rows, ids ascending
//!   type 2  command        the rest of the entry, opaque here (see client::Command)
//! row: id u64 | option incarnation u64 | address string | role u8 | goal u8 | level u32
//!   role 1 joining, 2 reader, 3 voter; goal 0 none, 1 leave, 2 replaced by (id u64 follows)
//! admission: cluster u128 | index u64 | option removed u64
//! id of a snapshot: index u64 | term u64 | bytes u64 | checksum u32
//! reached: boot u64 | index before it u64 | index u64
//! ```

use std::fmt;

use bytes::Bytes;

use super::cluster_version::{ClusterVersionError, VersionRange};
use super::codec::{DecodeError, Reader, Writer};
pub use super::high_water_mark::{HighWaterMark, RollbackEvidence};
use super::layout::{Field, formats, layout, put, take};
use super::{MAX_CLIENT_FRAME_BYTES, MAX_MEMBERS};
use crate::types::{ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Term};

/// The largest encoded entry, in bytes.
pub const MAX_ENTRY_BYTES: usize = MAX_CLIENT_FRAME_BYTES as usize;

/// Bytes of an entry before its payload.
pub const ENTRY_HEADER_BYTES: usize = 25;

/// "Persistent state on all servers" (the paper's Figure 2), but for the log itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// Latest term this server has seen (`currentTerm`).
    pub term: Term,
    /// Candidate that received this server's vote in the current term (`votedFor`), with its directory: a
    /// vote for one that was lost is none for its successor.
    pub voted_for: Option<Member>,
}

layout! { struct HardState { term, voted_for } }
formats! { part HardState }

/// A node with its data directory. An id alone does not name a member: its directory may be lost, and another
/// one come under the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// The member's id.
    pub id: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
}

layout! { struct Member { id, incarnation } }

/// People know a member by its id.
impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

/// What a member does in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// It catches up, and gets a vote then.
    Joining,
    /// It has the data and serves reads, and never counts.
    Reader,
    /// It votes, and what it has on disk counts.
    Voter,
}

layout! {
    enum MemberRole "role of a member" {
        1 => Joining,
        2 => Reader,
        3 => Voter,
    }
}

/// What shall become of a member. The leader takes the steps that lead there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// It leaves the cluster.
    Leave,
    /// This node takes its place. The own id: a new directory comes under it.
    ReplacedBy(NodeId),
}

impl Field<Option<Goal>> for Goal {
    fn put(goal: &Option<Goal>, out: &mut Writer) {
        match goal {
            None => out.u8(0),
            Some(Goal::Leave) => out.u8(1),
            Some(Goal::ReplacedBy(id)) => {
                out.u8(2);
                put(id, out);
            }
        }
    }

    fn take(bytes: &mut Reader, _: &'static str) -> Result<Option<Goal>, DecodeError> {
        Ok(match bytes.u8()? {
            0 => None,
            1 => Some(Goal::Leave),
            2 => Some(Goal::ReplacedBy(take(bytes, "id")?)),
            tag => return Err(DecodeError::UnknownTag { what: "goal of a member", tag }),
        })
    }
}

/// One node in a [`Configuration`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The node's id.
    pub id: NodeId,
    /// The incarnation of its directory. `None`: it is invited, and the first directory of this id is taken.
    pub directory: Option<Incarnation>,
    /// The `HOST:PORT` at which others reach it, as it was written; empty until it has come.
    pub address: String,
    /// What it does.
    pub role: MemberRole,
    /// What shall become of it.
    pub goal: Option<Goal>,
    /// The highest level of the cluster that its program supports; 0 until it has come.
    pub cluster_version: u32,
}

impl MemberRecord {
    /// The node with its directory; `None` until it has come.
    #[must_use]
    pub fn member(&self) -> Option<Member> {
        Some(Member { id: self.id, incarnation: self.directory? })
    }

    /// Whether the first directory that comes under this id is let in.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.directory.is_none() || self.goal == Some(Goal::ReplacedBy(self.id))
    }
}

layout! { struct MemberRecord { id, directory, address, role, goal: Goal, cluster_version } }

/// Who belongs to the cluster. Entry 1 of every log is one.
///
/// Invariants: 1 to [`MAX_MEMBERS`] rows, ids ascending and distinct; at least one voter, and each voter
/// has a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The cluster that these members form.
    pub cluster: ClusterId,
    /// What the programs of all members understand (see [`super::cluster_version`]).
    pub cluster_version: u32,
    records: Vec<MemberRecord>,
}

impl Configuration {
    /// Takes the rows in any order; `None` if an invariant would not hold.
    #[must_use]
    pub fn new(cluster: ClusterId, cluster_version: u32, mut records: Vec<MemberRecord>) -> Option<Self> {
        records.sort_unstable_by_key(|record| record.id);
        let is_distinct = records.windows(2).all(|pair| pair[0].id < pair[1].id);
        let is_voter = |record: &&MemberRecord| record.role == MemberRole::Voter;
        let has_voters = records.iter().any(|record| is_voter(&record));
        let have_come = records.iter().filter(is_voter).all(|record| record.directory.is_some());
        (is_distinct && has_voters && have_come && records.len() <= MAX_MEMBERS).then_some(Self {
            cluster,
            cluster_version,
            records,
        })
    }

    /// The first configuration of a cluster: all are voters, each at its address. `None` as for
    /// [`Configuration::new`].
    #[must_use]
    pub fn bootstrap(
        cluster: ClusterId,
        cluster_version: u32,
        voters: impl IntoIterator<Item = (Member, String)>,
    ) -> Option<Self> {
        let record = |(Member { id, incarnation }, address)| MemberRecord {
            id,
            directory: Some(incarnation),
            address,
            role: MemberRole::Voter,
            goal: None,
            cluster_version,
        };
        Self::new(cluster, cluster_version, voters.into_iter().map(record).collect())
    }

    /// All rows, ids ascending.
    #[must_use]
    pub fn records(&self) -> &[MemberRecord] {
        &self.records
    }

    /// The row of this id.
    #[must_use]
    pub fn record(&self, id: NodeId) -> Option<&MemberRecord> {
        self.records.iter().find(|record| record.id == id)
    }

    /// The members that have come, ids ascending.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.records.iter().filter_map(MemberRecord::member)
    }

    /// The member with this id, if it has come.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.record(id).and_then(MemberRecord::member)
    }

    /// Those that vote, ids ascending.
    pub fn voters(&self) -> impl Iterator<Item = Member> {
        self.records.iter().filter(|record| record.role == MemberRole::Voter).filter_map(MemberRecord::member)
    }
}

formats! { part Configuration }

impl Field for Configuration {
    fn put(Self { cluster, cluster_version, records }: &Self, out: &mut Writer) {
        put(cluster, out);
        put(cluster_version, out);
        put(records, out);
    }

    /// Behind a configuration of a higher level than this program supports may stand anything, and so nothing of it is
    /// read.
    fn take(bytes: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let (cluster, cluster_version) = (take(bytes, "cluster")?, bytes.u32()?);
        if cluster_version > VersionRange::SUPPORTED.highest {
            return Err(ClusterVersionError { cluster_version, versions: VersionRange::SUPPORTED }.into());
        }
        let records: Vec<MemberRecord> = take(bytes, "members")?;
        let is_ascending = records.windows(2).all(|pair| pair[0].id < pair[1].id);
        let configuration = is_ascending.then(|| Self::new(cluster, cluster_version, records)).flatten();
        configuration.ok_or(DecodeError::Invalid("configuration"))
    }
}

/// How a directory came to belong to a cluster. It never belongs to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinRecord {
    /// The cluster.
    pub cluster: ClusterId,
    /// At this index the directory was a member. Older configurations that lack it say nothing of it.
    pub index: LogIndex,
    /// Index of the configuration by which the cluster removed it, for good.
    pub removed: Option<LogIndex>,
}

layout! { struct JoinRecord { cluster, index, removed } }

/// What a snapshot stands for: the log up to one committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Index of the last entry that it replaces.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Stamp of that entry.
    pub timestamp: ClusterTime,
    /// The members as of that entry.
    pub configuration: Configuration,
}

/// Names the very bytes of one snapshot. Two nodes may have snapshots of one index; only with the
/// same id are their files the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// Index of the last entry that it replaces.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Size of its file.
    pub bytes: u64,
    /// Checksum of its file, without the checksum itself.
    pub checksum: u32,
}

impl SnapshotId {
    /// Whether a chunk of so many bytes from `offset` on lies inside the file.
    #[must_use]
    pub fn has_chunk(&self, offset: u64, chunk_bytes: usize) -> bool {
        offset.checked_add(chunk_bytes as u64).is_some_and(|end| end <= self.bytes)
    }
}

layout! { struct SnapshotId { index, term, bytes, checksum } }
formats! { part SnapshotId }

/// What an entry holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Nothing: a new leader's first entry, by which it commits those of earlier terms. It names
    /// the leader, so that the log itself tells who led each term.
    NoOp {
        /// Who leads the entry's term.
        leader: NodeId,
    },
    /// The members from this entry on.
    Configuration(Configuration),
    /// A command for the state machine, opaque to Raft: see [`super::client::Command`].
    Command(Bytes),
}

/// One entry of the Raft log.
///
/// Invariant: `encoded` is the encoding of the other fields, made once, when the entry was
/// proposed or received; it serves the log on disk and every peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position.
    pub index: LogIndex,
    /// The term in which a leader proposed it.
    pub term: Term,
    /// The leader's cluster time when it did; never less than the stamp of the entry before.
    pub timestamp: ClusterTime,
    /// What it holds.
    pub payload: Payload,
    encoded: Bytes,
}

impl Entry {
    /// Makes and encodes an entry.
    #[must_use]
    pub fn new(index: LogIndex, term: Term, timestamp: ClusterTime, payload: Payload) -> Self {
        let payload_bytes = if let Payload::Command(command) = &payload { command.len() } else { 64 };
        let mut out = Writer::with_capacity(ENTRY_HEADER_BYTES + payload_bytes);
        out.u64(index.0);
        out.u64(term.0);
        out.u64(timestamp.0);
        match &payload {
            Payload::NoOp { leader } => {
                out.u8(0);
                out.u64(leader.0);
            }
            Payload::Configuration(configuration) => {
                out.u8(1);
                configuration.encode(&mut out);
            }
            Payload::Command(command) => {
                out.u8(2);
                out.put(command);
            }
        }
        let encoded = out.into_bytes();
        // The command is kept as a slice of the one encoding, not a second time.
        let payload = match payload {
            Payload::Command(_) => Payload::Command(encoded.slice(ENTRY_HEADER_BYTES..)),
            other => other,
        };
        Self { index, term, timestamp, payload, encoded }
    }

    /// The encoding.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Takes an entry from exactly `encoded`.
    pub fn decode(encoded: Bytes) -> Result<Self, DecodeError> {
        let mut bytes = Reader::new(encoded.clone());
        let (index, term) = (LogIndex(bytes.u64()?), Term(bytes.u64()?));
        let timestamp = ClusterTime(bytes.u64()?);
        let payload = match bytes.u8()? {
            0 => Payload::NoOp { leader: NodeId(bytes.u64()?) },
            1 => Payload::Configuration(Configuration::decode(&mut bytes)?),
            2 => Payload::Command(bytes.rest()),
            tag => return Err(DecodeError::UnknownTag { what: "entry type", tag }),
        };
        bytes.finish()?;
        Ok(Self { index, term, timestamp, payload, encoded })
    }
}

/// Entries as messages and the log have them.
pub(crate) struct Entries;

impl Field<Vec<Entry>> for Entries {
    fn put(entries: &Vec<Entry>, out: &mut Writer) {
        out.reserve(entries.iter().map(|entry| 4 + entry.encoded().len()).sum());
        out.list(entries.iter(), |out, entry| out.byte_string(entry.encoded()));
    }

    fn take(bytes: &mut Reader, _: &'static str) -> Result<Vec<Entry>, DecodeError> {
        bytes.list(|bytes| Entry::decode(bytes.byte_string("entry", MAX_ENTRY_BYTES)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64) -> (Member, String) {
        (Member { id: NodeId(id), incarnation: Incarnation(id * 10) }, format!("db{id}:9001"))
    }

    #[test]
    fn entry_of_each_type_decodes_to_itself() {
        let invited = MemberRecord {
            id: NodeId(3),
            directory: None,
            address: String::new(),
            role: MemberRole::Joining,
            goal: Some(Goal::ReplacedBy(NodeId(1))),
            cluster_version: 2,
        };
        let bootstrap = Configuration::bootstrap(ClusterId(9), 1, [2, 1].map(voter)).unwrap();
        let records = bootstrap.records().iter().cloned().chain([invited]).collect();
        let configuration = Configuration::new(ClusterId(9), 1, records).unwrap();
        let command = Payload::Command(Bytes::from_static(b"command"));
        for payload in [Payload::NoOp { leader: NodeId(1) }, Payload::Configuration(configuration), command] {
            let entry = Entry::new(LogIndex(3), Term(2), ClusterTime(1), payload);
            assert_eq!(Entry::decode(entry.encoded().clone()), Ok(entry));
        }
    }

    #[test]
    fn configuration_with_a_repeated_id_or_without_voters_does_not_exist() {
        assert!(Configuration::bootstrap(ClusterId(9), 1, [1, 1].map(voter)).is_none());
        assert!(Configuration::bootstrap(ClusterId(9), 1, []).is_none());
        let bootstrap = Configuration::bootstrap(ClusterId(9), 1, [1, 2].map(voter)).unwrap();
        let with = |change: fn(&mut MemberRecord)| {
            let mut records = bootstrap.records().to_vec();
            records.iter_mut().for_each(change);
            Configuration::new(ClusterId(9), 1, records)
        };
        assert!(with(|record| record.role = MemberRole::Reader).is_none(), "nobody votes");
        assert!(with(|record| record.directory = None).is_none(), "a voter that never came");
    }

    #[test]
    fn hard_state_with_any_vote_decodes_to_itself() {
        for voted_for in [None, Some(Member::default()), Some(voter(u64::MAX / 10).0)] {
            let state = HardState { term: Term(7), voted_for };
            let mut out = Writer::new();
            state.encode(&mut out);
            let mut bytes = Reader::new(out.into_bytes());
            assert_eq!(HardState::decode(&mut bytes), Ok(state));
            assert_eq!(bytes.finish(), Ok(()));
        }
    }
}
