//! Simulated clients. They use the real client `Dispatcher`, with a workload of a few hot keys and
//! unique values.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore::client::WriteId;
use kvstore::client::unstable::dispatcher::{Dispatcher, LinkId};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_protocol::client::users::Secret;
use kvstore_protocol::client::{ExportId, ExportStep, Operation};

use super::coordination::Coordinator;
use super::node::{Connection, address, id_of};
use super::operations::Asked;
use super::plan::ClientPlan;
use super::rng::Rng;
use super::users;

/// The number of operations on a key before a new key replaces it. This keeps the linearizability
/// search short.
const OPERATIONS_PER_KEY: u64 = 150;
/// About one in this many puts is replaced by an addition.
const PUTS_PER_ADDITION: u64 = 5;
/// The key of all additions. No other write uses it, but scans read it.
const COUNTER: &str = "k-count";

/// A client's end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLink {
    pub(crate) node: usize,
    /// `None` until the node has accepted the connection.
    pub(crate) connection: Option<Connection>,
}

/// The part of a backup that a client has downloaded.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) export: ExportId,
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_complete: bool,
}

/// A simulated client, across restarts of its process.
pub(crate) struct SimClient {
    /// The number of times the client has restarted.
    pub(crate) life: u64,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) links: BTreeMap<LinkId, ClientLink>,
    /// The operation in flight.
    pub(crate) operation: Option<usize>,
    /// A named write with an unknown outcome, to be retried with the same id.
    pub(crate) doubtful: Option<usize>,
    pub(crate) wake_at: Option<Instant>,
    /// Whether the client knew a healthy node when its operation began.
    pub(crate) knew_core: bool,
    /// The request ids of the operation's attempts, if it is a write.
    pub(crate) attempts: Vec<u64>,
    /// When one of those attempts was last rejected as `Busy`.
    pub(crate) busy_at: Option<Instant>,
    pub(crate) backup: Option<Backup>,
    pub(crate) coordinator: Coordinator,
    /// The token that the client has sent last, until it logs in again.
    pub(crate) token: Option<Secret>,
    name: Option<ClientName>,
    next_sequence: u64,
    /// The last value seen for each key, used as the expected value of a compare-and-set.
    seen: BTreeMap<Bytes, Option<Bytes>>,
}

/// The generator of client requests.
pub(crate) struct Workload {
    plan: ClientPlan,
    nodes: usize,
    /// The member addresses with which new clients are configured.
    pub(crate) known: Vec<String>,
    pub(crate) rng: Rng,
    uses: Vec<u64>,
    values: u64,
}

impl SimClient {
    pub(crate) fn new(index: usize, workload: &mut Workload) -> Self {
        let is_named = workload.rng.chance(workload.plan.named_per_million);
        let name = is_named.then(|| format!("client {index}"));
        Self {
            life: 0,
            dispatcher: workload.dispatcher(index),
            links: BTreeMap::new(),
            operation: None,
            doubtful: None,
            wake_at: None,
            knew_core: false,
            attempts: Vec::new(),
            busy_at: None,
            backup: None,
            token: None,
            coordinator: Coordinator::default(),
            name: name.map(|name| ClientName::new(name.as_bytes()).expect("a short name")),
            next_sequence: 1,
            seen: BTreeMap::new(),
        }
    }

    /// Restarts the client with a new dispatcher. It keeps its name and sequence number.
    pub(crate) fn begin_life(&mut self, dispatcher: Dispatcher) {
        self.life += 1;
        self.dispatcher = dispatcher;
        self.links.clear();
        self.backup = None;
        self.token = None;
        self.coordinator = Coordinator::default();
        self.operation = None;
        self.wake_at = None;
    }

    /// Returns the id of the next write, or `None` if this client has no name.
    pub(crate) fn next_identity(&mut self) -> Option<WriteId> {
        let client = ClientId::Named(self.name.clone()?);
        self.next_sequence += 1;
        Some(WriteId { client, sequence: Sequence(self.next_sequence - 1) })
    }

    /// Records the value that the client saw for a key.
    pub(crate) fn see(&mut self, key: Bytes, value: Option<Bytes>) {
        self.seen.insert(key, value);
    }
}

impl Workload {
    pub(crate) fn new(plan: ClientPlan, nodes: usize, rng: Rng) -> Self {
        let uses = vec![0; plan.keys];
        Self { plan, nodes, known: (0..nodes).map(address).collect(), rng, uses, values: 0 }
    }

    /// Returns a new dispatcher for a client.
    pub(crate) fn dispatcher(&mut self, client: usize) -> Dispatcher {
        let mut dispatcher = self.anonymous_dispatcher();
        if self.plan.has_users {
            users::set_user(client, &mut dispatcher, &mut self.rng);
        }
        dispatcher
    }

    /// Returns a new dispatcher that knows a random, non-empty subset of the nodes.
    fn anonymous_dispatcher(&mut self) -> Dispatcher {
        let known = self.rng.between(1, self.known.len() as u64) as usize;
        let endpoints = self.rng.shuffled(&self.known);
        if self.plan.embeds_node {
            let mut dispatcher = Dispatcher::new(&endpoints[..1], self.rng.u64());
            dispatcher.rely_on_relay();
            return dispatcher;
        }
        Dispatcher::new(&endpoints[..known], self.rng.u64())
    }

    /// Draws the pause before a client's next request.
    pub(crate) fn pause(&mut self) -> Duration {
        self.rng.around(self.plan.think)
    }

    /// Draws the timeout of a client's next request.
    pub(crate) fn timeout(&mut self) -> Duration {
        self.rng.duration(self.plan.min_timeout, self.plan.timeout)
    }

    /// Gives all later requests a deadline close to `timeout`, and stops status, transfer and new
    /// backup requests.
    pub(crate) fn be_patient(&mut self, timeout: Duration) {
        (self.plan.min_timeout, self.plan.timeout) = (timeout * 2 / 3, timeout);
        self.plan.mix[7] = 0;
    }

    fn key(&mut self) -> Bytes {
        let slot = self.rng.index(self.uses.len());
        self.uses[slot] += 1;
        Bytes::from(format!("k{slot}.{}", self.uses[slot] / OPERATIONS_PER_KEY))
    }

    fn value(&mut self) -> Bytes {
        self.values += 1;
        let value = format!("value {}", self.values);
        let padding = if self.rng.chance(self.plan.large_per_million) {
            self.rng.below(3_000) as usize
        } else {
            0
        };
        Bytes::from(value + &".".repeat(padding))
    }

    /// Draws a client's next request. A client with an unfinished backup usually continues it.
    pub(crate) fn draw(&mut self, client: &SimClient) -> Asked {
        if let Some(&Backup { export, ref bytes, is_complete }) =
            client.backup.as_ref().filter(|_| self.rng.chance(700_000))
        {
            let read = ExportStep::Read { export, offset: bytes.len() as u64 };
            return Asked::Backup(if is_complete { ExportStep::End { export } } else { read });
        }
        match self.rng.weighted(&self.plan.mix) {
            0 => {
                let (key, value) = (self.key(), self.value());
                Asked::Write(if self.values.is_multiple_of(PUTS_PER_ADDITION) {
                    Operation::Add {
                        key: COUNTER.into(),
                        amount: value.len() as i64 - 9,
                        ttl_ms: None,
                    }
                } else {
                    Operation::Put { key, value, ttl_ms: None }
                })
            }
            1 => Asked::Write(Operation::Delete { key: self.key() }),
            2 => {
                let key = self.key();
                let expected = client.seen.get(&key).cloned().flatten();
                Asked::Write(Operation::CompareAndSet {
                    key,
                    expected,
                    new: self.value(),
                    ttl_ms: None,
                })
            }
            3 => Asked::Get { key: self.key(), stale: false },
            4 => Asked::Get { key: self.key(), stale: true },
            kind @ (5 | 6) => {
                let prefix =
                    if self.rng.chance(500_000) { Bytes::from_static(b"k") } else { self.key() };
                Asked::Scan { prefix, limit: self.rng.between(1, 12) as u32, stale: kind == 6 }
            }
            _ => match self.rng.below(3) {
                0 => Asked::Status,
                1 => Asked::Transfer { to: id_of(self.rng.index(self.nodes)) },
                _ => Asked::Backup(ExportStep::Begin),
            },
        }
    }
}
