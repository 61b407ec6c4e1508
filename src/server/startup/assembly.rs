//! Assembles a node from its configuration, its ports and its recovered data.

use std::sync::{Arc, mpsc};

use kvstore_core::time::{Clock, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::{Resolver, TcpDriver};
use kvstore_raft as raft;
use kvstore_storage::{Recovered, Storage};
use kvstore_store::StateMachine;
use kvstore_wire::cluster_version::VersionRange;
use log::{info, warn};
use mio::{Events, Poll, Registry, Waker};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::config::{RollbackPolicy, ServerConfig, Tenancy};
use super::context::NodeContext;
use super::error::StartError;
use super::listen_address::{Listeners, Ports};
use super::loading::LoadingResponder;
use crate::replica::{self, Budget, Replica};
use crate::server::event_loop::housekeeping::{
    Housekeeping, JournalUpkeep, ListenName, Monitoring,
};
use crate::server::event_loop::{Reactor, Server, WAKER};
use crate::server::message_bus::MessageBus;
use crate::server::metrics::ElectionSteps;
use crate::server::node::{self, Node};
use crate::server::peers::{self, LocalIdentity, NodeKey, Peers};

impl Server {
    /// Creates the node, listens on its ports and starts dialling the other nodes. `seed` must be
    /// random.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn open(
        config: &ServerConfig,
        context: NodeContext,
        ports: Ports,
        mut storage: Storage,
        recovered: Recovered,
        seed: [u8; 32],
    ) -> Result<Self, StartError> {
        if let Some(removed) = StartError::of_removed(&recovered, &config.data_dir) {
            return Err(removed);
        }
        let clock = Clock::start();
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKER)?;
        let wake: Wake = Arc::new(move || waker.wake().expect("failed to wake the event loop"));
        let NodeContext { control, handle, monitor, restored_state } = context;
        storage.start_workers(control.threads(), &wake)?;
        if let Some(handle) = &handle {
            handle.set_wake(Arc::clone(&wake));
        }
        let mut housekeeping = Housekeeping {
            has_tls: ports.listeners.encryption.credential().is_some(),
            memory: (config.tenancy == Tenancy::OwnProcess).then(|| config.memory.clone()),
            measure_at: Instant::ZERO,
            check_directory_at: Instant::ZERO,
            rejected_writes: 0,
            has_warned_of_clock: false,
            report_at: handle.is_some().then_some(Instant::ZERO),
            journal: JournalUpkeep::default(),
            listen_name: ListenName::new(&config.listen, ports.address()?),
            monitoring: monitor
                .map(|monitor| Monitoring::new(monitor, config.tenancy == Tenancy::OwnProcess)),
        };
        let Ports { listeners, mut responder } = ports;
        let sockets = (listeners, &mut responder, poll.registry());
        let mut node =
            create_node(config, sockets, storage, recovered, restored_state, seed, &clock)?;
        node.bus.handle = handle;
        // This schedules a save of the journal, which has just recorded the start.
        housekeeping.journal.step(clock.now(), &mut node.replica);
        let reactor = Reactor {
            poll,
            // One poll reports every socket, so that events from thousands of clients cannot crowd
            // out a leader's event and delay its heartbeats.
            events: Events::with_capacity(node.bus.connections.limits.max.event_sources()),
            wake,
            names: Resolver::new(control.threads()),
            // A lookup that finds the queue full waits for the turn that the earlier one has caused.
            looked_up: mpsc::sync_channel(1),
        };
        control.set_wake(Some(Arc::clone(&reactor.wake)));
        // The first poll must not sleep through a request that has arrived during the recovery.
        (reactor.wake)();
        Ok(Self {
            clock,
            reactor,
            node,
            housekeeping,
            directory: config.data_dir.display().to_string(),
            control,
            rollback_policy: config.rollback_policy,
            is_leaving: false,
            _responder: Box::new(responder),
        })
    }
}

/// Loads the replica, and creates the message bus that takes over `ports` from `responder` and
/// registers them with `registry`.
fn create_node(
    config: &ServerConfig,
    (ports, responder, registry): (Listeners, &mut LoadingResponder, &Registry),
    mut storage: Storage,
    recovered: Recovered,
    restored_state: Option<StateMachine>,
    seed: [u8; 32],
    clock: &Clock,
) -> Result<Node, StartError> {
    let mut random = StdRng::from_seed(seed);
    let key = NodeKey::new(storage.private_key(random.random())?);
    let high_water_mark = recovered.peers.clone();
    let Recovered { node, incarnation, boot, .. } = recovered;
    let mut replica = Replica::new(
        replica_options(config, random.random()),
        storage,
        recovered,
        restored_state,
        &mut || clock.now(),
    )?;
    if ports.encryption.credential().is_some() {
        replica.note_tls();
    }
    check_key(config, &replica, &key)?;
    check_lone_node(config, &replica)?;
    let joins = config.bootstrap.join;
    if let Some(advice) = config.join_advice.filter(|_| !joins && config.peers.is_empty()) {
        // An invited node may join at any time, unless this one has no fixed address.
        let records = replica.configuration().into_iter().flat_map(|latest| latest.records());
        let is_reachable = !config.bootstrap.takes_free_port;
        if records.filter(|record| is_reachable || record.directory.is_some()).count() > 1 {
            let node = replica.reports().names().label(node);
            return Err(StartError::Grown(replica::second_cluster_risk(&node, advice)));
        }
        replica.note_lone_bootstrap(advice);
    }
    responder.release_listeners();
    let now = clock.now();
    replica.journal().set_wall_clock(now, Clock::unix_time());
    replica.journal().open(now);
    // The only member of a cluster that is about to grow, as after a restore, lists the new nodes.
    let is_growing = joins && replica.configuration().is_some_and(|it| it.records().len() == 1);
    if !is_growing {
        peers::warn_of_list(&config.peers, replica.configuration(), replica.reports().names());
    }
    warn_of_memory(config);
    let entries = config.peers.clone();
    let mut driver = TcpDriver::listen(registry.try_clone()?, ports.main)?;
    for port in ports.further {
        driver.also_listen(port)?;
    }
    if let Some(side) = ports.side {
        driver.listen_for_http(side)?;
    }
    let limits = config
        .tenancy
        .limits(entries.len())
        .within(Budget::for_memory(config.memory.initial_bytes()), config.tls.is_some());

    let identity = LocalIdentity {
        node,
        incarnation,
        key,
        boot,
        last_index: replica.durable_index(),
        advertise: config.advertise.clone(),
        versions: VersionRange::SUPPORTED,
    };
    let mut peers = Peers::new(
        identity,
        config.timing.heartbeat,
        entries,
        node::membership(&replica),
        &high_water_mark,
        random.random(),
    );
    peers.set_replacement_advice(config.replacement_advice);
    peers.configure_bootstrap(config.bootstrap, config.is_loopback());
    if config.rollback_policy == RollbackPolicy::ProgramResolves {
        peers.leave_rollbacks_to_program();
    }
    let mut bus = MessageBus::new(Box::new(driver), peers, limits, ports.encryption, now);
    bus.connections.port_role = config.role;
    bus.steps = ElectionSteps::new(boot, clock.unix_origin(), replica.started());
    Ok(Node::new(bus, replica, config.timing.heartbeat, now))
}

/// Fails if the log records a different key for this node. A cluster's only member is exempt, and
/// records its new key itself.
fn check_key(config: &ServerConfig, replica: &Replica, key: &NodeKey) -> Result<(), StartError> {
    let local = replica.raft().member();
    if let Some(configuration) = replica.configuration()
        && configuration.members().count() > 1
        && let Some(record) = configuration.record(local.id)
        && record.member() == Some(local)
        && record.key.is_some_and(|recorded| recorded != key.public())
    {
        let others = peers::addresses_except(configuration, local.id);
        return Err(StartError::WrongKey {
            directory: config.data_dir.display().to_string(),
            advice: (config.replacement_advice)(local.id, &others),
        });
    }
    Ok(())
}

/// Fails if a node without a fixed address needs other members, which could not find it.
fn check_lone_node(config: &ServerConfig, replica: &Replica) -> Result<(), StartError> {
    let voters = replica.configuration().into_iter().flat_map(|latest| latest.voters());
    let others = voters.filter(|voter| voter.id != config.node).count();
    if config.bootstrap.takes_free_port && others > 0 {
        return Err(StartError::NotAlone { directory: config.data_dir.display().to_string() });
    }
    Ok(())
}

fn warn_of_memory(config: &ServerConfig) {
    if config.max_data_bytes > replica::default_max_data_bytes(config.memory.initial_bytes()) {
        warn!(
            "the quota of {} bytes exceeds the default for this node's {} bytes of memory: puts \
             may be rejected below the quota, for example during a backup",
            config.max_data_bytes,
            config.memory.initial_bytes()
        );
    }
    if config.tenancy == Tenancy::OwnProcess && !kvstore_process::resources::has_huge_pages() {
        info!(
            "transparent huge pages are off, which slows failover with much data; see \
             docs/internals/failover.md"
        );
    }
}

fn replica_options(config: &ServerConfig, seed: u64) -> replica::ReplicaOptions {
    replica::ReplicaOptions {
        snapshots: replica::SnapshotOptions::for_log(config.snapshot_log_bytes),
        address: config.advertise.clone(),
        raft: raft::Config {
            heartbeat: config.timing.heartbeat,
            election_min: config.timing.election_min,
            election_max: config.timing.election_max,
            resumes_leadership: true,
            detects_on_demand: config.timing.detects_on_demand(),
            ..raft::Config::new(kvstore_wire::entry::Member::default(), seed)
        },
        sessions: kvstore_store::SessionLimits::STANDARD,
        versions: VersionRange::SUPPORTED,
        upgrade_after: config.upgrade_after,
        slow_call: config.slow_call,
        users: config.users.clone(),
        max_watches: config.max_watches,
        memory_bytes: config.memory.initial_bytes(),
        max_data_bytes: config.max_data_bytes,
        fsync: config.fsync,
        contact_of: config.contact_of,
    }
}
