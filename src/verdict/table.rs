//! The table of a node's states.
//!
//! Several states can hold at the same time. The node then lacks every permission that one of them
//! withholds. Each report names the first of them that has something to say in its column, so the
//! rows are in the order in which an operator should deal with them.
//!
//! A permission is necessary, but not enough: a write or a linearizable read also needs a leader
//! with a majority.

use Permission::{Campaign, Local, Read, Relay, Reveal, Salvage, Stale, Vote, Write};
use kvstore_protocol::client::WarningKind;

use super::Condition;

/// Something that a state can keep a node from doing. No state withholds its status or its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Takes part in Raft: votes, stores entries and leads.
    Vote,
    /// Starts an election.
    Campaign,
    /// Passes a client's request to the leader.
    Relay,
    /// Serves any request for data itself. This is all that a put, a lease or a login needs.
    Write,
    /// Serves a write whose result reveals data, such as a transaction, an addition or a delete.
    Reveal,
    /// Serves a linearizable read, a watch or an export.
    Read,
    /// Serves a stale read or an export, which need a local log.
    Local,
    /// Serves a stale read without the leader. Otherwise that read is linearizable.
    Stale,
    /// Exports its memory after it has lost its directory.
    Salvage,
}

/// How a node ends because of its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It ends without a failure.
    Removed,
    /// It fails, because its release or its directory does not fit the cluster.
    Unfit,
    /// It fails, because its settings would lock clients out.
    AuthenticationOff,
    /// It fails, unless its program lets it rejoin.
    Displaced,
}

/// What happens to a request that needs a withheld permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// Its client is sent to another node.
    Redirect,
    /// Its client learns that this node has no cluster, and tries another node.
    NoCluster,
    /// It waits until the state has passed.
    Wait,
}

/// What the texts of the states mention.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The name of this node.
    pub node: String,
    /// The path of its data directory.
    pub directory: String,
    /// The name of the node that has provided the evidence.
    pub witness: String,
    /// The addresses of the members that this node does not hear.
    pub missing: Vec<String>,
    /// The program's commands that replace this member, as a sentence to append.
    pub replacement: String,
    /// The description of a conflict with another node.
    pub conflict: String,
    /// The nodes that run on old copies, as words.
    pub copies: String,
    /// The nodes whose logs may be newer than any that this node knows of, as words.
    pub unheard: String,
    /// The node with the newest log, if this node knows the logs of all members.
    pub newest: Option<String>,
    /// Why the node does not fit its cluster.
    pub misfit: String,
    /// The index of the entry that has removed the node.
    pub removed_at: u64,
}

/// What follows from a state.
pub(super) struct Row {
    pub(super) withholds: &'static [Permission],
    pub(super) denial: Denial,
    /// The reason with which `/readyz` fails. Without one, the later rows decide.
    pub(super) not_ready: Option<&'static str>,
    /// Whether `/livez` fails too.
    pub(super) needs_restart: bool,
    /// How the node exits, unless an earlier state holds.
    pub(super) exit: Option<Exit>,
    /// The kind with which `text` appears in the status, the metrics and the log.
    pub(super) warning: Option<WarningKind>,
    /// The condition, without its contents.
    pub(super) condition: &'static Condition,
    /// Returns the cause, and then the remedy. An embedding program gets it with the condition.
    pub(super) text: fn(&Facts) -> String,
}

/// Defines [`State`] and [`TABLE`]. The columns that a row leaves out are those of [`EMPTY`].
macro_rules! table {
    ($($(#[$doc:meta])* $state:ident { $($column:ident: $value:expr),* $(,)? })*) => {
        /// A state of a node.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum State { $($(#[$doc])* $state),* }

        pub(super) static TABLE: &[(State, Row)] =
            &[$((State::$state, Row { $($column: $value,)* ..EMPTY })),*];
    };
}

const EMPTY: Row = Row {
    withholds: &[],
    denial: Denial::Redirect,
    not_ready: None,
    needs_restart: false,
    exit: None,
    warning: None,
    condition: &Condition::Starting,
    text: |_| "the node is starting, or waits for an election".to_owned(),
};

table! {
    /// The node's removal from the cluster is stored in its directory.
    Removed {
        not_ready: Some("leaving"),
        exit: Some(Exit::Removed),
        condition: &Condition::Stopped,
        text: |Facts { removed_at, directory, .. }| format!(
            "this node was removed from the cluster at log index {removed_at}; its data remains in \
             {directory}"
        ),
    }
    /// The node does not support the cluster version, or runs on a clone of another node's directory.
    Unfit {
        not_ready: Some("leaving"),
        exit: Some(Exit::Unfit),
        condition: &Condition::Stopped,
        text: |facts| facts.misfit.clone(),
    }
    /// The node has a root password, but setting it would lock out the clients that run without one.
    AuthenticationOff {
        not_ready: Some("leaving"),
        exit: Some(Exit::AuthenticationOff),
        condition: &Condition::Stopped,
        text: |_| "this node has a root password, but authentication is off in a cluster that has had \
                   users. To set that password and turn authentication on, start once with \
                   --reset-root-password. To serve without authentication, remove the root password"
            .to_owned(),
    }
    /// The data directory was deleted, moved or replaced. The node's memory may be the only copy of
    /// the data, so it keeps running, serves stale reads and a local export, and knows no leader.
    DirectoryLost {
        withholds: &[Vote, Campaign],
        not_ready: Some("data directory lost"),
        warning: Some(WarningKind::LostDirectory),
        condition: &Condition::DirectoryLost,
        text: |Facts { node, directory, .. }| format!(
            "node {node} does not serve, because its files in {directory} were deleted, moved or \
             replaced. Move them back, or save its data before you stop it: see \
             docs/troubleshooting.md#kvstoredatadirectorylost"
        ),
    }
    /// Members of another history keep a leader, while this node has none.
    Displaced {
        exit: Some(Exit::Displaced),
        condition: &Condition::Conflict(String::new()),
        text: |Facts { witness, directory, .. }| format!(
            "this node has committed writes that the cluster of node {witness} lacks, because a \
             member was started on an old copy of its directory. {directory} may have the only copy \
             of those writes, so keep it, and see docs/troubleshooting.md#after-a-rollback"
        ),
    }
    /// A write to the log has taken more than 20 seconds, or the event loop has.
    Hung {
        not_ready: Some("disk hangs"),
        needs_restart: true,
        condition: &Condition::Stuck,
        text: |_| "the node's disk or event loop hangs: restart its process".to_owned(),
    }
    /// The node is [quarantined](Self::Quarantined) because its memory is damaged, and has no intact
    /// leader to repair it. Wrong *files* do not count, because a restart would make the node forget
    /// that they are wrong.
    DamagedMemory {
        not_ready: Some("quarantined"),
        needs_restart: true,
        condition: &Condition::Stuck,
        text: |_| "the node's memory is damaged, and no leader can repair it: restart it".to_owned(),
    }
    /// The node is shutting down. It still finishes its requests.
    Leaving {
        not_ready: Some("leaving"),
        condition: &Condition::Stopped,
        text: |_| "the node is stopping, or has stopped".to_owned(),
    }
    /// No member has a leader, some run on old copies, and too few other voters run to elect one. A
    /// replacement needs a leader, and continuing without an operator would repeat fencing tokens. A
    /// copy is also an [`OldCopy`](Self::OldCopy), and any other node has [`NoLeader`](Self::NoLeader).
    Stranded {
        not_ready: Some("too many old copies"),
        warning: Some(WarningKind::Conflict),
        condition: &Condition::Conflict(String::new()),
        text: |Facts { copies, unheard, newest, .. }| {
            let remedy = match newest {
                _ if !unheard.is_empty() => format!("start {unheard}, which may have newer data"),
                Some(node) => format!("stop all nodes, and restore the directory of {node}"),
                None => "stop all nodes, and restore the newest directory".to_owned(),
            };
            format!(
                "no leader can be elected, because there is an old copy of the data directory on \
                 {copies}. Put the latest directories back, or {remedy}. Keep all directories, \
                 because each may have writes that the others lack. See \
                 docs/troubleshooting.md#after-a-rollback"
            )
        },
    }
    /// The node's log lists it as the only voter, but members that have joined later dial it. It
    /// cannot verify them, so it does not exit, and the state ends 3 seconds after their last dial.
    Superseded {
        withholds: &[Vote, Campaign, Relay, Write, Reveal, Read, Local],
        not_ready: Some("data directory outdated"),
        warning: Some(WarningKind::Conflict),
        condition: &Condition::NeedsReplacement,
        text: |Facts { node, witness, replacement, .. }| format!(
            "node {node} serves nothing, because its data directory is an old copy: node {witness} \
             has a later list of members. Keep this directory, because it has the only copy of any \
             writes that it has served alone. Put the current directory back, or move this one \
             aside and replace the member{replacement}"
        ),
    }
    /// A verified member has seen this node with more data, and has said so before this node found a
    /// leader. The node accepts no links, until it is restarted or learns that the history has split.
    /// An only voter exits instead.
    OldCopy {
        withholds: &[Vote, Campaign, Relay, Write, Reveal, Read, Local],
        not_ready: Some("data directory outdated"),
        warning: Some(WarningKind::Conflict),
        condition: &Condition::NeedsReplacement,
        text: |Facts { node, replacement, .. }| format!(
            "node {node} serves nothing, because its data directory is an old copy: a member has \
             seen it with more data. Put the latest directory back or, once the other members have \
             a leader, move this one aside and replace the member{replacement}"
        ),
    }
    /// The node has no leader, and a node that it cannot verify says that the cluster knows this
    /// member by another directory. Usually this node's directory is empty.
    WrongDirectory {
        condition: &Condition::NeedsReplacement,
        text: |_| "the node lacks the data by which the cluster knows it: put its directory back, or \
                   replace the member. A replaced node must list another member to rejoin".to_owned(),
    }
    /// A member's log belongs to another history, or another cluster claims a member's address. The
    /// node ignores that member, and serves if the others are a majority.
    Conflict {
        condition: &Condition::Conflict(String::new()),
        text: |facts| facts.conflict.clone(),
    }
    /// The node's data differs from the majority's, or from its own digest. Its log does not depend
    /// on that data, so it still votes, and gives up any leadership.
    Quarantined {
        withholds: &[Relay, Write, Reveal, Read, Local, Salvage],
        not_ready: Some("quarantined"),
        condition: &Condition::Quarantined,
        text: |_| "the node's data is wrong: start any member that is down, so that a majority can \
                   confirm the data that replaces it".to_owned(),
    }
    /// The node's data differs from a member's, and no majority has decided between them. Stale
    /// reads let the operator compare them, and a plain write has the same effect on all.
    Disputed {
        withholds: &[Reveal, Read, Salvage],
        not_ready: Some("data differs"),
        condition: &Condition::Quarantined,
        text: |_| "the node's data differs from that of other members: start the members that are \
                   down, so that a majority can decide".to_owned(),
    }
    /// The node's directory is empty, it may not form a cluster, and no cluster has invited it.
    NotInvited {
        condition: &Condition::NotInvited,
        text: |_| "the node is not a member: add it to the cluster. If no cluster exists yet, start \
                   all nodes once without `with_join`".to_owned(),
    }
    /// The node has no leader, and lacks a link to a voter or a response from a listed peer.
    MissingMembers {
        condition: &Condition::WaitingForMembers(Vec::new()),
        text: |facts| format!("the node waits for the members at {}", facts.missing.join(", ")),
    }
    /// The node has neither formed nor joined a cluster.
    NoCluster {
        withholds: &[Write, Reveal, Read, Local],
        denial: Denial::NoCluster,
        not_ready: Some("not bootstrapped"),
    }
    /// The node has no configuration in its log, although it may have been accepted.
    NoLog {
        withholds: &[Local],
        denial: Denial::NoCluster,
    }
    /// The node is the only voter, and has just started. It still checks that it is not a clone of a
    /// running node, and waits for dials from later members.
    MayBeClone {
        withholds: &[Campaign],
    }
    /// The node knows no leader. Requests that need one wait for it.
    NoLeader {
        not_ready: Some("no leader"),
    }
    /// The node has started from its files, and no member has confirmed its data yet.
    Unchecked {
        withholds: &[Reveal, Read, Stale],
        denial: Denial::Wait,
        not_ready: Some("catching up"),
    }
    /// The node lacks entries that were committed before its start.
    CatchingUp {
        withholds: &[Stale],
        not_ready: Some("catching up"),
    }
    /// The node has freed its data in order to load a snapshot. Reads wait for that.
    Loading {
        withholds: &[Salvage],
        not_ready: Some("catching up"),
    }
    /// The node is a new member that has not been promoted, so it may be far behind.
    Learning {
        withholds: &[Salvage],
        not_ready: Some("joining"),
    }
    /// The node's promotion is not committed yet, so stopping another node could undo it.
    Joining {
        not_ready: Some("joining"),
    }
    /// The quota or the memory is used up, or this node's disk is nearly full. The leader rejects the
    /// writes that do not fit.
    OutOfSpace {
        condition: &Condition::OutOfSpace,
        text: |_| "the node is out of space: delete keys, or free its disk".to_owned(),
    }
    /// No other state holds.
    Serving {
        condition: &Condition::Serving,
        text: |_| "the node serves".to_owned(),
    }
}
