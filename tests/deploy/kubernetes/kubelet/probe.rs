//! HTTP probes. Like the kubelet's, they come from outside the pod's network namespace.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::json::{list, text};
use crate::sandbox::{Network, output_of};

/// Returns the URL of `path` at the container's port with the name `port`, or `None` if it has no such port.
pub(super) fn url(container: &Value, address: Ipv4Addr, port: &str, path: &str) -> Option<String> {
    let port = list(&container["ports"]).iter().find(|declared| declared["name"] == port)?;
    Some(format!("http://{address}:{}{path}", port["containerPort"]))
}

/// One probe of one run of a container.
pub(super) struct Probe {
    url: String,
    timeout: Duration,
    period: Duration,
    failure_threshold: u64,
    due: Instant,
    /// The number of failures since the last success.
    failures: u64,
    has_succeeded: bool,
}

impl Probe {
    /// Returns the probe in the container's field `kind`, if it has one, with its delay and period divided by
    /// `speed_up`.
    pub(super) fn new(
        container: &Value,
        kind: &str,
        address: Ipv4Addr,
        speed_up: u32,
    ) -> Result<Option<Self>> {
        let Some(spec) = container.get(kind) else { return Ok(None) };
        let seconds = |field: &str| Duration::from_secs(spec[field].as_u64().unwrap_or(0));
        let url = url(container, address, text(&spec["httpGet"]["port"]), text(&spec["httpGet"]["path"]));
        Ok(Some(Self {
            url: url.with_context(|| format!("the {kind} does not name a port of its container"))?,
            timeout: seconds("timeoutSeconds"),
            period: seconds("periodSeconds") / speed_up,
            failure_threshold: spec["failureThreshold"].as_u64().context("no failureThreshold")?,
            due: Instant::now() + seconds("initialDelaySeconds") / speed_up,
            failures: 0,
            has_succeeded: false,
        }))
    }

    pub(super) fn run_if_due(&mut self, network: &Network) {
        if Instant::now() < self.due {
            return;
        }
        let timeout = self.timeout.as_secs().to_string();
        let is_success =
            output_of(network.command("curl").args(["--fail", "--max-time", &timeout, &self.url])).is_ok();
        self.failures = if is_success { 0 } else { self.failures + 1 };
        self.has_succeeded |= is_success;
        self.due = Instant::now() + self.period;
    }

    pub(super) fn is_passing(&self) -> bool {
        self.has_succeeded && !self.has_failed()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failures >= self.failure_threshold
    }
}
