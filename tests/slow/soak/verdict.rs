//! Compares the measurements of the soak test with their limits, and prints the result.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore::internals::server::config::Timing;
use kvstore_local_cluster::stall_detector::StallDetector;
use kvstore_local_cluster::{Cluster, LogLine};

use super::NODES;
use super::load::Requests;
use super::phase::{PhaseReport, SoakPhase};

/// How long before an election a machine stall still excuses it.
const EXCUSE_WINDOW: Duration = Duration::from_secs(1);
/// Hostile clients may raise the light client's p99 to `LIGHT_TIMES` times the baseline, plus
/// `LIGHT_MORE_MS`.
const LIGHT_TIMES: f64 = 2.0;
const LIGHT_MORE_MS: f64 = 5.0;
/// The extra memory that a node may keep after the attack, for warm buffers and allocator overhead.
/// It is added to the node's earlier peak or its extrapolated growth, because the in-memory log
/// grows until the next snapshot.
const KEPT_MIB: u64 = 24;
/// The allowance for short-lived sockets, such as dials and status requests. Open files are
/// reported but not checked, because their number varies with the log's segments.
const KEPT_SOCKETS: usize = 4;

/// The number of elections in a phase.
struct Elections {
    all: usize,
    unexcused: usize,
}

/// One check in the printed table.
struct Row {
    what: String,
    seen: String,
    at_most: String,
    holds: bool,
    note: String,
}

/// Prints the measurements of each phase, and compares them with their limits.
///
/// # Errors
/// Lists the checks that failed.
pub(crate) fn judge(
    cluster: &mut Cluster,
    stall_detector: &mut StallDetector,
    phases: &[PhaseReport],
    failed: u64,
) -> Result<()> {
    println!(
        "\n  {:<28} {:>7} {:>10} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "phase", "seconds", "requests/s", "median", "99 %", "max", "gap ms", "elections"
    );
    let mut rows = vec![Row::count("requests that failed", failed)];
    for seen in phases {
        let elections = judge_elections(cluster, stall_detector, seen)?;
        seen.report(stall_detector.longest(seen.began, seen.ended), elections.all);
        let what = format!("unexcused elections, {}", seen.phase.as_str());
        rows.push(Row::count(&what, elections.unexcused as u64));
    }
    println!(
        "  median, 99 %, max: latency of the light client's puts in ms; gap: the longest machine \
         stall"
    );
    rows.push(judge_light(stall_detector, phases)?);
    rows.extend(judge_footprints(phases)?);
    println!("\n  {:<52} {:>10} {:>10}", "", "seen", "at most");
    rows.iter().for_each(Row::report);
    let missed: Vec<&str> =
        rows.iter().filter(|row| !row.holds).map(|row| row.what.as_str()).collect();
    ensure!(missed.is_empty(), "{}", missed.join("; "));
    Ok(())
}

impl Row {
    fn count(what: &str, seen: u64) -> Self {
        Self::of(what.to_owned(), seen, 0)
    }

    fn of(what: String, seen: u64, at_most: u64) -> Self {
        let holds = seen <= at_most;
        let note = String::new();
        Self { what, seen: seen.to_string(), at_most: at_most.to_string(), holds, note }
    }

    fn report(&self) {
        let verdict = if self.holds { "held" } else { "MISSED" };
        println!(
            "  {:<52} {:>10} {:>10}  {verdict}{}",
            self.what, self.seen, self.at_most, self.note
        );
    }
}

impl PhaseReport {
    fn report(&self, gap: Duration, elections: usize) {
        let seconds = (self.ended - self.began).as_secs_f64();
        let rate = self.done as f64 / seconds;
        let [median, most, longest] = self.light.millis().unwrap_or([f64::NAN; 3]);
        let gap = gap.as_secs_f64() * 1e3;
        let what = self.phase.as_str();
        println!(
            "  {what:<28} {seconds:>7.0} {rate:>10.0} {median:>9.2} {most:>9.2} {longest:>9.2} \
             {gap:>9.1} {elections:>9}"
        );
    }
}

/// Prints each election that started in a phase, and counts those that no machine stall excuses.
fn judge_elections(
    cluster: &mut Cluster,
    stall_detector: &mut StallDetector,
    seen: &PhaseReport,
) -> Result<Elections> {
    let excuse = Timing::default().election_min / 2;
    let lines = cluster.lines_since(seen.began, |line| line.contains("election started"));
    let lines: Vec<LogLine> = lines.into_iter().filter(|line| line.at < seen.ended).collect();
    let mut unexcused = 0;
    for line in &lines {
        let gap = stall_detector.longest(line.at - EXCUSE_WINDOW, line.at);
        unexcused += usize::from(gap <= excuse);
        let gap = gap.as_secs_f64() * 1e3;
        println!("    {gap:.1} ms of gap in the second before: {}", line.text);
    }
    Ok(Elections { all: lines.len(), unexcused })
}

/// Compares the light client's p99 during the attack with its p99 before the attack.
fn judge_light(stall_detector: &mut StallDetector, phases: &[PhaseReport]) -> Result<Row> {
    let before = find(phases, SoakPhase::Before)?;
    let with = find(phases, SoakPhase::HostileClients)?;
    let most = |requests: &Requests| {
        let [_, most, _] = requests.millis().context("the light client got no answer at all")?;
        Ok::<_, anyhow::Error>(most)
    };
    let calm = most(&before.light)?;
    let seen = most(&with.light)?;
    let at_most = LIGHT_TIMES * calm + LIGHT_MORE_MS;
    // The load itself causes scheduling gaps, so only a gap far longer than those of the baseline
    // counts as a stall.
    let usual = stall_detector.longest(before.began, before.ended).mul_f64(LIGHT_TIMES);
    let mut note = format!(", {} hostile connections", with.happened);
    let mut holds = seen <= at_most;
    if !holds {
        let took = without_pauses(with, usual, |since, until| stall_detector.longest(since, until));
        let rest = most(&took)?;
        holds = rest <= at_most;
        note += &format!(
            "; {rest:.2} without pauses of the machine beyond {:.1} ms",
            usual.as_secs_f64() * 1e3
        );
    }
    let what = "p99 of the light client's puts under attack, ms".to_owned();
    Ok(Row { what, seen: format!("{seen:.2}"), at_most: format!("{at_most:.2}"), holds, note })
}

/// Returns the light client's latencies, each reduced by the longest overlapping stall if that
/// exceeds `usual`.
fn without_pauses(
    seen: &PhaseReport,
    usual: Duration,
    mut longest: impl FnMut(Instant, Instant) -> Duration,
) -> Requests {
    let mut rest = Requests::named("");
    for (took_us, began) in seen.light.took_us.iter().zip(&seen.light_began) {
        let gap = longest(*began, *began + Duration::from_micros(u64::from(*took_us)));
        let pause = if gap > usual { gap } else { Duration::ZERO };
        let pause_us = u32::try_from(pause.as_micros()).unwrap_or(u32::MAX);
        rest.took_us.push(took_us.saturating_sub(pause_us));
    }
    rest
}

/// Compares each node's memory and sockets after the attack with those before it.
fn judge_footprints(phases: &[PhaseReport]) -> Result<Vec<Row>> {
    let of = |phase, node: usize| Ok::<_, anyhow::Error>(find(phases, phase)?.nodes[node]);
    let mut rows = Vec::new();
    for node in 0..NODES {
        let start = of(SoakPhase::Stop, node)?;
        let before = of(SoakPhase::Before, node)?;
        let with = of(SoakPhase::HostileClients, node)?;
        let after = of(SoakPhase::After, node)?;
        ensure!(with.sockets > before.sockets, "node {} accepted no hostile connection", node + 1);
        // Extrapolate the baseline's growth: the last two phases together are 1.5 times as long.
        let growth = before.resident_mib().saturating_sub(start.resident_mib()) * 3 / 2;
        let usual = before.peak_mib().max(before.resident_mib() + growth);
        let what = format!("node {}: resident after the attack, MiB", node + 1);
        let note = format!(
            ", {} before the baseline, {} after it, peak {}, {} under attack",
            start.resident_mib(),
            before.resident_mib(),
            before.peak_mib(),
            with.resident_mib()
        );
        rows.push(Row { note, ..Row::of(what, after.resident_mib(), usual + KEPT_MIB) });
        let what = format!("node {}: open sockets after the attack", node + 1);
        let note = format!(
            ", {} before it, {} during it; {} files before, {} after",
            before.sockets, with.sockets, before.files, after.files
        );
        let at_most = before.sockets + KEPT_SOCKETS;
        rows.push(Row { note, ..Row::of(what, after.sockets as u64, at_most as u64) });
    }
    Ok(rows)
}

fn find(phases: &[PhaseReport], phase: SoakPhase) -> Result<&PhaseReport> {
    phases.iter().find(|seen| seen.phase == phase).context("a phase is missing")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hundred puts, 10 ms apart, of which the last five took 50 ms.
    fn five_slow_puts(began: Instant) -> PhaseReport {
        let mut light = Requests::named("light");
        light.took_us = [vec![1_000; 95], vec![50_000; 5]].concat();
        let light_began = (0..100).map(|put| began + Duration::from_millis(10 * put)).collect();
        let ended = began + Duration::from_secs(2);
        let phase = SoakPhase::HostileClients;
        PhaseReport {
            phase,
            began,
            ended,
            done: 0,
            light,
            light_began,
            nodes: Vec::new(),
            happened: 1,
        }
    }

    fn most_without(pause: Duration, from_ms: u64) -> f64 {
        let began = Instant::now();
        let paused = began + Duration::from_millis(from_ms);
        let gap = |_, until| if until >= paused { pause } else { Duration::ZERO };
        let rest = without_pauses(&five_slow_puts(began), Duration::from_millis(10), gap);
        rest.millis().expect("there are some")[1]
    }

    #[test]
    fn machine_stall_excuses_only_the_puts_that_it_overlaps() {
        assert_eq!(most_without(Duration::from_millis(45), 900), 5.0);
        assert_eq!(most_without(Duration::from_millis(45), 5_000), 50.0);
    }

    #[test]
    fn gap_of_the_usual_length_excuses_nothing() {
        assert_eq!(most_without(Duration::from_millis(10), 900), 50.0);
    }
}
