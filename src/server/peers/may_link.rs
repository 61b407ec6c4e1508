//! Who may be linked to at all, and why not.

use super::PeerEntry;
use super::Peers;
use super::whereabouts::Doubt;
use crate::types::LogIndex;
use crate::wire::entry::{Forgotten, Member};
use crate::wire::hello::{PeerHello, Refusal, RefusalReason};

impl Peers {
    /// Whether a node may be linked to at all.
    pub(super) fn may_link(&self, entry: Option<usize>, hello: &PeerHello) -> Result<(), Refusal> {
        if hello.node == self.identity.node {
            let message = format!("id {} is this node's own: give each node its own --id", hello.node);
            return Err(Refusal::new(RefusalReason::DuplicateId, message));
        }
        if self.doubt == Doubt::Confirmed {
            return Err(self.refusal_by_old_copy());
        }
        self.belongs(hello, entry)?;
        // `--peers` may still list a removed node, which can claim to have joined recently. Only a node that has no
        // leader to update its log needs to take that risk.
        let member = hello.member();
        let is_known = self.membership.has(member) || self.membership.vouched.contains(&member);
        if self.is_member() && self.has_leader && !is_known {
            return Err(not_known_yet(member));
        }
        self.check_memory(hello)?;
        entry.map_or(Ok(()), |entry| self.check_dialled(entry, hello.member(), &hello.advertise))
    }

    /// Whether a node gives an address for itself at which another one was found, or which this node gives, too: others
    /// would look for it there in vain.
    pub(super) fn check_advertise(&self, hello: &PeerHello) -> Result<(), Refusal> {
        let PeerHello { node, advertise, .. } = hello;
        let links = self.links.values().map(|link| &self.handshaken[link]);
        let found = links.filter(|link| link.is_where_it_says && link.hello.advertise == *advertise);
        let own = (self.identity.advertise == *advertise).then_some(self.identity.node);
        let mut there = found.map(|link| link.hello.node).chain(own);
        let Some(other) = there.find(|other| other != node) else { return Ok(()) };
        let message = format!(
            "nodes {other} and {node} both say that they are at {advertise}: start the one that is not there with an \
             --advertise that leads to it"
        );
        Err(Refusal::new(RefusalReason::Contradiction, message))
    }

    /// Whether a node still has all that it was seen to have.
    pub(super) fn check_memory(&self, hello: &PeerHello) -> Result<(), Refusal> {
        let PeerHello { node, boot, last_index, .. } = hello;
        let seen = self.reached.get(&hello.member()).copied().unwrap_or_default();
        let (reason, what) = match seen.forgotten_by(*boot, *last_index) {
            None => return Ok(()),
            Some(Forgotten::Boot(seen)) => {
                log::debug!("boot {boot} of node {node}, seen boot {seen}");
                (RefusalReason::OldBoot, "has been started less often than was seen of it")
            }
            Some(Forgotten::Index(seen)) => {
                log::debug!("log of node {node} up to {last_index}, seen up to {seen}");
                (RefusalReason::OldCopy, "lacks entries that it had")
            }
        };
        let message = format!(
            "node {node} {what}: its directory is an old copy. If node {node} also runs elsewhere, stop the copy; \
             if the copy is all that is left, move it aside and run kv_client --port {} member replace {node}",
            self.port_of_own()
        );
        Err(Refusal::new(reason, message))
    }

    fn check_dialled(&self, entry: usize, member: Member, advertise: &str) -> Result<(), Refusal> {
        let PeerEntry { node: expected, address } = &self.diallers[entry].entry;
        // Members may have moved, also to each other's addresses.
        if let Some(expected) = expected.filter(|expected| *expected != member.id && !self.is_let_in()) {
            let message = format!("--peers says {expected}={address}, but node {} answers there", member.id);
            return Err(Refusal::new(RefusalReason::Contradiction, message));
        }
        let reports = self.diallers.iter().enumerate().filter(|(index, _)| *index != entry);
        let twin = reports.filter_map(|(_, dialler)| Some((dialler, dialler.report.as_ref()?))).find(
            |(_, report)| report.member.id == member.id && report.member.incarnation != member.incarnation,
        );
        if let Some((twin, _)) = twin {
            let message = format!(
                "id {} is used at {address} and at {}: give each node its own --id",
                member.id, twin.entry.address
            );
            return Err(Refusal::new(RefusalReason::DuplicateId, message));
        }
        if !self.may_lead_to(entry, member.id, advertise) {
            let (id, own) = (member.id, self.identity.node);
            let message = match self.diallers[entry].found().filter(|found| found.id != id) {
                Some(found) => format!(
                    "node {id} answers at {address}, but node {found} answered there before: if addresses have \
                     changed, correct --peers of node {own} and start it again"
                ),
                None => format!(
                    "node {id} is in --peers more than once, as {address} and {advertise}: remove {address} there, or \
                     correct it if another node is meant"
                ),
            };
            return Err(Refusal::new(RefusalReason::NotConfirmed, message));
        }
        Ok(())
    }

    /// Whether a node belongs to this node's cluster, if that has one, and understands what it uses. `entry` is what was
    /// dialled to meet it.
    pub(super) fn belongs(&self, hello: &PeerHello, entry: Option<usize>) -> Result<(), Refusal> {
        if hello.cluster.is_none() {
            // It would be let in, and could not take part.
            self.understands(hello)?;
        }
        self.is_member_of_cluster(hello, entry)?;
        self.understands(hello)
    }

    /// Whether a node's program supports what this node's cluster uses.
    pub(super) fn understands(&self, hello: &PeerHello) -> Result<(), Refusal> {
        // Check every configuration, committed or not. Only two nodes that both have no cluster check the version at
        // which they would bootstrap one.
        let founding = self.identity.levels.highest.min(hello.levels.highest);
        let levels = self.membership.configurations.iter().map(|all| all.level);
        let mut levels = levels.chain((!self.is_member() && hello.cluster.is_none()).then_some(founding));
        levels.try_for_each(|level| hello.levels.check(level)).map_err(|error| {
            Refusal::new(RefusalReason::Level, format!("node {} cannot take part: {error}", hello.node))
        })
    }

    fn is_member_of_cluster(&self, hello: &PeerHello, entry: Option<usize>) -> Result<(), Refusal> {
        let Some(admission) = self.membership.admission else { return Ok(()) };
        let (cluster, member) = (admission.cluster, hello.member());
        if let Some(theirs) = hello.cluster.filter(|theirs| *theirs != cluster) {
            let message = format!(
                "node {member} is in cluster {theirs}, not in cluster {cluster}: correct --peers, or --data-dir"
            );
            return Err(Refusal::new(RefusalReason::WrongCluster, message));
        }
        // Before all else: a diverged log must neither replicate to this member nor report its removal.
        self.check_history(hello)?;
        match hello.cluster {
            // Whoever has no entry yet is let in once nothing can undo it.
            None if self.membership.has_for_good(member) => Ok(()),
            Some(_) if self.membership.has(member) => Ok(()),
            // Nobody is admitted without the only voter, so this node looks like an old copy. It only warns,
            // because a stranger could forge this hello.
            Some(_) if hello.admitted > self.membership.since && self.is_sure_only_voter() => {
                Err(self.refusal_of_forgotten(member))
            }
            // An older configuration says nothing of who came later: then the word of a member counts, and that of
            // `--peers`. While this node was away, all whom it knows may have left. A member's word would let in a copy,
            // too, so it counts only for a node that is where its own log has it.
            Some(_) if hello.admitted > self.membership.committed => {
                let is_listed = entry.is_some_and(|entry| self.diallers[entry].origin.is_listed);
                match is_listed || self.membership.vouched.contains(&member) && !hello.has_moved {
                    true => Ok(()),
                    false => Err(not_known_yet(member)),
                }
            }
            Some(_) => Err(self.removal_of(member)),
            None => Err(self.refusal_of_newcomer(member, &hello.advertise)),
        }
    }

    /// Rejects a node of this cluster whose committed voters contradict the local log.
    pub(super) fn check_history(&self, hello: &PeerHello) -> Result<(), Refusal> {
        let own = self.identity.member();
        let cluster = self.membership.admission.map(|admission| admission.cluster);
        let theirs =
            hello.committed_voters.as_ref().filter(|_| cluster.is_some() && hello.cluster == cluster);
        let Some(theirs) = theirs.filter(|theirs| self.membership.contradicts(own, theirs)) else {
            return Ok(());
        };
        let advice = match self.membership.is_only_voter(own) {
            true => format!(
                "If the directory of node {own} is an old copy, stop node {own} at once, move the directory aside and \
                 replace the member"
            ),
            false => "Stop the node whose directory is an old copy".to_owned(),
        };
        let message = format!(
            "the logs of nodes {own} and {} have diverged: they have different voters at index {}. {advice}",
            hello.node, theirs.index
        );
        Err(Refusal::new(RefusalReason::Contradiction, message))
    }

    fn is_sure_only_voter(&self) -> bool {
        self.membership.configurations.len() == 1 && self.membership.is_only_voter(self.identity.member())
    }

    fn refusal_of_forgotten(&self, member: Member) -> Refusal {
        let own = self.identity.node;
        let message = format!(
            "node {member} says that it has joined the cluster, and node {own}, its only voter, knows nothing of that: if \
             the directory of node {own} was put back from a copy, stop node {own} at once, for it serves old data"
        );
        Refusal::new(RefusalReason::Contradiction, message)
    }

    /// Returns the rejection for a node of this cluster that is in no configuration here.
    fn removal_of(&self, member: Member) -> Refusal {
        let (index, own) = (self.removal_index(member), self.identity.node);
        let message = match index {
            LogIndex::ZERO => format!(
                "node {own} has no record of node {member} as a member. If node {member} was removed, stop it; \
                 otherwise stop node {own}, whose directory may be an old copy"
            ),
            index => format!("node {member} was removed from the cluster at revision {index}"),
        };
        Refusal::of_removal(index, message)
    }

    /// Returns the index of the configuration that removed `member`, or zero if this node has no record of one.
    fn removal_index(&self, member: Member) -> LogIndex {
        self.membership.removed.get(&member).copied().unwrap_or(LogIndex::ZERO)
    }

    /// What somebody with an empty directory is told: which command lets it in.
    fn refusal_of_newcomer(&self, member: Member, address: &str) -> Refusal {
        let id = member.id;
        let command = format!("kv_client --port {} member", self.port_of_own());
        if self.membership.awaits(member) && self.is_missing_at(address, member) {
            let message = format!(
                "node {id} is invited, but node {} does not find it at {address}: start it with a --host and an \
                 --advertise at which all members reach it",
                self.identity.node
            );
            // What was found there may be from before its start.
            return Refusal::new(RefusalReason::Early, message);
        }
        if self.membership.awaits(member) || self.membership.has(member) {
            let message = format!("node {id} is let in as soon as a majority of the members agrees");
            return Refusal::new(RefusalReason::Early, message);
        }
        let message = match self.membership.row(id) {
            Some(row) => format!(
                "id {id} belongs to another data directory{}: start node {id} with that or, if it is lost: \
                 {command} replace {id}",
                if row.address.is_empty() { String::new() } else { format!(", at {}", row.address) }
            ),
            None => format!("node {id} is not invited into this cluster: {command} add {id}"),
        };
        // It may have been let in before, and be on its way still.
        Refusal::of_removal(self.removal_index(member), message)
    }

    /// This node as `kv_client --port` takes it.
    pub(super) fn port_of_own(&self) -> &str {
        let advertise = self.identity.advertise.as_str();
        advertise.strip_prefix("127.0.0.1:").unwrap_or(advertise)
    }

    /// Whether a node is a member or, before this node is one, was met by a dial of ours.
    pub(super) fn is_believed(&self, hello: &PeerHello, entry: Option<usize>) -> bool {
        if self.is_member() {
            return self.belongs(hello, entry).is_ok();
        }
        let mut reports = self.diallers.iter().filter_map(|dialler| dialler.report.as_ref());
        let member = hello.member();
        // A link may outlast the reason for it, and must still give way to that of a later boot.
        reports.any(|report| report.member == member)
            || self.membership.has(member)
            || self.links.contains_key(&member)
    }
}

fn not_known_yet(member: Member) -> Refusal {
    Refusal::new(RefusalReason::Early, format!("node {member} is not known here yet"))
}
