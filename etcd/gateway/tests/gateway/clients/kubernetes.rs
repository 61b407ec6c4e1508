//! Runs kube-apiserver on the gateway, with the certificates and options that kubeadm gives to
//! etcd. `kubernetes.py` generates the load and checks the results.
//!
//! By default the leader is killed twice and frozen once. `KUBERNETES_SECONDS=600` spreads ten
//! kills and three freezes over ten minutes, which is long enough for kube-apiserver to compare its
//! caches with the store.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Result, ensure};
use kvstore_local_cluster::{Cluster, free_ports};
use kvstore_testkit::kubernetes::{TOKEN, apiserver_command};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{run, running};

use super::{Process, run_with_faults, source};
use crate::harness::Gateway;

const COMPACTION_SECONDS: u32 = 5;

#[test]
fn kube_apiserver_does_not_notice_leader_kills_and_freezes() -> Result<()> {
    ["kube-apiserver", "kubeadm", "openssl", "python3"].into_iter().for_each(require_program);
    let (mut cluster, _) = running(3)?;
    let directory = tempfile::tempdir()?;
    let gateway = start_gateway(directory.path(), &cluster)?;
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let mut apiserver = start_apiserver(directory.path(), port, &gateway)?;

    let mut load = Command::new("python3");
    load.arg("-u").arg(source("kubernetes.py")).current_dir(directory.path());
    load.args([format!("--port={port}"), format!("--token={TOKEN}")]);
    load.arg(format!("--compaction-seconds={COMPACTION_SECONDS}"));
    match env::var("KUBERNETES_SECONDS") {
        Ok(seconds) => load.args(["--kills=10", "--freezes=3", "--seconds", &seconds]),
        Err(_) => load.args(["--kills=2", "--freezes=1", "--seconds=4"]),
    };
    run_with_faults(load, &mut cluster).inspect_err(|_| println!("{}", apiserver.tail()))
}

fn start_gateway(directory: &Path, cluster: &Cluster) -> Result<Gateway> {
    // Without an address and a version, kubeadm looks for a default route and asks the internet.
    let config = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n\
         localAPIEndpoint: {{advertiseAddress: 192.0.2.1}}\nnodeRegistration: {{name: test}}\n---\n\
         apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n\
         kubernetesVersion: v1.34.0\ncertificatesDir: {:?}\n",
        directory.join("pki")
    );
    fs::write(directory.join("kubeadm.yaml"), config)?;
    for certificate in ["etcd-ca", "etcd-server", "apiserver-etcd-client"] {
        let mut kubeadm = Command::new("kubeadm");
        kubeadm
            .args(["init", "phase", "certs", certificate, "--config"])
            .arg(directory.join("kubeadm.yaml"));
        let output = run(kubeadm, b"")?;
        ensure!(output.status == 0, "{output:?}");
    }
    let option =
        |name, file| format!("--{name}={}", directory.join("pki/etcd").join(file).display());
    let certificate = option("cert-file", "server.crt");
    let key = option("key-file", "server.key");
    let cas = option("trusted-ca-file", "ca.crt");
    Gateway::start_with(cluster, &[&certificate, &key, &cas, "--client-cert-auth=true"])
}

fn start_apiserver(directory: &Path, port: u16, gateway: &Gateway) -> Result<Process> {
    let mut command =
        apiserver_command(directory, port, &format!("https://127.0.0.1:{}", gateway.port()))?;
    command.args([
        "--etcd-cafile=pki/etcd/ca.crt",
        "--etcd-certfile=pki/apiserver-etcd-client.crt",
        "--etcd-keyfile=pki/apiserver-etcd-client.key",
    ]);
    command.arg(format!("--etcd-compaction-interval={COMPACTION_SECONDS}s"));
    // With this variable, kube-apiserver panics if a cache differs from the store.
    command.env("KUBE_WATCHCACHE_CONSISTENCY_CHECKER", "true");
    let mut apiserver = Process::start(command)?;
    apiserver.wait_for("Serving securely on")?;
    Ok(apiserver)
}
