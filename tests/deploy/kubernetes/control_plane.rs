//! A real kube-apiserver and kube-controller-manager. They store their objects in a node behind a gateway.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use kvstore_support::local_cluster::{Port, free_ports};
use serde_json::json;
use tempfile::TempDir;
use testkit::kubernetes::{TOKEN, apiserver_command};
use testkit::setup::{ChildGuard, eventually, program};

use super::api::{Api, NAMESPACE};
use crate::sandbox::{output_of, repository_path};

/// The controllers that the manifests and the guide's commands need.
const CONTROLLERS: &str = "statefulset,endpointslice,disruption,pvc-protection,deployment,replicaset,job,\
                           garbagecollector";

/// The control plane, with one Node and a namespace that enforces the `restricted` pod security level.
pub(super) struct ControlPlane {
    processes: Vec<ChildGuard>,
    ports: Vec<Port>,
    /// Holds the logs and `kubeconfig`. It is also the operator's working directory, with a link to `deploy`.
    directory: TempDir,
}

impl ControlPlane {
    pub(super) fn start() -> Result<Self> {
        let mut plane = Self { processes: Vec::new(), ports: free_ports(3)?, directory: TempDir::new()? };
        std::os::unix::fs::symlink(repository_path("deploy"), plane.path("deploy"))?;
        let [node, gateway, port] = [0, 1, 2].map(|index| plane.ports[index].number());
        plane.write_kubeconfig(port)?;
        plane.spawn_line(&format!("kvstore --id 1 --port {node} --unsafe-no-fsync"), "elected leader")?;
        plane.spawn_line(&format!("kv_gateway --port {node} --listen {gateway}"), "listening on")?;
        let apiserver =
            apiserver_command(plane.directory.path(), port, &format!("http://127.0.0.1:{gateway}"))?;
        plane.spawn(&apiserver, "Serving securely on")?;
        plane.spawn_line("kubectl proxy --unix-socket=api.socket", "Starting to serve")?;
        // The controller manager gives up if the API server is not ready within 10 seconds.
        eventually("a ready API server", || plane.api().is_ready().then_some(()))?;
        // The log of the StatefulSet controller says which pod it is waiting for.
        let manager = format!(
            "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
             --controllers={CONTROLLERS} --vmodule=stateful_set_control=4"
        );
        plane.spawn_line(&manager, "Starting stateful set controller")?;
        plane.create_first_objects()?;
        Ok(plane)
    }

    pub(super) fn api(&self) -> Api {
        Api(self.path("api.socket"))
    }

    /// Returns the path of a file in the operator's working directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the output of one of the control plane's programs.
    pub(super) fn log(&self, program: &str) -> String {
        fs::read_to_string(self.path(&format!("{program}.log"))).unwrap_or_default()
    }

    /// Returns a command in the operator's environment. Its process is killed when the calling thread exits.
    pub(super) fn command(&self, name: impl AsRef<Path>) -> Result<Command> {
        let path = env::var_os("PATH").context("PATH is not set")?;
        let path = [program().with_file_name("")].into_iter().chain(env::split_paths(&path));
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(name.as_ref()).current_dir(self.directory.path());
        command.env_clear().env("PATH", env::join_paths(path)?).env("HOME", self.directory.path());
        command.env("KUBECONFIG", self.path("kubeconfig")).stdin(Stdio::null());
        Ok(command)
    }

    fn spawn_line(&mut self, line: &str, ready_text: &str) -> Result<()> {
        let mut words = line.split(' ');
        self.spawn(Command::new(words.next().context("an empty line")?).args(words), ready_text)
    }

    /// Starts the program of `command` with its arguments, and waits until it prints `ready_text`.
    fn spawn(&mut self, command: &Command, ready_text: &str) -> Result<()> {
        let name = command.get_program().to_string_lossy();
        let log = File::create(self.path(&format!("{name}.log")))?;
        let process =
            self.command(&*name)?.args(command.get_args()).stdout(log.try_clone()?).stderr(log).spawn()?;
        self.processes.push(ChildGuard(process));
        eventually(&format!("the start of {name}"), || self.log(&name).contains(ready_text).then_some(()))
            .with_context(|| self.log(&name))
    }

    fn write_kubeconfig(&self, port: u16) -> Result<()> {
        let cluster =
            json!({ "server": format!("https://127.0.0.1:{port}"), "certificate-authority": "cert.pem" });
        let context = json!({ "cluster": "test", "user": "test", "namespace": NAMESPACE });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "test", "user": { "token": TOKEN } }],
            "contexts": [{ "name": "test", "context": context }],
            "current-context": "test",
        });
        Ok(fs::write(self.path("kubeconfig"), config.to_string())?)
    }

    fn create_first_objects(&self) -> Result<()> {
        // `enforce` applies only to pods. `warn` also applies to the pod templates in other objects.
        let labels = json!({
            "pod-security.kubernetes.io/enforce": "restricted",
            "pod-security.kubernetes.io/warn": "restricted",
        });
        let objects = json!({ "apiVersion": "v1", "kind": "List", "items": [
            { "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": NAMESPACE, "labels": labels } },
            { "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "name": "default" } },
            { "apiVersion": "v1", "kind": "Node", "metadata": { "name": super::kubelet::NODE_NAME } },
        ] });
        fs::write(self.path("first.json"), objects.to_string())?;
        output_of(self.command("kubectl")?.args(["create", "--filename=first.json"])).map(drop)
    }
}
