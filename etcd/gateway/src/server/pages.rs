//! The pages that are not part of the v3 API: the version, the probes and the metrics.

use bytes::Bytes;
use kvstore_http::{Head, Response};

use crate::api::{API_VERSION, CLUSTER_VERSION};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
const NOT_READY: &str = "the cluster has no reachable leader, or the gateway is shutting down";
/// The content type of Prometheus' text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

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
    /// `/livez`: whether the gateway runs.
    Live,
    /// `/readyz`: whether requests reach the leader, directly or by way of a follower.
    Ready,
    /// `/metrics`: the metrics, in Prometheus' text format.
    Metrics,
}

impl Page {
    pub(super) fn at(head: &Head) -> Option<Self> {
        match head.path.as_str() {
            "/version" => Some(Self::Version),
            "/health" if head.query.split('&').any(|pair| pair == "serializable=true") => {
                Some(Self::LocalHealth)
            }
            "/health" => Some(Self::Health),
            "/livez" => Some(Self::Live),
            "/readyz" => Some(Self::Ready),
            "/metrics" => Some(Self::Metrics),
            _ => None,
        }
    }

    /// Returns whether the page is for health checks.
    pub(super) fn is_probe(self) -> bool {
        matches!(self, Self::Health | Self::LocalHealth | Self::Live | Self::Ready)
    }

    /// Returns the page. `is_ready` says whether the cluster serves requests, and `metrics` renders
    /// the metrics.
    pub fn render(self, is_ready: bool, metrics: impl FnOnce() -> Bytes) -> Response {
        match self {
            Self::Health if !is_ready => unhealthy("RAFT NO LEADER"),
            Self::Health | Self::LocalHealth => Response::json(200, HEALTHY),
            Self::Ready if !is_ready => Response::line(503, NOT_READY),
            Self::Ready | Self::Live => Response::line(200, "ok"),
            Self::Version => Response::json(
                200,
                format!(r#"{{"etcdserver":"{API_VERSION}","etcdcluster":"{CLUSTER_VERSION}"}}"#),
            ),
            Self::Metrics => Response { status: 200, content_type: METRICS_TYPE, body: metrics() },
        }
    }
}

/// Returns the response to a health check that fails for `reason`.
pub(super) fn unhealthy(reason: &str) -> Response {
    Response::json(503, format!(r#"{{"health":"false","reason":"{reason}"}}"#))
}
