//! Byte mode: a copy of a running node's directory is started on another machine. No node may link to it.

use super::{Event, World};
use crate::sim::checker::violated;
use crate::sim::disk::End;
use crate::sim::node::{Start, id_of};
use crate::sim::pipes::Door;

impl World {
    /// The machine on which copies run. No partition cuts it off.
    pub(super) fn site_of_copy(&self) -> usize {
        self.site_of(self.plan.clients.count)
    }

    /// Starts a copy in place of the last one, with an address of its own or with the start line of its original.
    pub(super) fn start_copy(&mut self, node: usize) {
        self.end_copy();
        let original = &self.nodes[node];
        let known = original.process.as_ref().and_then(|process| process.replica().configuration());
        // The only voter has nobody who could refuse its copy.
        if !self.is_founded() || known.is_none_or(|known| known.voters().count() < 2) {
            return;
        }
        let mut copy = original.with_disk(original.disk.fork(self.streams.disks.u64()));
        copy.disk.end_process(End::Kill);
        let site = self.site_of_copy();
        let advertised = self.streams.faults.pick(&[site, node]);
        let start = Start { site, advertise: self.advertise(advertised), ..self.draw_start(node) };
        self.trace.line(self.now, || format!("a copy of node {} starts as {}", node + 1, start.advertise));
        self.trace.speaker(Some((self.now, site)));
        copy.start(self.now, start).expect("the original runs with the same directory");
        self.copy = Some(copy);
        self.checker.membership.counts.copies += 1;
        self.network.pipes.set_door(site, Door::Open);
        self.take_turn_of_copy();
    }

    /// A copy runs no longer than its original: without that it is the node, which has moved.
    pub(super) fn end_copy(&mut self) {
        if self.copy.take().is_some() {
            self.trace.line(self.now, || "the copy ends".to_owned());
            self.network.pipes.set_door(self.site_of_copy(), Door::Closed);
            self.launch(&[self.now]);
        }
    }

    pub(super) fn take_turn_of_copy(&mut self) {
        self.trace.speaker(Some((self.now, self.site_of_copy())));
        let Some(copy) = &mut self.copy else { return };
        let effects = copy.turn(self.now);
        if let Some((to, message)) = effects.sends.first().map(|sent| &sent.what) {
            violated!("a copy is kept out", "that of node {} tells node {to} {message:?}", id_of(copy.index));
        }
        let process = copy.process.as_mut().expect("it runs");
        let wake = process.end_turn(process.clock.at(self.now)).map(|wake| process.clock.when(wake));
        let scheduled = process.schedule.turn_at.filter(|at| *at > self.now);
        if let Some(at) = wake.filter(|wake| scheduled.is_none_or(|at| *wake < at)) {
            let at = at.max(self.now + self.network.weather.latency.0);
            process.schedule.turn_at = Some(at);
            self.queue.add(at, Event::TurnOfCopy);
        }
        self.launch(&vec![self.now; effects.syncs as usize + 1]);
    }
}
