//! A client's estimate of the cluster time, from which it creates client ids and tells the age of
//! its sessions.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::ClusterTime;
use kvstore_protocol::client::SESSION_LIFETIME;
use kvstore_protocol::hello::ServerHello;

/// How far the time of the last log entry can be behind the cluster time. An idle leader appends an
/// entry this often.
const MAX_LOG_LAG: Duration = Duration::from_secs(SESSION_LIFETIME.as_secs() / 4);

/// Adds the locally elapsed time to the times that nodes report.
///
/// Cluster time stands still during an outage, so the estimate runs ahead until the next report.
/// Safety does not depend on the estimate: the cluster rejects a client id whose timestamp is too
/// old or too new, and reports the correct time.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// An estimate of the cluster time, and the local time at which it was made.
    estimate: Option<(ClusterTime, Instant)>,
    /// The highest reported time. It keeps a node that is still catching up from setting the
    /// estimate far back.
    highest_report: ClusterTime,
}

impl ClusterClock {
    /// Returns the estimate, or `None` if no node has reported a time yet.
    pub(super) fn read(&self, now: Instant) -> Option<ClusterTime> {
        self.estimate.map(|(time, at)| time.plus(now.since(at)))
    }

    pub(super) fn on_hello(&mut self, now: Instant, hello: &ServerHello) {
        match hello.leader {
            Some(leader) if leader == hello.node => self.on_leader_time(now, hello.cluster_time),
            Some(_) => self.on_log_time(now, hello.cluster_time),
            // A node without a leader may have been cut off for any length of time, so its time is
            // only a lower limit.
            None => self.correct(now, hello.cluster_time, Duration::MAX),
        }
    }

    /// Records the time on the leader's clock, which is exact.
    pub(super) fn on_leader_time(&mut self, now: Instant, time: ClusterTime) {
        self.estimate = Some((time, now));
        self.highest_report = time;
    }

    /// Records the time of the last entry of a node that has a leader.
    pub(super) fn on_log_time(&mut self, now: Instant, time: ClusterTime) {
        self.correct(now, time, MAX_LOG_LAG);
    }

    fn correct(&mut self, now: Instant, reported: ClusterTime, max_lag: Duration) {
        self.highest_report = self.highest_report.max(reported);
        let estimate =
            self.read(now).unwrap_or(reported).clamp(reported, self.highest_report.plus(max_lag));
        self.estimate = Some((estimate, now));
    }
}
