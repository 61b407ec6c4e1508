//! Identifies a simulation run: a seed, a mode, and the parts of the run that are left out.

use std::fmt;

use kvstore_core::time::Duration;

use super::pipe_plan::Mode;
use super::plan::{DueFault, Fault, Plan};
use super::rng::Rng;
use super::slowness::Slowness;

/// Everything needed to reproduce a run.
#[derive(Clone, Debug)]
pub struct Case {
    pub mode: Mode,
    pub seed: u64,
    pub reduction: Reduction,
}

/// The parts of a run that are left out when it is shrunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// The numbers of the faults to skip.
    pub skipped: Numbers,
    /// If set, only this number of clients send requests.
    pub(crate) clients: Option<usize>,
    /// If set, faults are injected only for this duration.
    pub(crate) turmoil: Option<Duration>,
}

/// A set of numbers, stored as ascending, disjoint, inclusive ranges. A final range up to
/// `u64::MAX` is printed without its end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Numbers(Vec<(u64, u64)>);

impl Case {
    /// Returns the complete run of a seed.
    pub fn whole(mode: Mode, seed: u64) -> Self {
        Self { mode, seed, reduction: Reduction::default() }
    }

    /// Whether nothing is left out.
    pub(crate) fn is_whole(&self) -> bool {
        self.reduction == Reduction::default()
    }

    /// Returns the seed's plan with the reduction applied. `faults` are the faults of the complete
    /// run, and are unused if nothing is left out.
    pub fn plan(&self, faults: &[DueFault]) -> Plan {
        let mut plan = Plan::draw(self.seed, self.mode);
        // Leases keep a leader writing, so some seeds go without, to let the cluster be idle.
        plan.clients.coordinates = !self.seed.is_multiple_of(3);
        // This stream selects none of the seeds that were kept before the simulator had slow
        // machines.
        let rng = &mut Rng::new(self.seed, 434_622);
        if rng.chance(250_000) {
            plan = plan.with_slowness(rng);
        }
        let Reduction { skipped, clients, turmoil } = &self.reduction;
        // This stream selects none of the seeds that were kept before the simulator flipped bits.
        if Rng::new(self.seed, 5_995).chance(150_000) {
            plan.add_flipped_bits();
        }
        // The deadlines of episodes and repairs assume that a client can avoid a faulty node.
        let has_deadlines = self.mode == Mode::Gateway
            || plan.flips_bits
            || plan.slowness == Some(Slowness::Episodes);
        // No impostor can take the place of a node that runs in its client's process.
        let may_embed = !has_deadlines && !plan.has(Fault::Clone);
        // This stream selects none of the seeds that were kept before the simulator had embedded
        // nodes.
        plan.clients.embeds_node = may_embed && Rng::new(self.seed, 1_388).chance(100_000);
        // In byte mode, the operators have no certificate for `root`, which they would need to
        // change the members.
        let has_operators = self.mode == Mode::Bytes && plan.spares > 0;
        // The model of the quota does not know that each user has only a share of the leases.
        let may_have_users = plan.clients.coordinates
            && !has_deadlines
            && !has_operators
            && plan.quota_bytes.is_none();
        // This stream selects none of the seeds that were kept before the simulator had users.
        let rng = &mut Rng::new(self.seed, 3_591);
        plan.clients.has_users = may_have_users && rng.chance(200_000);
        plan.token_ttl = Duration::from_secs(rng.pick(&[2, 300]));
        let may_operate = !(self.mode == Mode::Bytes && plan.clients.has_users);
        // This stream selects none of the seeds that were kept before members had priorities.
        plan.changes_priorities =
            may_operate && !has_deadlines && Rng::new(self.seed, 248_188).chance(150_000);
        if !self.is_whole() {
            let kept = faults.iter().filter(|due| !skipped.contains(due.number));
            plan.faults.fixed = Some(kept.cloned().collect());
        }
        plan.clients.asking = plan.clients.count.min(clients.unwrap_or(usize::MAX));
        plan.turmoil = plan.turmoil.min(turmoil.unwrap_or(Duration::MAX));
        plan
    }

    /// Returns the shell command that reproduces this run, with `setting` as an extra variable.
    pub fn command(&self, setting: &str) -> String {
        let Self { mode, seed, reduction } = self;
        let tests = mode.test_command();
        // The suite of gateway mode has no ignored tests.
        let ignored = if *mode == Mode::Gateway { "" } else { "--ignored " };
        let mode = mode.name();
        format!(
            "SIM_MODE={mode} SIM_SEED={seed} {reduction}{setting} \
             {tests} -- {ignored}--nocapture one_seed"
        )
    }
}

/// Formats the reduction as environment variables, each followed by a space.
impl fmt::Display for Reduction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.skipped != Numbers::default() {
            write!(f, "SIM_SKIP={} ", self.skipped)?;
        }
        if let Some(clients) = self.clients {
            write!(f, "SIM_CLIENTS={clients} ")?;
        }
        match self.turmoil {
            Some(turmoil) => write!(f, "SIM_TURMOIL_MS={} ", turmoil.as_millis()),
            None => Ok(()),
        }
    }
}

impl Numbers {
    /// Returns all numbers from 1 upwards except `kept`, which must be sorted.
    pub fn all_but(kept: &[u64]) -> Self {
        let before =
            kept.iter().scan(1, |from, kept| Some((std::mem::replace(from, kept + 1), kept - 1)));
        let after = (kept.last().map_or(1, |last| last + 1), u64::MAX);
        Self(before.filter(|(from, to)| from <= to).chain([after]).collect())
    }

    pub fn contains(&self, number: u64) -> bool {
        self.0.iter().any(|(from, to)| (*from..=*to).contains(&number))
    }

    /// Parses a list of ranges such as "1-14,16,20-".
    pub fn parse(text: &str) -> Result<Self, String> {
        let ranges: Result<Vec<(u64, u64)>, String> = text.split(',').map(parse_range).collect();
        let ranges = ranges?;
        match ranges.windows(2).find(|pair| pair[1].0 <= pair[0].1) {
            Some(pair) => {
                Err(format!("{} is not greater than the preceding range", Self(vec![pair[1]])))
            }
            None => Ok(Self(ranges)),
        }
    }
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let range = match text.split_once('-') {
        Some((from, "")) => from.parse().ok().map(|from| (from, u64::MAX)),
        Some((from, to)) => from.parse().ok().zip(to.parse().ok()),
        None => text.parse().ok().map(|number| (number, number)),
    };
    let is_range = |(from, to): &(u64, u64)| (1..=*to).contains(from);
    range.filter(is_range).ok_or_else(|| {
        format!(
            "{text:?} is not a positive number or a range such as 3-7 or 9-; separate items with \
             commas"
        )
    })
}

impl fmt::Display for Numbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (from, to)) in self.0.iter().enumerate() {
            let comma = if place > 0 { "," } else { "" };
            match *to {
                u64::MAX => write!(f, "{comma}{from}-")?,
                to if to == *from => write!(f, "{comma}{from}")?,
                to => write!(f, "{comma}{from}-{to}")?,
            }
        }
        Ok(())
    }
}
