//! Keeps applying the start rules while the node runs.
//!
//! A start can only consider the members that run at that moment. The others may boot at any later
//! time.

use std::sync::PoisonError;
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Error, anyhow};

use super::LOG_PERIOD;
use kvstore::unstable::State;
use kvstore_protocol::client::{NodeStatus, WarningKind};

use super::directory::{Directory, Marker};
use super::local::Local;
use super::report::Report;
use super::rules::{self, Decision};
use super::set_aside::SetAside;
use super::survey::Surveyor;
use crate::metrics::SET_ASIDE;

/// The pause between two surveys.
const PERIOD: Duration = Duration::from_millis(500);

/// The error by which the watchdog asks for a restart, because the member can rejoin its cluster
/// only before its node runs.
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
        let mut measure_at = Instant::now();
        loop {
            thread::sleep(PERIOD);
            if measure_at <= Instant::now() {
                self.report_set_aside();
                measure_at = Instant::now() + LOG_PERIOD;
            }
            if let Some((address, error)) = self.surveyor.node.take_displacement() {
                // The next start finds the marker, and exits with the commands to join again.
                log::error!("{error}");
                return self
                    .directory
                    .write(Marker::Yielded, &address)
                    .err()
                    .unwrap_or(Restart.into());
            }
            let decision = self.decide();
            let conflict =
                if let Decision::Alert(message) = &decision { Some(message) } else { None };
            let id = self.local.report.id();
            self.surveyor.node.set_warning(WarningKind::Conflict, id, conflict.cloned());
            match decision {
                Decision::Alert(message) if log_at <= Instant::now() => {
                    log::warn!("{message}");
                    log_at = Instant::now() + LOG_PERIOD;
                }
                Decision::Renew(member, incarnation) => {
                    self.surveyor.node.renew(member, incarnation)
                }
                Decision::Yield { address, message } => {
                    self.directory.record(Marker::Yielded, &address);
                    return anyhow!(message);
                }
                Decision::Suspend(reason) => {
                    return self.directory.suspend(reason).err().unwrap_or(Restart.into());
                }
                // The other decisions concern only a start.
                _ => {}
            }
        }
    }

    /// Updates the metric for the size of the data that was set aside. Also warns of that data if
    /// the disk is full enough to fire the alert `KvstoreDiskNearlyFull`.
    fn report_set_aside(&self) {
        // If the node has lost its directory, its current data may have been moved to a name that
        // looks set aside. Do not advise removing that.
        let is_lost = self.surveyor.node.state() == Some(State::DirectoryLost);
        let data = SetAside::measure(&self.directory.path).filter(|_| !is_lost);
        let node = &self.surveyor.node;
        let warning = data.as_ref().zip(node.metrics()).and_then(|(data, metrics)| {
            let NodeStatus { id, disk, names, .. } = &metrics.status;
            let message =
                format!("the disk of node {} is nearly full, and {data}", names.label(*id));
            (disk.free_bytes / 2 < disk.reserve_bytes).then_some(message)
        });
        if let Some(warning) = &warning {
            log::warn!("{warning}");
        }
        node.set_warning(WarningKind::UnusedFiles, self.local.report.id(), warning);
        *SET_ASIDE.lock().unwrap_or_else(PoisonError::into_inner) =
            data.map(|data| (data.bytes, data.command));
    }

    fn decide(&mut self) -> Decision {
        // A node that has lost its data directory must keep running: it serves nothing, cannot
        // write a marker file, and may have the only copy of the data.
        if self.surveyor.node.state() == Some(State::DirectoryLost) {
            return Decision::Run;
        }
        self.observe();
        let report = &mut self.local.report;
        if report.configuration.is_none() {
            // The cluster may have discarded this member while it was joining. It serves nothing,
            // so it need not exit.
            let survey = self.surveyor.survey(&self.local, Duration::MAX);
            return match rules::decide(&self.local, &survey) {
                Decision::Fail(message) => Decision::Alert(message),
                _ => Decision::Run,
            };
        }
        // From now on, the log lists the other members.
        self.local.peers.clear();
        if report.voters().len() > 1 && mem::take(&mut report.note.history.is_alone) {
            // If this write fails, the first survey after the next start tries again.
            self.directory.record(Marker::History, &report.note.history);
            self.surveyor.prepare(&self.local);
        }
        let survey = self.surveyor.survey(&self.local, Duration::MAX);
        self.local.earlier.clear();
        if survey.reports.is_empty() {
            return Decision::Run;
        }
        // A survey can take seconds, during which the local cluster may have elected a leader. If
        // the configuration has changed meanwhile, skip this round, because reports from before and
        // after would seem to contradict each other.
        let before = self.observe();
        if before.configuration != self.local.report.configuration {
            return Decision::Run;
        }
        // Use the high-water marks from before the survey. With newer ones, a member that has
        // restarted since its report would look as if it had been rolled back.
        self.local.report.high_water_marks = before.high_water_marks;
        let decision = rules::decide(&self.local, &survey);
        if matches!(decision, Decision::Alert(_)) {
            self.local.earlier = survey.heard_by(&self.local);
        }
        decision
    }

    /// Refreshes the local report and the list of linked members from the node, and returns the
    /// previous report.
    fn observe(&mut self) -> Report {
        let Local { report, linked, .. } = &mut self.local;
        let response;
        (response, *linked) = self.surveyor.node.observe();
        let current = Report::new(report.address.clone(), report.key, response)
            .expect("this process wrote the note");
        mem::replace(report, current)
    }
}
