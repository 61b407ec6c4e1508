//! Runs the manifests in `deploy/kubernetes` with the commands in `docs/operating/deploy/kubernetes.md`.
//!
//! The API server and the controllers are real, and [`kubelet`] simulates the rest of Kubernetes. Starting
//! a control plane is expensive, so each test goes through many steps.

mod api;
mod control_plane;
mod kubelet;
mod mistakes;
mod operator;
mod procedures;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use self::operator::Operator;
use crate::json::list;

/// Checks that exactly the nodes 1 to `count` are members, and that all of them are voters.
fn check_voters(operator: &Operator, count: u64) -> Result<()> {
    let output: Value = operator.run("kubectl exec kv-0 -- kv_client --json member list")?.parse()?;
    let is_voter = |member: &Value| member["role"] == "voter" && member["goal"].is_null();
    let members =
        list(&output["members"]).iter().map(|member| member["id"].as_u64().filter(|_| is_voter(member)));
    ensure!(members.eq((1..=count).map(Some)), "the members are not {count} voters");
    Ok(())
}

/// Checks that the store has the value that the guide writes after the first start.
fn check_data(operator: &Operator) -> Result<()> {
    let value = operator.run("kubectl exec kv-0 -- kv_client get colour")?;
    ensure!(value == "blue\n", "the value is {value:?}");
    Ok(())
}

/// Waits until the PodDisruptionBudget counts `healthy` pods, and returns how many evictions it then allows.
fn allowed_evictions(operator: &Operator, healthy: u32) -> Result<u32> {
    let condition = format!("--for=jsonpath={{.status.currentHealthy}}={healthy}");
    let line = format!(
        "kubectl wait pdb/kv {condition} --timeout=1h --output=jsonpath={{.status.disruptionsAllowed}}"
    );
    operator.run(&line)?.parse().context("the budget has no status")
}
