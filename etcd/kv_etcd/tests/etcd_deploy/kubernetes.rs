//! Checks that a real kube-apiserver accepts the manifests in `etcd/deploy/kubernetes`. No pod runs
//! here: `etcd/machines/manifests.py` runs the manifests under a kubelet.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_deploy_tests::sandbox::{output_of, repository_path};
use kvstore_local_cluster::{Port, free_ports};
use kvstore_testkit::kubernetes::{TOKEN, apiserver_command};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{ChildGuard, eventually, program};
use tempfile::TempDir;

/// The label `enforce` would apply only to pods. `warn` also applies to the pod templates in other
/// objects.
const RESTRICTED_NAMESPACE: &str = "
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels:
    pod-security.kubernetes.io/warn: restricted
";

#[test]
fn kube_apiserver_accepts_the_manifests_at_the_restricted_pod_security_level() -> Result<()> {
    ["kube-apiserver", "kubectl", "openssl"].into_iter().for_each(require_program);
    let server = ApiServer::start()?;
    server.create(RESTRICTED_NAMESPACE, &[])?;
    let read =
        |name: &str| fs::read_to_string(repository_path("etcd/deploy/kubernetes").join(name));
    for name in
        ["kvstore.yaml", "examples/sidecar.yaml", "examples/backup.yaml", "examples/restore.yaml"]
    {
        server.create(&read(name)?, &["--dry-run=server"]).context(name)?;
    }

    // These edits show that the check notices a misspelled field, and a violation of the security
    // level.
    for (old, new, expected) in [
        ("fsGroup:", "fsGrup:", "unknown field"),
        ("runAsNonRoot: true", "", "violate PodSecurity"),
    ] {
        let result = server.create(&read("kvstore.yaml")?.replace(old, new), &["--dry-run=server"]);
        ensure!(
            result.as_ref().is_err_and(|error| error.to_string().contains(expected)),
            "{result:?}"
        );
    }
    Ok(())
}

#[test]
fn members_do_not_mount_the_key_of_root() -> Result<()> {
    let manifest = fs::read_to_string(repository_path("etcd/deploy/kubernetes/kvstore.yaml"))?;
    let secrets_of = |kind: &str| -> Vec<String> {
        let line = format!("\nkind: {kind}\n");
        let objects = manifest.split("\n---\n").filter(|object| object.contains(&line));
        let settings =
            objects.flat_map(str::lines).filter_map(|line| line.split_once("secretName: "));
        settings.map(|(_, name)| name.to_owned()).collect()
    };
    assert_eq!(secrets_of("StatefulSet"), ["kv-tls"]);
    assert_eq!(secrets_of("Deployment"), ["kv-root"]);
    Ok(())
}

/// A kube-apiserver that stores its objects in `kv_etcd`.
struct ApiServer {
    processes: Vec<ChildGuard>,
    /// The ports of the API server, and of the member for clients and for peers.
    ports: Vec<Port>,
    /// The working directory of all programs.
    directory: TempDir,
}

impl ApiServer {
    fn start() -> Result<Self> {
        let mut server =
            Self { processes: Vec::new(), ports: free_ports(3)?, directory: TempDir::new()? };
        let [port, client_port, peer_port] = [0, 1, 2].map(|index| server.ports[index].number());

        let url = format!("http://127.0.0.1:{client_port}");
        let mut member = Command::new(program().with_file_name("kv_etcd"));
        member.args([
            "--unsafe-no-fsync",
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        member.arg(format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"));
        server.spawn(member, "ready to serve client requests")?;

        let apiserver = apiserver_command(server.directory.path(), port, &url)?;
        server.spawn(apiserver, "Serving securely on")?;
        eventually("a ready API server", || {
            output_of(server.kubectl().args(["get", "--raw=/readyz"])).ok()
        })?;
        Ok(server)
    }

    /// Starts a program, and waits until it prints `ready_text`.
    fn spawn(&mut self, mut command: Command, ready_text: &str) -> Result<()> {
        let path = self.directory.path().join(format!("{}.log", self.processes.len()));
        let file = File::create(&path)?;
        command.current_dir(self.directory.path()).env_remove("RUST_LOG");
        self.processes.push(ChildGuard(command.stdout(file.try_clone()?).stderr(file).spawn()?));
        let log = || fs::read_to_string(&path).unwrap_or_default();
        let started = eventually(ready_text, || log().contains(ready_text).then_some(()));
        started.with_context(log)
    }

    /// Returns a `kubectl` command that ignores the user's configuration, and fails on any warning.
    fn kubectl(&self) -> Command {
        let mut command = Command::new("kubectl");
        command
            .current_dir(self.directory.path())
            .env("HOME", self.directory.path())
            .env_remove("KUBECONFIG");
        command.arg(format!("--server=https://127.0.0.1:{}", self.ports[0].number()));
        command.args(["--certificate-authority=cert.pem", "--token", TOKEN]);
        command.args(["--namespace=shop", "--warnings-as-errors"]);
        command
    }

    /// Runs `kubectl create` with `options` on the objects in `manifest`.
    fn create(&self, manifest: &str, options: &[&str]) -> Result<()> {
        fs::write(self.directory.path().join("manifest.yaml"), manifest)?;
        output_of(self.kubectl().args(["create", "--filename=manifest.yaml"]).args(options))
            .map(drop)
    }
}
