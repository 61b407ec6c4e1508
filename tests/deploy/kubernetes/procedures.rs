//! Follows the guide from the first start to a restore.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use testkit::setup::{program, run};

use super::api::NAMESPACE;
use super::kubelet::DNS_CACHE_TIME;
use super::operator::{Operator, commands};
use super::{allowed_evictions, check_data, check_voters};
use crate::guide::{CLIENT_TIMEOUT, ETCDCTL_TIMEOUTS};
use crate::sandbox::{Host, repository_path};

/// The pause between two writes of one client. Each write starts a process.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

#[test]
fn every_procedure_in_the_kubernetes_guide_works() -> Result<()> {
    let operator = Operator::start()?;
    start(&operator)?;
    // `apply-secret` must be able to update a Secret that it did not create.
    operator.run("kubectl create secret generic kv-gateway-tls --from-literal=gateway.pem=outdated")?;
    ensure!(operator.follow("Connect an application")? == "colour\nblue\n");
    check_metrics(&operator)?;
    upgrade_under_load(&operator)?;

    operator.follow("Stop all nodes")?;
    operator.follow("Start all nodes again")?;
    check_data(&operator)?;

    replace_volume(&operator)?;
    scale_up_and_down(&operator)?;
    renew_and_revoke(&operator)?;
    back_up_and_restore(&operator)
}

fn start(operator: &Operator) -> Result<()> {
    ensure!(commands("Start a cluster").len() <= 5);
    operator.follow("Start a cluster")?;
    operator.follow("Check the cluster")?;
    check_voters(operator, 3)?;
    ensure!(allowed_evictions(operator, 3)? == 1);
    let files = operator
        .run("kubectl get secret kv-tls -o go-template='{{range $key, $_ := .data}}{{$key}} {{end}}'")?;
    ensure!(files == "admin.pem node-1.pem node-2.pem node-3.pem ", "the Secret has {files}");
    Ok(())
}

/// Checks that the ports that `prometheus.yml` selects serve the metrics of the right program.
fn check_metrics(operator: &Operator) -> Result<()> {
    let config = fs::read_to_string(repository_path("deploy/kubernetes/examples/prometheus.yml"))?;
    let mut ports = config.lines().filter_map(|line| line.trim().strip_prefix("regex: "));
    for (pod, metric) in [("kv-0", "\nkvstore_"), ("deployment/application", "\nkv_gateway_")] {
        let metrics = operator.kubelet.get(pod, ports.next().context("too few jobs")?, "/metrics")?;
        ensure!(metrics.contains(metric), "{pod} serves {metrics}");
    }
    Ok(())
}

/// Returns a `kv_client` command that runs on `host` with the certificate of `user`.
fn kv_client(operator: &Operator, host: &Host, user: &str, words: &[&str]) -> Command {
    let endpoints = [0, 1, 2].map(|ordinal| format!("kv-{ordinal}.kv.{NAMESPACE}.svc:9001")).join(",");
    let mut command = host.command(program().with_file_name("kv_client"));
    command.args(["--endpoints", &endpoints]).arg(CLIENT_TIMEOUT).arg("--tls");
    command.arg(operator.plane.path(&format!("certs/{user}.pem"))).args(words);
    command
}

fn upgrade_under_load(operator: &Operator) -> Result<()> {
    // This delay matters when DNS caches expire at different times. The sandbox has only one DNS server, so the
    // update would succeed without it.
    let delay = "{.spec.containers[0].readinessProbe.initialDelaySeconds}";
    let delay = operator.run(&format!("kubectl get pod kv-0 --output=jsonpath='{delay}'"))?;
    ensure!(delay.parse().is_ok_and(|seconds| Duration::from_secs(seconds) > DNS_CACHE_TIME));

    let host = operator.kubelet.add_host("another-namespace")?;
    let native = |key: &str| Ok(kv_client(operator, &host, "admin", &["put", key, "value"]));
    let etcd = |key: &str| {
        let words = [&["etcdctl", "put", key, "value"][..], &ETCDCTL_TIMEOUTS].concat();
        operator.kubelet.exec("deployment/application", &words)
    };
    operator.kubelet.take_history();
    let is_done = AtomicBool::new(false);
    let (upgrade, writes) = thread::scope(|scope| {
        let native = scope.spawn(|| write_until(&is_done, "native/", native));
        let etcd = scope.spawn(|| write_until(&is_done, "etcd/", etcd));
        let upgrade = operator.follow("Upgrade");
        is_done.store(true, Ordering::Relaxed);
        (upgrade, [("native/", native.join()), ("etcd/", etcd.join())])
    });
    upgrade?;
    let history = operator.kubelet.take_history();
    let expected =
        [2, 1, 0].map(|ordinal| [format!("kv-{ordinal} exited with 0"), format!("kv-{ordinal} is ready")]);
    ensure!(history == expected.concat(), "{history:?}");
    for (prefix, acknowledged) in writes {
        let acknowledged = acknowledged.expect("a writer does not panic")?;
        let stored: u64 =
            operator.run(&format!("kubectl exec kv-0 -- kv_client scan {prefix} --count"))?.trim().parse()?;
        ensure!(acknowledged > 0 && stored == acknowledged, "{stored} of {acknowledged} keys in {prefix}");
    }
    Ok(())
}

/// Writes new keys below `prefix` until `is_done` is set, and returns their number. Fails if a write fails.
fn write_until(is_done: &AtomicBool, prefix: &str, put: impl Fn(&str) -> Result<Command>) -> Result<u64> {
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        let output = run(put(&format!("{prefix}{count}"))?, b"")?;
        ensure!(output.status == 0, "the write of {prefix}{count} failed: {output:?}");
        count += 1;
        thread::sleep(WRITE_PAUSE);
    }
    Ok(count)
}

fn replace_volume(operator: &Operator) -> Result<()> {
    let steps = commands("Replace a lost volume");
    let (lose, replace) = steps.split_at(2);
    operator.run_all(lose)?;
    operator.wait_for_log("kv-1", "id 2 belongs to another data directory")?;
    operator.run_all(replace)?;
    check_voters(operator, 3)?;
    check_data(operator)
}

fn scale_up_and_down(operator: &Operator) -> Result<()> {
    let steps = commands("Scale up");
    let (start_pods, add) = steps.split_at(4);
    operator.run_all(start_pods)?;
    operator.wait_for_log("kv-3", "node 4 is not invited")?;
    operator.wait_for_log("kv-4", "node 5 is not invited")?;
    operator.run_all(add)?;
    check_voters(operator, 5)?;

    let steps = commands("Scale down");
    let (remove, stop_pods) = steps.split_at(1);
    operator.run_all(remove)?;
    // Only the restarted container prints this.
    operator.wait_for_log("kv-4", "kvstore: node 5 was removed")?;
    ensure!(allowed_evictions(operator, 3)? == 0);
    operator.run_all(stop_pods)?;
    check_voters(operator, 3)
}

fn renew_and_revoke(operator: &Operator) -> Result<()> {
    let host = operator.kubelet.add_host(NAMESPACE)?;
    // The client must not find the revocation list beside its certificate, and revoking deletes the original.
    operator
        .run("kvstore certs user alice --can read && mkdir certs/home && cp certs/alice.pem certs/home")?;
    let get = || run(kv_client(operator, &host, "home/alice", &["get", "colour"]), b"");
    ensure!(get()?.status == 0);
    operator.run("kvstore certs revoke alice")?;
    operator.follow("Renew a certificate")?;
    for file in ["gateway.pem", "revoked"] {
        let template = format!(r#"{{{{index .data "{file}" | base64decode}}}}"#);
        operator.run(&format!(
            "kubectl get secret kv-gateway-tls -o go-template='{template}' | cmp - certs/{file}"
        ))?;
    }
    // A Secret must neither lose the revocation list nor get the CA's key.
    operator.run("cp certs/gateway.pem certs/home")?;
    for (arguments, expected) in
        [("certs/home gateway", "restore that file"), ("certs authority", "CA's key")]
    {
        let result = operator.run(&format!("deploy/kubernetes/apply-secret {arguments}"));
        ensure!(result.as_ref().is_err_and(|error| error.to_string().contains(expected)), "{result:?}");
    }

    let renewed = operator.run("openssl x509 -in certs/node-1.pem")?;
    operator.wait_for("kv-0 presents its new certificate", || {
        let mut openssl = host.command("openssl");
        let handshake = openssl.args(["s_client", "-connect", "kv-0.kv:9001"]).output().ok()?;
        String::from_utf8_lossy(&handshake.stdout).contains(&renewed).then_some(())
    })?;
    operator.wait_for("the nodes reject Alice", || {
        get().ok().filter(|output| output.stderr.contains("revoked"))
    })?;
    Ok(())
}

fn back_up_and_restore(operator: &Operator) -> Result<()> {
    let log = operator.follow("Take backups")?;
    let (_, file) = log.trim_end().split_once("file=/backups/").context("the log names no file")?;
    operator.run("kubectl exec kv-0 -- kv_client put colour green")?;
    operator.follow("Stop all nodes")?;
    for line in commands("Restore a backup") {
        operator.run(&line.replace("$BACKUP", file))?;
    }
    check_voters(operator, 3)?;
    check_data(operator)
}
