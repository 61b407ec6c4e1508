//! Checks what happens after an operator's mistakes and after the loss of several volumes.

use anyhow::{Result, ensure};

use super::operator::{Operator, commands};
use super::{allowed_evictions, check_data, check_voters};

const MANIFEST: &str = "deploy/kubernetes/kvstore.yaml";

#[test]
fn mistakes_on_kubernetes_are_explained_and_never_start_a_second_cluster() -> Result<()> {
    let operator = Operator::start()?;
    check_that_invalid_manifests_fail(&operator)?;
    start_in_order(&operator)?;
    start_without_a_certificate_and_with_the_wrong_owner(&operator)?;
    update_with_a_misspelled_variable(&operator)?;
    break_all_pods(&operator)?;
    lose_two_volumes(&operator)?;
    update_while_pods_are_not_ready(&operator)?;
    restore_from_the_third_volume(&operator)?;
    lose_all_volumes(&operator)
}

/// Shows that the tests would notice a misspelled field, or a violation of the pod security level.
fn check_that_invalid_manifests_fail(operator: &Operator) -> Result<()> {
    for (edit, expected) in
        [("s/fsGroup:/fsGrup:/", "unknown field"), ("/runAsNonRoot/d", "violate PodSecurity")]
    {
        let result = operator.run(&format!("sed '{edit}' {MANIFEST} | kubectl apply --dry-run=server -f -"));
        ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(expected)), "{result:?}");
    }
    Ok(())
}

/// Shows the deadlock of the default `podManagementPolicy`: the node and the controller wait for each other.
/// The pod is created before its Secret.
fn start_in_order(operator: &Operator) -> Result<()> {
    operator.run(&format!("sed '/podManagementPolicy/d' {MANIFEST} | kubectl apply -f -"))?;
    operator.run("kubectl wait --for=create pod/kv-0 --timeout=1h")?;
    operator.run("kvstore certs init prod kv-0.kv kv-1.kv && deploy/kubernetes/apply-secret certs")?;
    operator.wait_for_log("kv-0", "no cluster yet: no link yet to kv-1.kv")?;
    check_not_bootstrapped(operator, "kv-0")?;
    operator.wait_for("the controller waits for kv-0", || {
        let log = operator.plane.log("kube-controller-manager");
        log.contains("StatefulSet is waiting for Pod to be Running and Ready").then_some(())
    })?;
    ensure!(operator.run("kubectl get pods --output=name")? == "pod/kv-0\n");
    operator.run("kubectl delete statefulset/kv pod/kv-0 --ignore-not-found").map(drop)
}

fn start_without_a_certificate_and_with_the_wrong_owner(operator: &Operator) -> Result<()> {
    let claim = r#"{ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "data-kv-1" }, "spec": {
        "storageClassName": "nfs", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } } }"#;
    operator.run(&format!("echo '{claim}' | kubectl create -f - && kubectl apply -f {MANIFEST}"))?;
    check_error(operator, "kv-1", &["Permission denied", "/var/lib/kvstore/data", "KVSTORE_NODE_DATA_DIR"])?;
    check_error(operator, "kv-2", &["node-3.pem", "KVSTORE_NODE_TLS"])?;

    operator.run("kvstore certs node 3 kv-2.kv && deploy/kubernetes/apply-secret certs")?;
    operator.run("kubectl delete pvc data-kv-1 --wait=false && kubectl delete pod kv-1")?;
    operator.follow("Check the cluster")?;
    check_voters(operator, 3)
}

fn update_with_a_misspelled_variable(operator: &Operator) -> Result<()> {
    operator.kubelet.take_history();
    operator.run("kubectl set env statefulset/kv KVSTORE_NODE_PEER=kv-0.kv:9001")?;
    check_error(operator, "kv-2", &["KVSTORE_NODE_PEER ", "KVSTORE_NODE_PEERS"])?;
    ensure!(allowed_evictions(operator, 2)? == 0);
    check_data(operator)?;
    operator.follow("Undo a failed update")?;
    let history = operator.kubelet.take_history();
    ensure!(history.iter().all(|line| line.starts_with("kv-2 ")), "{history:?}");
    Ok(())
}

/// Gives all pods a template with which they cannot start, and then corrects it.
fn break_all_pods(operator: &Operator) -> Result<()> {
    operator.run("kubectl set env statefulset/kv KVSTORE_NODE_PEER=kv-0.kv:9001")?;
    operator.wait_for_log("kv-2", "KVSTORE_NODE_PEER ")?;
    operator.run("kubectl delete pod kv-0 kv-1")?;
    for pod in ["kv-0", "kv-1"] {
        operator.wait_for_log(pod, "KVSTORE_NODE_PEER ")?;
    }
    operator.run("kubectl rollout undo statefulset/kv")?;
    operator.wait_for_log("kv-2", "listening on")?;
    operator.follow("Resume a stalled update")?;
    check_data(operator)
}

/// Loses a majority of the volumes while the third node is down, so that it cannot warn the empty nodes.
fn lose_two_volumes(operator: &Operator) -> Result<()> {
    operator.follow("Stop all nodes")?;
    operator.run("kubectl delete pvc data-kv-0 data-kv-1 && kubectl scale statefulset/kv --replicas=2")?;
    for pod in ["kv-0", "kv-1"] {
        // The line lists the missing nodes in order, so these two have reached each other.
        operator.wait_for_log(pod, "no cluster yet: no link yet to kv-2.kv")?;
        check_not_bootstrapped(operator, pod)?;
    }
    operator.run("kubectl scale statefulset/kv --replicas=3")?;
    for pod in ["kv-0", "kv-1"] {
        operator.wait_for_log(pod, "belongs to another data directory")?;
        check_not_bootstrapped(operator, pod)?;
    }
    Ok(())
}

/// Confirms the guide's warning that an update stops the last pod even if the others are not ready.
fn update_while_pods_are_not_ready(operator: &Operator) -> Result<()> {
    operator.kubelet.take_history();
    operator.run(commands("Forbid a second bootstrap")[0])?;
    let has_stopped = || operator.kubelet.take_history().iter().any(|line| line.starts_with("kv-2 exited"));
    operator.wait_for("the update stops kv-2", || has_stopped().then_some(()))
}

fn restore_from_the_third_volume(operator: &Operator) -> Result<()> {
    operator.follow("Stop all nodes")?;
    let replacement = commands("Recover from the loss of most volumes")[0];
    for line in commands("Restore a backup") {
        operator.run(if line.starts_with("sed ") { replacement } else { line })?;
    }
    check_voters(operator, 3)?;
    check_data(operator)
}

fn lose_all_volumes(operator: &Operator) -> Result<()> {
    operator.follow("Stop all nodes")?;
    // Applying the manifest starts three pods again, and must keep `KVSTORE_NODE_JOIN`.
    operator.run(&format!("kubectl delete pvc --all && kubectl apply -f {MANIFEST}"))?;
    operator.wait_for_log("kv-0", "--join forbids a bootstrap")?;
    check_not_bootstrapped(operator, "kv-0")
}

/// Checks that a pod's container fails with a single line that contains all of `words`.
fn check_error(operator: &Operator, pod: &str, words: &[&str]) -> Result<()> {
    let line = operator.wait_for_log(pod, words[0])?;
    ensure!(line.starts_with("kvstore: ") && words.iter().all(|word| line.contains(word)), "{line}");
    Ok(())
}

fn check_not_bootstrapped(operator: &Operator, pod: &str) -> Result<()> {
    let reason = operator.kubelet.get(pod, "kvstore-http", "/readyz")?;
    ensure!(reason.trim_end() == "not bootstrapped", "{pod} reports {reason:?}");
    Ok(())
}
