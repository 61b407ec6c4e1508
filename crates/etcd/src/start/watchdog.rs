//! Keeps applying the rules for starting while the node runs.
//!
//! A start can only consider the members that run at that moment. The others may boot at any later
//! time.

use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Error, anyhow};

use super::LOG_PERIOD;
use super::directory::{Directory, Marker};
use super::report::{Report, Source};
use super::rules::{self, Decision, Local};
use super::survey::Surveyor;

/// The pause between two surveys.
const PERIOD: Duration = Duration::from_millis(500);

/// The error of a member that must go through its start again, which is possible only before its
/// node runs.
#[derive(Debug, thiserror::Error)]
#[error("this member must restart to rejoin its cluster")]
pub(crate) struct Restart;

/// Surveys the members to which the node has no link. If it has links to all, the watchdog sends
/// nothing.
pub(crate) struct Watchdog {
    pub(super) directory: Directory,
    pub(super) surveyor: Surveyor,
    pub(super) local: Local,
}

impl Watchdog {
    /// Blocks until the member must stop serving, and returns the reason, which may be a
    /// [`Restart`].
    pub(crate) fn run(mut self) -> Error {
        let mut log_at = Instant::now();
        loop {
            thread::sleep(PERIOD);
            match self.decide() {
                Decision::Warn(message) if log_at <= Instant::now() => {
                    log::warn!("{message}");
                    log_at = Instant::now() + LOG_PERIOD;
                }
                Decision::Run | Decision::Warn(_) => {}
                Decision::Yield { address, message } => {
                    self.directory.record_yield(&address);
                    return anyhow!(message);
                }
                Decision::Suspend(reason) => return self.restart(reason),
                // The only other decision for a running member is to join a successor.
                _ => return self.restart("the cluster has been restored"),
            }
        }
    }

    /// Marks the store as unverified, so that the next start waits for the other members'
    /// responses.
    fn restart(&self, reason: &str) -> Error {
        self.directory.suspend(reason).err().unwrap_or(Restart.into())
    }

    fn decide(&mut self) -> Decision {
        let (response, linked) = self.surveyor.node.observe();
        let report = &mut self.local.report;
        *report = Report::new(report.address.clone(), response);
        if report.configuration.is_none() {
            // The cluster may have discarded this member while it was joining. It serves nothing,
            // so it need not exit.
            let survey = self.surveyor.survey(&self.local, &[], Duration::MAX);
            return match rules::decide(&self.local, &survey) {
                Decision::Fail(message) => Decision::Warn(message),
                _ => Decision::Run,
            };
        }
        // From now on, the log lists the other members.
        self.local.peers.clear();
        if report.voters().len() > 1 && report.note.lineage.source == Source::Empty {
            report.note.lineage = report.note.lineage.established();
            // After a failure, the first survey after the next start tries again.
            _ = self.directory.write(Marker::Lineage, &report.note.lineage);
            self.surveyor.prepare(&self.local);
        }
        let survey = self.surveyor.survey(&self.local, &linked, Duration::MAX);
        if survey.reports.is_empty() {
            return Decision::Run;
        }
        // A survey can take seconds, in which the local cluster may have elected a leader or
        // changed its members.
        let current =
            Report::new(self.local.report.address.clone(), self.surveyor.node.observe().0);
        let earlier = mem::replace(&mut self.local.report, current);
        if earlier.configuration == self.local.report.configuration {
            rules::decide(&self.local, &survey)
        } else {
            // Reports from before and after that change would look like a contradiction.
            Decision::Run
        }
    }
}
