//! The pages that are not part of the v3 API: the version, the probes and the metrics.

use bytes::Bytes;
use kvstore_http::{Head, Response};

use crate::api::{API_VERSION, CLUSTER_VERSION};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
/// The content type of Prometheus' text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A condition that a health check reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The gateway runs.
    Running,
    /// Serializable reads are served, which they are even without a leader.
    SerializableRead,
    /// Requests reach the leader, directly or by way of a follower.
    LinearizableRead,
    /// No `CORRUPT` alarm affects callers.
    DataCorruption,
    /// The member that the gateway claims to be is not a learner.
    NonLearner,
}

impl Check {
    /// Returns etcd's name for the check.
    fn name(self) -> &'static str {
        match self {
            Self::Running | Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::DataCorruption => "data_corruption",
            Self::NonLearner => "non_learner",
        }
    }

    /// Returns what it means that the check fails.
    fn failure(self) -> &'static str {
        match self {
            Self::Running | Self::SerializableRead => "the gateway is starting or shutting down",
            Self::LinearizableRead => {
                "the cluster has no reachable leader, or the gateway is shutting down"
            }
            Self::DataCorruption => "a member has the alarm CORRUPT",
            Self::NonLearner => "the member is a learner, or its role is not known yet",
        }
    }
}

/// A page that is read with `GET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Page {
    /// `/version`: the version of etcd's API.
    Version,
    /// `/health`: whether the cluster serves requests and its leader has no `CORRUPT` alarm, as
    /// JSON.
    Health,
    /// `/health?serializable=true`: whether the gateway runs, as JSON. kubeadm uses it as the
    /// liveness probe.
    LocalHealth,
    /// `/livez`, `/readyz`, or the page of a single check below one of them.
    Checks {
        /// The checks that must pass.
        checks: &'static [Check],
        /// Whether to list the checks even if all pass.
        is_verbose: bool,
    },
    /// `/metrics`: the metrics, in Prometheus' text format.
    Metrics,
}

impl Page {
    pub(super) fn at(head: &Head) -> Option<Self> {
        use Check::{DataCorruption, LinearizableRead, NonLearner, Running, SerializableRead};
        let has = |wanted| head.query.split('&').any(|pair| pair == wanted);
        let checks: &[Check] = match head.path.as_str() {
            "/version" => return Some(Self::Version),
            "/health" if has("serializable=true") => return Some(Self::LocalHealth),
            "/health" => return Some(Self::Health),
            "/metrics" => return Some(Self::Metrics),
            "/livez" | "/livez/serializable_read" => &[Running],
            "/readyz" if has("exclude=linearizable_read") => &[SerializableRead],
            // Unlike in etcd, readiness leaves out the other two checks. A learner serves all
            // calls, and a member with wrong data does not stop the others.
            "/readyz" => &[SerializableRead, LinearizableRead],
            "/readyz/serializable_read" => &[SerializableRead],
            "/readyz/linearizable_read" => &[LinearizableRead],
            "/readyz/data_corruption" => &[DataCorruption],
            "/readyz/non_learner" => &[NonLearner],
            _ => return None,
        };
        let is_verbose = head
            .query
            .split('&')
            .any(|pair| pair.split_once('=').map_or(pair, |(name, _)| name) == "verbose");
        Some(Self::Checks { checks, is_verbose })
    }

    /// Returns whether the page is for health checks.
    pub(super) fn is_probe(self) -> bool {
        matches!(self, Self::Health | Self::LocalHealth | Self::Checks { .. })
    }

    /// Returns the page. `passes` evaluates a check, and `metrics` renders the metrics.
    pub fn render(
        self,
        passes: impl Fn(Check) -> bool,
        metrics: impl FnOnce() -> Bytes,
    ) -> Response {
        match self {
            Self::Health if !passes(Check::DataCorruption) => unhealthy("ALARM CORRUPT"),
            Self::Health if !passes(Check::LinearizableRead) => unhealthy("RAFT NO LEADER"),
            Self::Health | Self::LocalHealth => Response::json(200, HEALTHY),
            Self::Checks { checks, is_verbose } => report(checks, is_verbose, passes),
            Self::Version => Response::json(
                200,
                format!(r#"{{"etcdserver":"{API_VERSION}","etcdcluster":"{CLUSTER_VERSION}"}}"#),
            ),
            Self::Metrics => Response { status: 200, content_type: METRICS_TYPE, body: metrics() },
        }
    }
}

/// Returns the results of `checks` in etcd's format.
fn report(checks: &[Check], is_verbose: bool, passes: impl Fn(Check) -> bool) -> Response {
    let mut list = String::new();
    let mut have_passed = true;
    for &check in checks {
        if passes(check) {
            list.extend(["[+]", check.name(), " ok\n"]);
        } else {
            list.extend(["[-]", check.name(), " failed: ", check.failure(), "\n"]);
            have_passed = false;
        }
    }
    match (have_passed, is_verbose) {
        (true, false) => Response::line(200, "ok"),
        (true, true) => Response::line(200, &(list + "ok")),
        (false, _) => Response::line(503, list.trim_end()),
    }
}

/// Returns the response to a health check that fails for `reason`.
pub(super) fn unhealthy(reason: &str) -> Response {
    Response::json(503, format!(r#"{{"health":"false","reason":"{reason}"}}"#))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn corrupt_alarm_fails_its_own_check_and_health_but_not_readiness() {
        for (path, status) in [("/readyz/data_corruption", 503), ("/health", 503), ("/readyz", 200)]
        {
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            let head = Head::take(&mut BytesMut::from(request.as_str())).unwrap().unwrap();
            let page = Page::at(&head).unwrap();
            let response = page.render(|check| check != Check::DataCorruption, Bytes::new);
            assert_eq!(response.status, status, "{path}");
        }
    }
}
