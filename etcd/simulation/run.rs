//! Gateway mode: etcd's callers use a byte-mode cluster through the gateway's real service and
//! drivers.
//!
//! The other modes pile up faults, so they can require progress only at the end of a run. Here a
//! run is a sequence of [episodes](crate::episodes) with at most one fault of the cluster each, so
//! it is always known whether the callers must be served.

use std::collections::BTreeMap;

use kv_gateway::call::{CallKey, Input};
use kvstore_core::time::{Duration, Instant};
use kvstore_simulator::World;
use kvstore_simulator::gateway::{Rng, Step, Wakeup};

use crate::callers::{Activity, Call, Caller, Greedy};
use crate::counts::{Counter, GatewayCounts};
use crate::process::{self, Gateway};
use crate::rules::Rules;

/// The number of callers, besides the greedy one.
pub(crate) const CALLERS: usize = 3;
/// The time from the end of a gateway's turn to the earliest start of its next.
const TURN_PAUSE: Duration = Duration::from_micros(20);

/// A scheduled event of the gateways or their callers.
#[derive(Debug)]
pub(crate) enum Event {
    /// A socket of this gateway has an event.
    Ready(usize),
    /// This gateway runs a turn, unless the turn was rescheduled.
    Turn(usize),
    /// This gateway starts a process.
    Start(usize),
    /// This caller repairs its streams, renews its lease, and may start a call.
    Tick(usize),
    /// The greedy caller starts a call.
    GreedyTick,
    /// A caller gives up on this call, unless it has ended.
    Cancel(CallKey),
}

/// The gateways and their callers, and the world that holds the cluster and the network.
pub(crate) struct Run<'a> {
    pub(crate) world: &'a mut World,
    /// The process of each gateway, if one is running.
    pub(crate) gateways: Vec<Option<Gateway>>,
    pub(crate) callers: Vec<Caller>,
    pub(crate) greedy: Option<Greedy>,
    pub(crate) activity: Activity,
    /// The open calls, including streams.
    pub(crate) calls: BTreeMap<CallKey, Call>,
    /// The scheduled events, by the id of their timer in the world.
    timers: BTreeMap<u64, Event>,
    pub(crate) rules: Rules,
    pub(crate) counts: GatewayCounts,
    /// The stream for the details of calls.
    pub(crate) rng: Rng,
    /// The stream for the episodes alone, so that a seed keeps its episodes when the code under
    /// test changes.
    pub(crate) draws: Rng,
}

/// Plays the run of `seed` in a new world, whose plan must be for gateway mode. Returns what
/// the run has exercised.
pub(crate) fn play(world: &mut World, seed: u64) -> GatewayCounts {
    process::attach(world.pipes());
    // The driver resolves names on a thread, which no seed controls.
    world.advertise_ip_addresses();
    let mut rng = Rng::new(seed, 14);
    // Leases keep the leader writing and watches keep the nodes asking, so some runs go without, to
    // be truly idle.
    let has_lease = rng.chance(700_000);
    let has_watch = rng.chance(500_000);
    let mut run = Run {
        gateways: (0..world.plan.gateways).map(|_| None).collect(),
        callers: (0..CALLERS).map(|_| Caller::new(has_lease, has_watch)).collect(),
        greedy: None,
        activity: Activity::Idle,
        calls: BTreeMap::new(),
        timers: BTreeMap::new(),
        rules: Rules::default(),
        counts: GatewayCounts::default(),
        rng,
        draws: Rng::new(seed, 15),
        world,
    };
    run.play_episodes();
    run.counts
}

impl Run<'_> {
    /// Processes the events of the next `duration`.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let until = self.world.now + duration;
        while let Some(step) = self.world.step_until(until) {
            match step {
                Step::Handled => {}
                Step::Wakeup(Wakeup::Ready(gateway)) => self.on_event(Event::Ready(gateway)),
                Step::Wakeup(Wakeup::Timer(id)) => {
                    let event = self.timers.remove(&id).expect("each timer fires once");
                    self.on_event(event);
                }
            }
            self.check_commits();
        }
        if self.activity == Activity::Busy {
            self.counts.busy += duration;
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Ready(gateway) => self.schedule_turn(gateway, self.world.now),
            Event::Turn(gateway) => self.take_turn(gateway),
            Event::Start(gateway) => self.start(gateway),
            Event::Tick(caller) => self.on_tick(caller),
            Event::GreedyTick => self.on_greedy_tick(),
            Event::Cancel(key) => self.cancel(key),
        }
    }

    pub(crate) fn schedule(&mut self, after: Duration, event: Event) {
        self.schedule_at(self.world.now + after, event);
    }

    fn schedule_at(&mut self, at: Instant, event: Event) {
        self.timers.insert(self.world.set_timer(at), event);
    }

    pub(crate) fn count(&mut self, counter: Counter) {
        self.counts.count(counter);
    }

    pub(crate) fn trace(&self, text: impl FnOnce() -> String) {
        self.world.trace.line(self.world.now, text);
    }

    /// Returns the network site of a gateway.
    pub(crate) fn site(&self, gateway: usize) -> usize {
        self.world.plan.nodes + gateway
    }

    pub(crate) fn start(&mut self, gateway: usize) {
        let endpoints: Vec<String> =
            (0..self.world.plan.nodes).map(|node| self.world.advertise(node)).collect();
        let endpoints = self.rng.shuffled(&endpoints);
        let seed = self.rng.u64();
        self.trace(|| format!("gateway {gateway} starts with {endpoints:?}"));
        let site = self.site(gateway);
        let is_secured = self.world.is_secured();
        self.gateways[gateway] =
            Some(Gateway::start(self.world.now, site, endpoints, is_secured, seed));
        self.schedule_turn(gateway, self.world.now);
    }

    /// Ends a gateway's process, which closes its callers' connections, and starts another within a
    /// second.
    pub(crate) fn end_process(&mut self, gateway: usize) {
        self.trace(|| format!("gateway {gateway} exits"));
        self.gateways[gateway] = None;
        self.world.launch(&[self.world.now]);
        self.calls.retain(|_, call| call.gateway != gateway);
        let downtime = self.rng.duration(Duration::ZERO, Duration::from_secs(1));
        self.schedule(downtime, Event::Start(gateway));
    }

    /// Passes an input of a call to its gateway.
    pub(crate) fn input(&mut self, gateway: usize, key: CallKey, input: Input) {
        let process =
            self.gateways[gateway].as_mut().expect("a gateway with an open call is running");
        process.on_input(self.world.now, key, input);
        self.schedule_turn(gateway, self.world.now);
    }

    /// Schedules a turn at `at`, unless an earlier one is scheduled.
    fn schedule_turn(&mut self, gateway: usize, at: Instant) {
        if let Some(process) =
            self.gateways[gateway].as_mut().filter(|process| at < process.turn_at)
        {
            process.turn_at = at;
            self.schedule_at(at, Event::Turn(gateway));
        }
    }

    fn take_turn(&mut self, gateway: usize) {
        let now = self.world.now;
        let site = self.site(gateway);
        let Some(process) =
            self.gateways[gateway].as_mut().filter(|process| process.turn_at == now)
        else {
            return;
        };
        self.world.trace.speaker(Some((now, site)));
        let (due, outputs) = process.turn(now);
        self.world.trace.speaker(None);
        let unsent_bytes = process.unsent_bytes();
        let has_exited = process.try_exit(now);
        self.world.launch(&[now]);
        self.check_buffers(gateway, unsent_bytes);
        self.schedule_turn(gateway, due.max(now + TURN_PAUSE));
        for (key, output) in outputs {
            self.on_output(key, output);
        }
        if has_exited {
            self.end_process(gateway);
        }
    }
}
