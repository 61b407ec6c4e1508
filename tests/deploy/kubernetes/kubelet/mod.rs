//! A stand-in for the kubelet, the scheduler, DNS and storage. It runs each Pod object in the sandbox, and
//! reports its status to the API server.

mod container;
mod dns;
mod fields;
mod pod;
mod probe;
mod volumes;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use self::dns::Dns;
use self::pod::Pod;
use self::volumes::Storage;
use super::api::{Api, Objects};
use crate::json::text;
use crate::sandbox::{Host, Image, Network};

/// The name of the Node object to which every pod is bound.
pub(super) const NODE_NAME: &str = "machine";
/// How long the DNS caches of a real cluster keep a record, or the absence of one.
pub(super) const DNS_CACHE_TIME: Duration = Duration::from_secs(30);
/// How many times faster than in a real cluster the DNS caches expire and the readiness probes run.
const SPEED_UP: u32 = 10;
/// The pause between two passes over all pods.
const SYNC_PERIOD: Duration = Duration::from_millis(50);

/// The resources that all pods share.
struct Machine {
    api: Api,
    image: Image,
    network: Network,
    storage: Storage,
}

/// The state that the kubelet's thread shares with the test.
struct State {
    /// The pods by UID. They are declared first so that they are dropped before the network.
    pods: BTreeMap<String, Pod>,
    objects: Objects,
    dns: Dns,
    machine: Machine,
    /// The lines `POD is ready` (once per pod) and `POD exited with CODE` (after its deletion), in order.
    history: Vec<String>,
    /// The error that stopped the kubelet's thread.
    failure: Option<anyhow::Error>,
}

impl State {
    fn sync(&mut self) -> Result<()> {
        let objects = self.objects.all();
        self.pods.retain(|uid, _| objects.iter().any(|object| object["metadata"]["uid"] == *uid));
        for object in objects {
            let context = format!("pod {}", object["metadata"]["name"]);
            let pod = match self.pods.entry(text(&object["metadata"]["uid"]).to_owned()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Pod::admit(&object).context(context.clone())?),
            };
            pod.sync(&object, &self.machine, &mut self.history).context(context)?;
        }
        self.dns.sync(&self.machine.network)
    }

    /// Finds a pod by its name, or by its owner in a form such as `job/backup`.
    fn pod(&self, target: &str) -> Result<&Pod> {
        let is_target = |pod: &&Pod| match target.split_once('/') {
            Some((_kind, owner)) => pod.name().starts_with(&format!("{owner}-")),
            None => pod.name() == target,
        };
        self.pods.values().find(is_target).with_context(|| format!("there is no pod {target}"))
    }
}

/// Runs pods on a thread until it is dropped.
pub(super) struct Kubelet {
    state: Arc<Mutex<State>>,
    /// The thread exits when the sender is dropped.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Kubelet {
    pub(super) fn start(api: Api) -> Result<Self> {
        let (objects, dns, storage) = (api.watch("api/v1", "pods")?, Dns::new(&api)?, Storage::new(&api)?);
        let machine = Machine { api, image: Image::build()?, network: Network::new()?, storage };
        let state =
            State { pods: BTreeMap::new(), objects, dns, machine, history: Vec::new(), failure: None };
        let state = Arc::new(Mutex::new(state));
        let (shared, (sender, stop)) = (Arc::clone(&state), mpsc::channel());
        let thread = thread::spawn(move || {
            while stop.recv_timeout(SYNC_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let mut state = shared.lock().expect("the test has not panicked");
                state.failure = state.sync().err();
                if state.failure.is_some() {
                    break;
                }
            }
        });
        Ok(Self { state, thread: Some((sender, thread)) })
    }

    /// Fails if the kubelet has stopped, for example because of an unknown field or a failed liveness probe.
    pub(super) fn check(&self) -> Result<()> {
        match &self.state().failure {
            Some(error) => bail!("the kubelet failed: {error:#}"),
            None => Ok(()),
        }
    }

    /// Returns the lines that were added to [`State::history`] since the last call.
    pub(super) fn take_history(&self) -> Vec<String> {
        std::mem::take(&mut self.state().history)
    }

    /// Returns the output of a pod's main container, including that from before its restarts.
    pub(super) fn log(&self, target: &str) -> Result<String> {
        Ok(self.state().pod(target)?.log())
    }

    /// Returns a command that runs `words` in a pod's main container.
    pub(super) fn exec(&self, target: &str, words: &[&str]) -> Result<Command> {
        self.state().pod(target)?.exec(words)
    }

    /// Returns the body of an HTTP response from a pod's named port, whatever its status.
    pub(super) fn get(&self, target: &str, port: &str, path: &str) -> Result<String> {
        let state = self.state();
        state.pod(target)?.get(&state.machine.network, port, path)
    }

    /// Adds a host that resolves names as a pod in `namespace` does.
    pub(super) fn add_host(&self, namespace: &str) -> Result<Host> {
        self.state().machine.network.add_host("client", &dns::resolver_settings(namespace))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the kubelet has not panicked")
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            // The thread has already printed its panic, if any.
            let _ = thread.join();
        }
    }
}
