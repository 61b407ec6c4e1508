//! Works out the node's state, and reports it to its [`Monitor`].

use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};

use super::REPORT_PERIOD;
use crate::server::node::Node;
use crate::server::state::{Monitor, NodeState};
use crate::verdict::State;

/// How long a busy node keeps a condition while its readiness does not change. Describing it takes
/// too long for every turn.
const CONDITION_PERIOD: Duration = Duration::from_millis(50);

/// The latest reports to a monitor, and when the next ones are due.
pub(in crate::server) struct Monitoring {
    monitor: Arc<dyn Monitor>,
    state: NodeState,
    condition_at: Instant,
    pub(super) metrics_at: Instant,
    /// Whether the monitor only waits until the node serves, as the programs do. Rendering the
    /// metrics at each change of leader would delay their failover.
    is_until_serving: bool,
}

impl Monitoring {
    pub(in crate::server) fn new(monitor: Arc<dyn Monitor>, is_until_serving: bool) -> Self {
        let state = NodeState::without_loop(State::NoLeader);
        Self {
            monitor,
            state,
            condition_at: Instant::ZERO,
            metrics_at: Instant::ZERO,
            is_until_serving,
        }
    }

    /// Returns whether no further report is needed.
    pub(in crate::server) fn has_ended(&self) -> bool {
        self.is_until_serving && self.state.is_serving
    }

    /// Reports what has changed in this turn.
    pub(in crate::server) fn report(&mut self, now: Instant, node: &Node) {
        let (replica, store) = (&node.replica, node.replica.state());
        let verdict = replica.verdict(now);
        let is_serving = verdict.not_ready_reason().is_none();
        let has_flipped = is_serving != self.state.is_serving;
        // A caller that sees the node serve must find metrics that say so too.
        if now >= self.metrics_at || has_flipped {
            self.metrics_at = now + REPORT_PERIOD;
            self.monitor.on_metrics(node.metrics().page.finish());
        }
        let state = &mut self.state;
        let mut has_changed = update(&mut state.is_serving, is_serving)
            | update(&mut state.leader, replica.leader().map(|leader| leader.id))
            | update(&mut state.used_bytes, store.live_bytes())
            | update(&mut state.quota_bytes, store.quota_bytes());
        if has_flipped || now >= self.condition_at || verdict.holds(State::Leaving) {
            self.condition_at = now + CONDITION_PERIOD;
            let (condition, text) = verdict.state().describe(&replica.facts());
            has_changed |= update(&mut state.condition, condition) | update(&mut state.text, text);
        }
        if has_changed {
            self.monitor.on_state(state);
        }
    }
}

/// Sets `field` to `value`, and returns whether that has changed it.
fn update<T: PartialEq>(field: &mut T, value: T) -> bool {
    std::mem::replace(field, value) != *field
}
