//! Why a call has no result, and whether it may have had an effect all the same.

use thiserror::Error;

use crate::types::{ClientId, NodeId, Sequence};

/// The name of one write: with it the very same write can be sent again, by anybody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Whose write it is.
    pub client: ClientId,
    /// The client's number for it.
    pub sequence: Sequence,
}

/// Why a call has no result.
///
/// All but [`Error::Unknown`] are definite: the request had no effect and never will have one. Of a write
/// that the caller named, this is said of the copies that this call sent; what became of earlier ones is
/// as open as it was.
/// Each message names the cause and what the caller can do about it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// The arguments make no request. The caller must change them; nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// A key or value is above its limit. The caller must split it.
    #[error("too large: {0}")]
    TooLarge(String),
    /// No node took a single byte of the request. Whoever runs the nodes can help.
    #[error("no node reachable ({0}): start a node, or correct the endpoints")]
    Unreachable(String),
    /// No node that was reached lets this client in, or is let in by it: a certificate is missing or not accepted, or
    /// not both ends speak TLS. The text names the cure; more tries are none.
    #[error("refused: {0}")]
    Unauthenticated(String),
    /// Nodes answered, but none knew a leader. Whoever runs the nodes can help.
    #[error(
        "no leader found: a majority of the nodes must run with their data (`kv_client status` tells who does not); if \
         their addresses have changed, start them with the new ones in --peers"
    )]
    NoLeader,
    /// The nodes that answered follow a leader that cannot be reached from here: it runs, and the address that
    /// clients are told is not right for this one. Whoever runs the nodes can help.
    #[error(
        "node {leader} leads, but cannot be reached from here at {address}, where clients are sent ({cause}): \
         name an address of it that can be reached, or start it with an --advertise that is right for its clients"
    )]
    LeaderUnreachable {
        /// The leader.
        leader: NodeId,
        /// Where clients are sent.
        address: String,
        /// What came of that.
        cause: String,
    },
    /// The nodes that answered are in no cluster. Whoever runs the nodes can help.
    #[error("no cluster yet: {0}")]
    NoCluster(String),
    /// The endpoints belong to different clusters; the text names both. All later calls of this client fail in the same
    /// way, since it cannot know which cluster is meant.
    #[error(
        "the endpoints belong to different clusters: {0}. Correct the endpoints, or stop the node that started \
         without its data or from an old copy (see `kv_client status`)"
    )]
    DifferentClusters(String),
    /// No answer came in time. The caller may ask again: that does no harm.
    #[error("no answer before the deadline: ask again, or allow more time")]
    TimedOut,
    /// A cap of the cluster was reached until the deadline.
    #[error("busy: {0}")]
    Busy(String),
    /// The nodes' disks are nearly full. Whoever runs the nodes can help, and so can deleting keys. It is
    /// not tried again: that would not make room.
    #[error("no space: {0}")]
    NoSpace(String),
    /// A node could not decode the request, or found it invalid. The text says which.
    #[error("refused as malformed: {0}")]
    Malformed(String),
    /// The number names another write already. The caller must choose a new one.
    #[error("seq reused: this client id used this number for another write: choose a new number")]
    SequenceReused,
    /// The write's client id has no session any more, or came too late to open one, and the write was not
    /// applied under it.
    #[error("session expired, and this write was not applied: repeat it under a new client id")]
    SessionExpired,
    /// The number lies below those that the session keeps, though it was never sent before.
    #[error("outcome forgotten: the number lies below those that the session keeps: choose a higher one")]
    OutcomeForgotten,
    /// Leadership was not handed over.
    #[error("leadership not handed over: {0}")]
    TransferFailed(String),
    /// The members are not changed, and the text says why. Whoever runs the nodes can help.
    #[error("{0}")]
    Members(String),
    /// The members were changing all the time. The caller may look again.
    #[error("the members are changing: look at `member list`, and repeat the command if it is still wanted")]
    MembersMoved,
    /// This client's certificate does not have the right. Whoever runs the cluster can make one that has it.
    #[error("forbidden: {0}")]
    Forbidden(String),
    /// The request may have been applied, or may yet be.
    #[error("outcome unknown: {reason}{}", ask_again(.identity.as_ref()))]
    Unknown {
        /// Of a write: the name under which it can be asked about; sending the same write again
        /// under it gives the result, or applies it if it never was. If it is too late for that, the error
        /// says so. The result under an id that the client made for itself is kept for ten minutes, unless very many
        /// others come.
        identity: Option<WriteId>,
        /// What left the outcome open.
        reason: UnknownReason,
    },
}

/// What left an outcome open.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum UnknownReason {
    /// The deadline passed after some node may have taken the request.
    #[error("no answer before the deadline, it may yet be applied")]
    Deadline,
    /// Its session ended, and with it the memory of whether it was applied.
    #[error("its session has ended and cannot tell any more, look at the data itself")]
    SessionExpired,
    /// Its session keeps no results that old.
    #[error("its session keeps no results that old, look at the data itself")]
    OutcomeForgotten,
    /// A later copy was refused for this reason; an earlier one may have been applied.
    #[error("an earlier attempt may have been applied, a later one was refused ({0})")]
    LaterRejection(String),
}

impl Error {
    /// Whether the request certainly had no effect and never will have one.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, Error::Unknown { .. })
    }

    /// The exit status of a command that ends so: 2 wrong usage, 3 outcome unknown, 4 refused and
    /// certainly not applied.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Error::Invalid(_) => 2,
            Error::Unknown { .. } => 3,
            _ => 4,
        }
    }

    /// A fixed word for programs.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Error::Invalid(_) => "invalid",
            Error::TooLarge(_) => "too_large",
            Error::Unreachable(_) => "unreachable",
            Error::Unauthenticated(_) => "barred",
            Error::NoLeader => "no_leader",
            Error::LeaderUnreachable { .. } => "leader_unreachable",
            Error::NoCluster(_) => "no_cluster",
            Error::DifferentClusters(_) => "different_clusters",
            Error::TimedOut => "timed_out",
            Error::Busy(_) => "busy",
            Error::NoSpace(_) => "no_space",
            Error::Malformed(_) => "malformed",
            Error::SequenceReused => "seq_reused",
            Error::SessionExpired => "session_expired",
            Error::OutcomeForgotten => "outcome_forgotten",
            Error::TransferFailed(_) => "transfer_failed",
            Error::Members(_) => "members",
            Error::MembersMoved => "members_moved",
            Error::Forbidden(_) => "forbidden",
            Error::Unknown { .. } => "outcome_unknown",
        }
    }
}

fn ask_again(identity: Option<&WriteId>) -> String {
    identity.map_or_else(String::new, |WriteId { client, sequence }| {
        format!("; ask again with the same write as client {client}, sequence {sequence}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_unknown_names_the_write_and_is_the_only_indefinite_one() {
        let identity = WriteId {
            client: ClientId::Named(crate::types::ClientName::new(b"billing").unwrap()),
            sequence: Sequence(7),
        };
        let unknown = Error::Unknown { identity: Some(identity), reason: UnknownReason::Deadline };
        assert!(unknown.to_string().ends_with("as client billing, sequence 7"), "{unknown}");
        assert_eq!((unknown.is_definite(), unknown.exit_status()), (false, 3));
        for (error, status) in
            [(Error::Invalid("x".into()), 2), (Error::NoLeader, 4), (Error::SequenceReused, 4)]
        {
            assert_eq!((error.is_definite(), error.exit_status()), (true, status));
        }
    }
}
