//! An abstract Raft, in which an election and a round of replication are each one step.

use super::world::{End, Log, Process, Record, World};

impl World {
    /// Returns whether the nodes at `a` and `b` accept each other's handshake.
    fn has_link(&self, a: usize, b: usize) -> bool {
        let runs =
            |at: usize| matches!(self.machines[at].process, Process::Running | Process::Leading);
        if !(runs(a) && runs(b) && self.responds(a, b)) {
            return false;
        }
        let (ours, theirs) = (&self.machines[a].store, &self.machines[b].store);
        let newer = match (&ours.log, &theirs.log) {
            (None, None) => return false,
            (Some(log), None) | (None, Some(log)) => log,
            (Some(x), Some(y)) if x.cluster != y.cluster => return false,
            // In the model, an only voter with peers is a backup from before its cluster grew.
            (Some(x), Some(y)) if x.voters().count().min(y.voters().count()) == 1 => return false,
            (Some(x), Some(y)) if x.last_entry > y.last_entry => x,
            (Some(_), Some(y)) => y,
        };
        self.record_in(newer, a).is_some()
            && self.record_in(newer, b).is_some()
            && !self.has_seen_more(a, b)
            && !self.has_seen_more(b, a)
    }

    /// Returns the record in `log` for the store that the member at `at` has now.
    fn record_in(&self, log: &Log, at: usize) -> Option<Record> {
        log.records[at].filter(|record| record.incarnation == self.machines[at].store.incarnation)
    }

    /// Returns whether `witness` has seen the store at `at` with a longer log than it has now.
    fn has_seen_more(&self, witness: usize, at: usize) -> bool {
        let record = self.machines[witness].store.log.and_then(|log| self.record_in(&log, at));
        record.is_some_and(|record| record.high_water_mark > self.last_entry(at).1)
    }

    pub(super) fn last_entry(&self, at: usize) -> (u16, u8) {
        self.machines[at].store.log.map_or((0, 0), |log| log.last_entry)
    }

    /// Returns `at` and the members to which it has a link.
    pub(super) fn group(&self, at: usize) -> Vec<usize> {
        (0..self.size).filter(|other| *other == at || self.has_link(at, *other)).collect()
    }

    pub(super) fn is_leader(&self, at: usize) -> bool {
        self.machines[at].process == Process::Leading
    }

    /// Returns whether the member at `at` leads or follows a leader.
    pub(super) fn serves(&self, at: usize) -> bool {
        self.is_leader(at)
            || (0..self.size).any(|other| self.is_leader(other) && self.has_link(at, other))
    }

    fn log_mut(&mut self, at: usize) -> &mut Log {
        self.machines[at].store.log.as_mut().expect("a leader has a log")
    }

    /// Makes each leader step down that has lost its majority or has met a higher term.
    pub(super) fn depose_leaders(&mut self) {
        for at in 0..self.size {
            if self.is_leader(at) {
                let (log, group) = (*self.log_mut(at), self.group(at));
                if !log.is_majority(&group)
                    || group.iter().any(|other| self.last_entry(*other).0 > log.last_entry.0)
                {
                    self.machines[at].process = Process::Running;
                }
            }
        }
    }

    /// Lets the node at `at` campaign or, if it leads, replicate its log or promote a member.
    pub(super) fn run_node(&mut self, at: usize) {
        match self.machines[at].process {
            Process::Running => self.campaign(at),
            Process::Leading => {
                let before = self.machines;
                self.replicate(at);
                if self.machines == before {
                    self.promote(at);
                }
            }
            Process::Down | Process::Starting => {}
        }
    }

    /// Holds an election. The winner's first entry is a write, so every term has one to lose.
    fn campaign(&mut self, at: usize) {
        let Some(log) = self.machines[at].store.log else { return };
        let group = self.group(at);
        let mut votes = group.clone();
        votes.retain(|voter| !self.serves(*voter) && self.last_entry(*voter) <= log.last_entry);
        let is_candidate = votes.contains(&at) && log.voters().any(|voter| voter == at);
        if !is_candidate || !log.is_majority(&votes) {
            return;
        }
        if self.acknowledged & !log.writes != 0 && !self.may_fork {
            self.end = Some(End::ElectedWithoutWrite);
        }
        self.acknowledged &= log.writes;
        let term = group.iter().map(|other| self.last_entry(*other).0).fold(0, u16::max);
        self.log_mut(at).last_entry.0 = term + 1;
        self.machines[at].process = Process::Leading;
        self.write(at);
    }

    /// Commits and acknowledges a new write.
    pub(super) fn write(&mut self, leader: usize) {
        let write = 1 << self.write_count;
        self.write_count += 1;
        self.acknowledged |= write;
        self.log_mut(leader).writes |= write;
        self.log_mut(leader).last_entry.1 += 1;
        self.replicate(leader);
    }

    /// Gives the leader's log to all its followers, which commits it. They also exchange their
    /// high-water marks.
    fn replicate(&mut self, leader: usize) {
        let (mut log, group) = (*self.log_mut(leader), self.group(leader));
        for (at, record) in log.records.iter_mut().enumerate() {
            let Some(record) = record else { continue };
            let known = group
                .iter()
                .filter_map(|other| self.machines[*other].store.log?.records[at])
                .filter(|known| known.incarnation == record.incarnation);
            let reached = if group.contains(&at) { log.last_entry.1 } else { 0 };
            record.high_water_mark =
                known.map(|known| known.high_water_mark).fold(reached, u8::max);
        }
        for at in group {
            self.machines[at].store.log = Some(log);
        }
    }

    /// Makes a follower a voter, if there is one that is joining.
    fn promote(&mut self, leader: usize) {
        let log = *self.log_mut(leader);
        for at in self.group(leader) {
            if let Some(record) = log.records[at].filter(|record| !record.is_voter) {
                return self.change_member(leader, at, Record { is_voter: true, ..record });
            }
        }
    }

    /// Appends a configuration in which the member at `at` has `record`, unless an earlier one is
    /// uncommitted or this one could not commit. Replication is a later step, so it may be lost.
    pub(super) fn change_member(&mut self, leader: usize, at: usize, record: Record) {
        let mut log = *self.log_mut(leader);
        let is_committed =
            log.records[leader].is_some_and(|local| local.high_water_mark >= log.last_entry.1);
        log.records[at] = Some(record);
        log.last_entry.1 += 1;
        if is_committed && log.is_majority(&self.group(leader)) {
            *self.log_mut(leader) = log;
        }
    }
}
