//! Works out the node's state, and reports it to its [`Monitor`].

use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::{Warning, WarningKind};

use super::REPORT_PERIOD;
use crate::replica::Transport;
use crate::server::http::not_ready_reason;
use crate::server::node::Node;
use crate::server::peers::Standing;
use crate::server::state::{Condition, Monitor, NodeState};

/// How long a busy node keeps a [`Condition`] while its readiness does not change. Finding it takes
/// too long for every turn.
const CONDITION_PERIOD: Duration = Duration::from_millis(50);

/// The latest reports to a monitor, and when the next ones are due.
pub(in crate::server) struct Monitoring {
    monitor: Arc<dyn Monitor>,
    state: NodeState,
    condition_at: Instant,
    pub(super) metrics_at: Instant,
}

impl Monitoring {
    pub(in crate::server) fn new(monitor: Arc<dyn Monitor>) -> Self {
        let state = NodeState::without_loop(Condition::Starting);
        Self { monitor, state, condition_at: Instant::ZERO, metrics_at: Instant::ZERO }
    }

    /// Reports what has changed in this turn.
    pub(in crate::server) fn report(&mut self, now: Instant, node: &Node, is_leaving: bool) {
        let (replica, store) = (&node.replica, node.replica.state());
        let is_serving = !is_leaving && not_ready_reason(replica, now).is_none();
        let condition = if is_leaving {
            Condition::Stopped
        } else if is_serving != self.state.is_serving || now >= self.condition_at {
            self.condition_at = now + CONDITION_PERIOD;
            condition(now, node, is_serving)
        } else {
            self.state.condition.clone()
        };
        let state = NodeState {
            is_serving,
            condition,
            leader: replica.leader().map(|leader| leader.id),
            used_bytes: store.live_bytes(),
            quota_bytes: store.quota_bytes(),
        };
        // A caller that sees the node serve must find metrics that say so too.
        if now >= self.metrics_at || is_serving != self.state.is_serving {
            self.metrics_at = now + REPORT_PERIOD;
            self.monitor.on_metrics(node.metrics().page.finish());
        }
        if state != self.state {
            self.monitor.on_state(&state);
            self.state = state;
        }
    }
}

/// Returns the condition that the operator should deal with first.
fn condition(now: Instant, Node { replica, bus, .. }: &Node, is_serving: bool) -> Condition {
    let status = replica.reports().status(now);
    let is_conflict = |warning: &Warning| warning.kind == WarningKind::Conflict;
    let conflict = status.warnings.into_iter().chain(bus.warnings()).find(is_conflict);
    let standing = bus.links.peers.standing(now);
    if replica.has_lost_directory() {
        Condition::DirectoryLost
    } else if replica.reports().restart_reason(now).is_some() {
        Condition::Stuck
    } else if replica.exit_at().is_some() {
        Condition::Stopped
    } else if !is_serving && standing == Standing::WrongDirectory {
        Condition::NeedsReplacement
    } else if let Some(warning) = conflict {
        Condition::Conflict(warning.message)
    } else if replica.raft().status().is_quarantined() || replica.is_disputed() {
        Condition::Quarantined
    } else if !is_serving {
        match standing {
            Standing::NotInvited => Condition::NotInvited,
            Standing::Missing(addresses) => Condition::WaitingForMembers(addresses),
            Standing::Accepted | Standing::WrongDirectory => Condition::Starting,
        }
    } else if !status.quota.alarm.is_empty() || status.disk.free_bytes < status.disk.reserve_bytes {
        Condition::OutOfSpace
    } else {
        Condition::Serving
    }
}
