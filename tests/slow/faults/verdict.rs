//! The checks that the history of a fault run must pass.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvstore_testkit::checker::history::{Attempt, Ending, History};
use kvstore_testkit::checker::history_lines::parse_attempts;
use kvstore_testkit::checker::linearizability::{Judgement, check};
use kvstore_testkit::checker::revisions;
use kvstore_testkit::checker::store_model::Input;

use crate::load::{deadline_of, is_patient};

/// The limit on search steps per key, far above what a run needs. Reaching it fails the test.
const STEP_LIMIT: u64 = 2_000_000;
/// A run needs at least this many successful reads, and as many writes, to be meaningful.
pub(crate) const MIN_RESPONSES: usize = 50;
/// How far a call may overrun its deadline, not counting machine stalls.
const GRACE: Duration = Duration::from_millis(500);

/// Statistics about the calls of a run.
#[derive(Default)]
pub(crate) struct Summary {
    answered: usize,
    failed: usize,
    unknown: usize,
    sent_again: usize,
    longest: Duration,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { answered, failed, unknown, sent_again, longest } = self;
        write!(
            f,
            "{answered} answered, {failed} refused, {unknown} unknown, {sent_again} sent again, "
        )?;
        write!(f, "the longest took {:.1} ms", longest.as_secs_f64() * 1e3)
    }
}

/// Parses the attempts in a history file.
pub(crate) fn read(path: &Path) -> Result<Vec<Attempt>> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    parse_attempts(&text).map_err(|malformed| anyhow::anyhow!("{}: {malformed}", path.display()))
}

/// Checks a history and returns its statistics. `stalled` is the total time for which the machine
/// stalled.
pub(crate) fn judge(attempts: &[Attempt], stalled: Duration) -> Result<Summary> {
    let summary = summarise(attempts);
    let is_late =
        |attempt: &&Attempt| took(attempt) > deadline_of(attempt.client) + GRACE + stalled;
    let late = attempts.iter().find(is_late);
    ensure!(late.is_none(), "not answered within its deadline: {late:?}");
    check_coverage(attempts)?;
    let history = match History::new(attempts.to_vec()) {
        Ok(history) => history,
        Err(contradiction) => bail!("not applied once: {contradiction}"),
    };
    holds("linearizable", check(&history.by_key(), STEP_LIMIT))?;
    holds("revisions", revisions::check(&history, STEP_LIMIT))?;
    Ok(summary)
}

/// Returns the first call that did not succeed although its client had a long timeout.
pub(crate) fn unanswered(attempts: &[Attempt]) -> Option<&Attempt> {
    attempts.iter().find(|attempt| attempt.response().is_none() && is_patient(attempt.client))
}

fn holds<V: fmt::Display>(rule: &str, verdict: Judgement<V>) -> Result<()> {
    ensure!(matches!(verdict, Judgement::Holds), "{rule}: {verdict}");
    Ok(())
}

/// Checks that enough reads and writes succeeded, and that more than one node served reads.
fn check_coverage(attempts: &[Attempt]) -> Result<()> {
    let answered = || attempts.iter().filter(|attempt| attempt.response().is_some());
    let reads = answered().filter(|attempt| attempt.input == Input::Get).count();
    let writes = answered().count() - reads;
    ensure!(
        reads >= MIN_RESPONSES && writes >= MIN_RESPONSES,
        "only {reads} reads and {writes} writes"
    );
    let readers: BTreeSet<_> =
        answered().filter(|a| a.input == Input::Get).map(|a| a.node).collect();
    ensure!(readers.len() > 1, "only {readers:?} answered reads");
    Ok(())
}

fn summarise(attempts: &[Attempt]) -> Summary {
    let mut summary = Summary::default();
    let mut writes = BTreeSet::new();
    for attempt in attempts {
        *match attempt.ending {
            Ending::Ok { .. } => &mut summary.answered,
            Ending::Fail { .. } => &mut summary.failed,
            Ending::Unknown { .. } => &mut summary.unknown,
        } += 1;
        summary.longest = summary.longest.max(took(attempt));
        if let Some(sequence) = attempt.sequence {
            summary.sent_again += usize::from(!writes.insert((attempt.client, sequence)));
        }
    }
    summary
}

fn took(attempt: &Attempt) -> Duration {
    let ended = match attempt.ending {
        Ending::Ok { ret_ns, .. } | Ending::Fail { ret_ns } => ret_ns,
        Ending::Unknown { ret_ns } => ret_ns.expect("the driver notes every end"),
    };
    Duration::from_nanos(ended - attempt.call_ns)
}
