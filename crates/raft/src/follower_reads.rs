//! A follower's ReadIndex messages. They have three meanings, but one encoding:
//!
//! - A *read request* asks the leader for a [read index](super::read_index).
//! - A *probe* is a read request that also tests whether the leader is [alive](super::liveness).
//! - An *accusation* is a copy of a probe for another voter, which then probes the leader too.

use super::core::Core;
use super::follower::Follower;
use super::liveness::{Liveness, Sign};
use super::ready::ReadState;
use kvstore_core::time::Instant;
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{Message, ReadIndex, ReadIndexResponse};

impl Follower {
    /// Queues a batch of local reads for the next read request. Fails the batch if no leader is known.
    pub(super) fn read_index(&mut self, core: &mut Core, batch: u64) {
        if self.leader().is_some() {
            self.reads.register(batch);
        } else {
            core.reads.push(ReadState { batch, read_index: None });
        }
    }

    /// Returns whether [`Self::send_requests`] would send anything.
    pub(super) fn has_requests(&self, core: &Core, liveness: &Liveness, now: Instant) -> bool {
        self.is_read_request_due(core, now) || self.is_probe_due(core, liveness, now)
    }

    /// Sends the leader a probe or a read request, if one is due. Either serves all waiting reads.
    pub(super) fn send_requests(&mut self, core: &mut Core, liveness: &mut Liveness, now: Instant) {
        let Some(leader) = self.leader() else { return };
        if self.is_probe_due(core, liveness, now) {
            let probe = self.probe(core, liveness, now, leader);
            if liveness.suspect(core, now, leader) {
                accuse(core, leader, probe);
            }
        } else if self.is_read_request_due(core, now) {
            self.request_read(core, now, leader);
        }
    }

    fn is_read_request_due(&self, core: &Core, now: Instant) -> bool {
        let is_late = self.reads.asked_at().is_some_and(|asked| now >= asked + core.read_retry());
        self.reads.wants_request(if is_late { now } else { Instant::ZERO })
    }

    fn is_probe_due(&self, core: &Core, liveness: &Liveness, now: Instant) -> bool {
        self.leader().is_some_and(|it| now >= liveness.probe_due_at(core, it, self.reads.since()))
    }

    fn request_read(&mut self, core: &mut Core, now: Instant, leader: Member) -> ReadIndex {
        core.numbers.read_request += 1;
        let is_only_probe = self.reads.asked_at().is_none()
            && core.log.has_version_at(core.log.committed(), ReadIndex::PROBE_VERSION);
        let request = core.numbers.read_request;
        let message = ReadIndex { term: core.term(), request, is_only_probe };
        self.reads.on_asked(now, message.request);
        core.send_in_term(leader, Message::ReadIndex(message));
        message
    }

    /// Sends a read request, and times its response.
    pub(super) fn probe(
        &mut self,
        core: &mut Core,
        liveness: &mut Liveness,
        now: Instant,
        leader: Member,
    ) -> ReadIndex {
        let probe = self.request_read(core, now, leader);
        liveness.suspicion.on_probe_sent(core, now, probe.request);
        probe
    }

    /// Handles a ReadIndex response. A rejection means that the leader has stepped down and cannot
    /// lead again in this term, so the follower forgets that leader. Responses to requests from an
    /// earlier term are ignored, because even an active leader rejects such requests.
    pub(super) fn on_read_index_response(
        &mut self,
        core: &mut Core,
        liveness: &mut Liveness,
        now: Instant,
        from: Member,
        message: ReadIndexResponse,
    ) {
        if self.leader() != Some(from) || !self.reads.was_asked(message.request) {
            return;
        }
        let Some(index) = message.read_index else { return self.forget_leader(core, liveness) };
        liveness.on_sign(core, now, from, Sign::Response { request: message.request });
        // A read index is committed, and a local entry of this term is the leader's. A heartbeat
        // would report the commit only after this node has synced and acknowledged the entry.
        if core.log.term_at(index) == Some(core.term()) {
            core.log.commit_to(index);
        }
        let batches = self.reads.answered(message.request);
        let read_index = message.read_index;
        core.reads.extend(batches.into_iter().map(|batch| ReadState { batch, read_index }));
    }
}

fn accuse(core: &mut Core, leader: Member, probe: ReadIndex) {
    for voter in core.other_voters().into_iter().filter(|voter| *voter != leader) {
        core.send_in_term(voter, Message::ReadIndex(probe));
    }
}

/// Makes this follower probe its leader. It also rejects the message, because that may instead be the
/// read request of a node that takes this one for the leader.
pub(super) fn on_accusation(
    core: &mut Core,
    liveness: &mut Liveness,
    from: Member,
    message: ReadIndex,
) {
    core.reject_read(from, message);
    liveness.suspicion.on_accusation();
}
