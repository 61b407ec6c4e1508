//! Starts a member: reads its data directory, surveys the other members, and does what the rules
//! decide.
//!
//! | module | responsibility |
//! |---|---|
//! | `rules` | the decision, as a pure function of the local state and a survey |
//! | `local` | what the rules know about the local member |
//! | `advice`, `shell` | the messages with the commands that repair a member, and their quoting |
//! | `report`, `survey` | what the members report about themselves, and how to ask them |
//! | `directory`, `etcd_files` | our files and etcd's in the data directory |
//! | `plan`, `proposal` | a new cluster that is empty or has etcd's data, and its summary |
//! | `comparison`, `progress` | whose copy of etcd's data is imported, and the import's log lines |
//! | `check` | the checks of an import, without a start |
//! | `successor` | a new cluster that has the data of a local log |
//! | `set_aside` | the size of the data that no node uses any more |
//! | `watchdog` | the same rules while the node runs |
//!
//! All functions in this module block. They must tolerate that the process is killed at any point.

mod advice;
mod check;
mod comparison;
mod directory;
mod etcd_files;
mod local;
mod plan;
mod progress;
mod proposal;
mod report;
mod rules;
mod set_aside;
mod shell;
mod successor;
mod survey;
mod watchdog;

use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Context, Result, bail, ensure};
use kvstore::unstable::{NodeContext, NodeKey, PeerEntry, Server, ServerConfig, take_ports};
use kvstore_core::types::ClusterId;
use kvstore_wire::entry::MemberRecord;

use self::advice::Advice;
pub use self::check::check_conversion;
use self::directory::{Contents, Directory, Marker, Store};
use self::local::Local;
use self::report::Report;
use self::rules::Decision;
pub(super) use self::set_aside::SetAside;
use self::survey::Surveyor;
pub(super) use self::watchdog::{Restart, Watchdog};
use super::peer_address;
use super::settings::Settings;
use kv_gateway::url::Url;

/// How long an ordinary restart waits for survey responses. Members that respond later are left to
/// the watchdog.
const RESTART_SURVEY_TIMEOUT: Duration = Duration::from_millis(200);
/// The first pause between two surveys. It grows with the time that the member has waited.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two surveys.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// How long a member waits for other members before it first logs the reason.
const FIRST_LOG_DELAY: Duration = Duration::from_millis(500);
/// How often a member logs again why it cannot serve.
const LOG_PERIOD: Duration = Duration::from_secs(5);
/// How long a member keeps responding to surveys after it has rejected another member's proposal.
/// This lets the other member report the conflict too, even if it has only just started.
const CONFLICT_LINGER: Duration = Duration::from_millis(500);

/// The inputs of a start, and the node's settings as far as they are decided.
struct Start<'a> {
    settings: &'a Settings,
    directory: Directory,
    /// The store, if there is one on which a node could run.
    store: Option<Store>,
    /// Whether `--force-new-cluster` is set, and has neither acted nor been rejected yet.
    may_force: bool,
    surveyor: Surveyor,
    config: ServerConfig,
}

/// Binds the peer ports, prepares the data directory and creates the node. Blocks while the start
/// depends on other members, and logs which ones it waits for. Overwrites the node's id, advertised
/// address, peers and directory in `config`. The caller must run the returned watchdog for as long
/// as the node runs.
///
/// # Errors
/// Fails if a port or the directory is unusable, or if starting could lose data or create a second
/// cluster.
pub(super) fn open(
    settings: &Settings,
    config: ServerConfig,
    context: NodeContext,
) -> Result<(Server, Watchdog)> {
    let ports = take_ports(&config, &context).context("--listen-peer-urls")?;
    let directory = Directory::lock(&settings.data_dir, config.storage_options())?;
    let surveyor = Surveyor::new(&config, &context);
    let mut start = Start { settings, directory, store: None, may_force: false, surveyor, config };
    let local = start.read_directory()?;
    let local = start.prepare(local)?;
    let Start { directory, store, surveyor, config, .. } = start;
    let Store { storage, recovered, restored_state } =
        store.expect("a member that may run has a store");
    let config = ServerConfig {
        node: recovered.node,
        advertise: local.report.address.clone(),
        data_dir: directory.store_path(),
        ..config
    };
    let context = NodeContext { restored_state, ..context };
    let server = Server::open(&config, context, ports, storage, recovered, rand::random())?;
    Ok((server, Watchdog { directory, surveyor, local }))
}

impl Start<'_> {
    /// Opens the store, and returns what the rules need to know about this member.
    fn read_directory(&mut self) -> Result<Local> {
        let Contents { store, mut report, defect } = self.directory.open()?;
        self.store = store;
        if !self.settings.force_new_cluster {
            self.directory.remove(Marker::Forced)?;
        } else if self.directory.has(Marker::Forced) {
            let advice = Advice::new(self.settings, &self.directory.path);
            log::warn!("{}", advice.ignored_flag("it was set at the last start too"));
        } else {
            self.may_force = true;
        }
        let mut peers = self.listed_peers();
        let mut plan = None;
        if report.configuration.is_none() && defect.is_none() {
            match self.directory.joined_peers()? {
                Some(joined) => peers.extend(joined),
                None => plan = self.plan()?,
            }
            ensure!(
                plan.is_some() || !peers.is_empty(),
                "the data directory is empty, and --initial-cluster lists no other member to join. \
                 Check that --data-dir is mounted, or use the list that etcdctl printed when it \
                 added this member"
            );
        }
        if let Some(plan) = &mut plan {
            let store = self.directory.empty_store(self.store.take(), plan.local)?;
            self.directory.supersede_etcd()?;
            plan.pin_min_revision(&self.directory)?;
            report = self.store.insert(store).report();
            report.note.proposal = Some(plan.proposal(report.note.sender));
            peers = plan.peers();
        }
        let mut local = Local { peers, defect, ..self.describe(report)? };
        if let Some(plan) = &plan {
            local.report.address = plan.address();
            local.report.note.history.left_out = plan.left_out.clone();
        }
        // Forcing a cluster of one would discard no member, so the flag acts there only if the
        // store is a clone or is damaged.
        let is_forceable = local.report.records().len() > 1
            || local.report.record_at(&local.report.address).is_none()
            || local.defect.is_some();
        local.report.note.is_forcing =
            self.may_force && is_forceable && local.report.configuration.is_some();
        Ok(Local { plan, has_flag: self.settings.force_new_cluster, ..local })
    }

    /// Builds the member's local state from the `report` about its log, the settings, and the
    /// marker files in the data directory.
    fn describe(&mut self, mut report: Report) -> Result<Local> {
        if let Some(private_key) = self.directory.private_key() {
            self.surveyor.private_key = private_key;
            report.key = Some(NodeKey::new(private_key).public());
        }
        let Self { settings, directory, .. } = &*self;
        let record = report.record(report.id());
        let recorded = record.iter().flat_map(|record| record.addresses());
        let known = recorded.filter(|address| self.advertises(address)).last();
        let flagged =
            known.map_or_else(|| main_address(&settings.advertise_peer_urls), str::to_owned);
        report.address = peer_address::choose(flagged, record, &settings.listen_peer_urls);
        report.note.process = self.surveyor.process;
        report.note.history = directory.read(Marker::History)?.unwrap_or_default();
        report.note.rejoins_as = directory.read(Marker::Unverified)?;
        Ok(Local {
            report,
            addresses: settings.advertise_peer_urls.iter().map(Url::address).collect(),
            yielded_to: directory.read(Marker::Yielded)?,
            advice: Advice::new(settings, &directory.path),
            is_reachable: !self.config.is_loopback(),
            ..Local::default()
        })
    }

    /// Carries out the decisions of the rules until the node may run. Returns the member's state at
    /// that point.
    fn prepare(&mut self, mut local: Local) -> Result<Local> {
        let began = Instant::now();
        let mut log_at = began + FIRST_LOG_DELAY;
        loop {
            local.waited = began.elapsed();
            local.earlier.retain(|_, heard_at| heard_at.elapsed() < survey::TIMEOUT);
            self.surveyor.add_callers(&mut local);
            self.surveyor.prepare(&local);
            let is_restart = local.report.configuration.is_some()
                && !local.report.is_copy()
                && !local.report.note.is_forcing
                && local.defect.is_none();
            let timeout = if is_restart { RESTART_SURVEY_TIMEOUT } else { Duration::MAX };
            let survey = self.surveyor.survey(&local, timeout);
            // A member may have started during the survey, which can take seconds.
            self.surveyor.add_callers(&mut local);
            match rules::decide(&local, &survey) {
                Decision::Run | Decision::Alert(_) | Decision::Renew(..) => {
                    if local.report.records().len() > 1 {
                        self.set_peers(self.listed_peers());
                    }
                    break;
                }
                Decision::Form(proposals) => {
                    self.form(local.plan.take().expect("only a plan is formed"), &proposals)?;
                    break;
                }
                Decision::Force => {
                    self.force(&local.report)?;
                    break;
                }
                Decision::Resume(records) => {
                    self.resume(&local.report, records)?;
                    break;
                }
                Decision::Join(record, cluster) => {
                    self.join(&record, &cluster)?;
                    // A member that has moved keeps its new address, so that the leader records it.
                    if record.addresses().all(|address| address != local.report.address) {
                        local.report.address = record.address;
                    }
                    break;
                }
                Decision::Fail(message) => {
                    // Ignore a failure to record the flag: if the store is missing, a later start
                    // has nothing to force.
                    _ = self.use_up_flag();
                    if local.plan.is_some() {
                        thread::sleep(CONFLICT_LINGER);
                    }
                    bail!(message)
                }
                Decision::Yield { address, message } => {
                    _ = self.use_up_flag();
                    self.directory.record(Marker::Yielded, &address);
                    bail!(message)
                }
                Decision::Suspend(reason) => {
                    local.report.note.rejoins_as = Some(self.directory.suspend(reason)?)
                }
                Decision::RejectForce(reason) => {
                    self.use_up_flag()?;
                    log::warn!("{}", local.advice.ignored_flag(&reason));
                    local.report.note.is_forcing = false;
                }
                Decision::Wait(reason) if log_at <= Instant::now() => {
                    log::warn!("{reason}");
                    log_at = Instant::now() + LOG_PERIOD;
                }
                Decision::Wait(_) => thread::sleep((local.waited / 20).clamp(MIN_PAUSE, MAX_PAUSE)),
            }
            if let Some(plan) = &mut local.plan {
                plan.update_digests(&survey.reports);
                local.report.note.proposal = Some(plan.proposal(local.report.note.sender));
            }
            local.earlier.extend(survey.heard_by(&local));
        }
        self.finish(local)
    }

    /// Records that the start has succeeded, and returns the member's state on its final store.
    fn finish(&mut self, local: Local) -> Result<Local> {
        self.directory.finish_start()?;
        self.use_up_flag()?;
        let mut running = self
            .describe(self.store.as_ref().expect("a member that may run has a store").report())?;
        running.report.note.is_running = true;
        running.peers = self.directory.joined_peers()?.unwrap_or_default();
        running.report.address = local.report.address;
        // A slower member of a new cluster still has to compare its proposal with this one.
        running.report.note.proposal = local.report.note.proposal;
        self.surveyor.prepare(&running);
        Ok(running)
    }

    /// Records that `--force-new-cluster`, if it is set, has acted or was rejected. Otherwise a
    /// supervisor would restart the node until the other members happen to be down, and the flag
    /// would then act.
    fn use_up_flag(&mut self) -> Result<()> {
        if mem::take(&mut self.may_force) {
            self.directory.write(Marker::Forced, &true)?;
        }
        Ok(())
    }

    /// Prepares an empty store for the member that has `record` in `cluster`.
    fn join(&mut self, record: &MemberRecord, cluster: &Report) -> Result<()> {
        let others = cluster.member_addresses().filter(|address| *address != record.address);
        let peers = Vec::from_iter(others.map(str::to_owned));
        if self.store.as_ref().is_some_and(Store::has_log) {
            log::warn!(
                "this member sets its data aside, and receives that of the member at {}. Any \
                 writes that only this member had are gone",
                cluster.address
            );
        }
        self.store = Some(self.directory.joining_store(self.store.take(), record, &peers)?);
        self.set_peers(peers);
        self.config.bootstrap.join = true;
        Ok(())
    }

    /// Returns whether `address` is the `HOST:PORT` of one of this member's advertised peer URLs.
    fn advertises(&self, address: &str) -> bool {
        self.settings.advertise_peer_urls.iter().any(|url| url.address() == address)
    }

    /// Returns the addresses of the other members in `--initial-cluster`.
    fn listed_peers(&self) -> Vec<String> {
        let others =
            self.settings.initial_cluster.iter().filter(|(name, _)| **name != self.settings.name);
        others
            .map(|(_, urls)| main_address(urls))
            .filter(|address| !self.advertises(address))
            .collect()
    }

    /// Sets the addresses that the node dials in addition to those in its log.
    fn set_peers(&mut self, peers: Vec<String>) {
        self.config.peers =
            peers.into_iter().map(|address| PeerEntry { node: None, address }).collect();
    }
}

/// Returns the `HOST:PORT` at which the other members dial a member that has the peer URLs `urls`.
fn main_address(urls: &[Url]) -> String {
    urls.iter().min().map_or_default(Url::address)
}

/// Returns a new cluster id that response headers show as `short_id`.
///
/// etcd derives its cluster id from the settings, so a restored cluster has the id of the old one.
/// Our nodes compare 64 more bits, which are random, so that members of the two never exchange
/// entries.
fn new_cluster_id(short_id: u64) -> ClusterId {
    cluster_id(short_id, rand::random())
}

/// Returns the cluster id that response headers show as `short_id`, and whose other 64 bits are
/// `random`.
fn cluster_id(short_id: u64, random: u64) -> ClusterId {
    ClusterId(u128::from(random ^ short_id) << 64 | u128::from(random))
}
