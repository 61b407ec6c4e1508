//! The machines of one run, and the operations on them that mean the same to `kv_etcd` and to etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::path::PathBuf;
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context, Result};
use kv_gateway::api::{
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest, PutRequest,
};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::TIMEOUT;

use super::machine::{self, GRACE, Machine, POLL};
use super::oracle::{Machines, View};
use super::plan::{CLONE, MACHINES, is_second};
use crate::harness::{Ca, initial_cluster};

/// The number of large values that a lagging member has to catch up on.
const BACKLOG_VALUES: usize = 8;
/// The size of each of these values. No two of them fit into one message to a follower.
pub(super) const BACKLOG_VALUE_BYTES: usize = 900_000;

pub(super) struct Fleet {
    pub(super) machines: Vec<Machine>,
    /// The program that a start runs.
    pub(super) program: PathBuf,
    /// The keys that any machine of the first deployment has ever acknowledged.
    pub(super) acknowledged: BTreeSet<String>,
    /// The key that each machine has acknowledged in the latest round, even if it then gave no view.
    pub(super) latest_keys: Vec<(usize, String)>,
    key_count: usize,
    ca: Option<Ca>,
}

impl Fleet {
    /// Creates the machines, and starts none.
    pub(super) fn new(program: PathBuf) -> Result<Self> {
        let machines = (0..MACHINES).map(Machine::new).collect::<Result<_>>()?;
        let (acknowledged, latest_keys) = Default::default();
        Ok(Self { machines, program, acknowledged, latest_keys, key_count: 0, ca: None })
    }

    /// Kills all members, and returns their logs. All must exit before any port is released, or
    /// they would dial the members of another test.
    pub(super) fn shut_down(&mut self) -> String {
        self.machines.iter_mut().for_each(|machine| _ = machine.member.kill());
        self.machines.iter_mut().map(Machine::take_logs).collect()
    }

    pub(super) fn use_tls(&mut self) -> Result<()> {
        let ca = self.ca.insert(Ca::new()?);
        self.machines.iter_mut().try_for_each(|machine| ca.secure_peers(&mut machine.member))
    }

    /// Gives `machine` an `--initial-cluster` that lists `members`, and the given cluster `state`.
    pub(super) fn configure(&mut self, machine: usize, members: &Machines, state: &str) {
        let list = self.initial_cluster(members);
        let options = ["--initial-cluster", &list, "--initial-cluster-state", state];
        self[machine].member.add_options(&options);
    }

    /// Starts `machine`, unless it is running.
    pub(super) fn start(&mut self, machine: usize, is_forced: bool) -> Result<()> {
        if self[machine].member.is_running() {
            return Ok(());
        }
        self.machines[machine].spawn(&self.program, is_forced)
    }

    /// Exchanges the peer addresses of two stopped machines, in their flags too.
    pub(super) fn swap_addresses(&mut self, first: usize, second: usize) -> Result<()> {
        let [first, second] = self.machines.get_disjoint_mut([first, second])?;
        let urls = [first.member.peer_url(), second.member.peer_url()];
        mem::swap(&mut first.member.peer_port, &mut second.member.peer_port);
        for (machine, old_url) in [first, second].into_iter().zip(urls) {
            let new_url = machine.member.peer_url();
            for option in &mut machine.member.options {
                *option = option.replace(&old_url, &new_url);
            }
            machine.former_url = Some(old_url);
        }
        Ok(())
    }

    /// Copies the data directory of `machine`. A write `through` another machine, if given, is in
    /// flight meanwhile, and the copy may or may not have it.
    pub(super) fn copy(&mut self, machine: usize, through: Option<usize>) -> Result<()> {
        let key = self.new_key();
        let client = through.and_then(|through| self[through].connect(GRACE).ok());
        let (copied, written) = thread::scope(|scope| {
            let writer = scope.spawn(|| machine::write(&mut client?, key).ok());
            (self[machine].copy_to(&self[machine].copy_path()), writer.join())
        });
        self.acknowledged.extend(written.expect("a write does not panic").map(|(_, key)| key));
        copied
    }

    pub(super) fn save(&self, through: usize) -> Result<()> {
        let path = self.snapshot_path();
        self[through].member.etcdctl(&["snapshot", "save", &path.to_string_lossy()]).map(drop)
    }

    pub(super) fn restore(&self, machine: usize, members: &Machines) -> Result<()> {
        self[machine].restore(&self.snapshot_path(), &self.initial_cluster(members))
    }

    pub(super) fn add_member(&self, through: usize, machine: usize) -> Result<()> {
        let peer_urls = vec![self[machine].member.peer_url()];
        self[through].connect(TIMEOUT)?.call(&MemberAddRequest { peer_urls, is_learner: false })?;
        Ok(())
    }

    pub(super) fn remove_member(&self, through: usize, machine: usize) -> Result<()> {
        let mut client = self[through].connect(TIMEOUT)?;
        let id = *self.member_ids(through, &mut client)?.get(&machine).context("not a member")?;
        match client.call(&MemberRemoveRequest { id }) {
            // A member of etcd that removes itself may stop before it responds.
            Err(status) if self[through].is_etcd() && status.message.contains("server stopped") => {
                Ok(())
            }
            result => Ok(result.map(drop)?),
        }
    }

    /// Runs `member update` through `machine`, with that machine's current peer URL.
    pub(super) fn update_member(&self, machine: usize) -> Result<()> {
        let member = &self[machine].member;
        let request = MemberUpdateRequest { id: member.id()?, peer_urls: vec![member.peer_url()] };
        self[machine].connect(TIMEOUT)?.call(&request)?;
        Ok(())
    }

    /// Overwrites one key, which clients never read, with [`BACKLOG_VALUES`] large values.
    pub(super) fn write_backlog(&self, through: usize) -> Result<()> {
        let mut client = self[through].connect(TIMEOUT)?;
        let value = vec![1; BACKLOG_VALUE_BYTES].into();
        let put = PutRequest { key: "backlog".into(), value, ..Default::default() };
        (0..BACKLOG_VALUES).try_for_each(|_| Ok(client.call(&put).map(drop)?))
    }

    /// Gives the members that have just started a short time to become ready.
    pub(super) fn wait_for_starts(&self) {
        while self.machines.iter().any(Machine::is_starting) {
            thread::sleep(POLL);
        }
    }

    /// Writes through each member that is ready, and then reads from each. Returns the views of
    /// those that responded to each call within `timeout`.
    pub(super) fn round(&mut self, timeout: Duration) -> Vec<View> {
        let mut writers = Vec::new();
        for machine in 0..MACHINES {
            if self[machine].is_ready()
                && let Ok(mut client) = self[machine].connect(timeout)
                && let Ok(written) = machine::write(&mut client, self.new_key())
            {
                if !is_second(machine) {
                    self.acknowledged.insert(written.1.clone());
                }
                writers.push((machine, client, written));
            }
        }
        self.latest_keys =
            writers.iter().map(|(machine, _, (_, key))| (*machine, key.clone())).collect();
        let views = writers.into_iter().filter_map(|(machine, mut client, written)| {
            let (writes, header) = machine::read(&mut client).ok()?;
            let members = self.member_ids(machine, &mut client).ok()?.into_keys().collect();
            let (is_forced, has_conflict) = (self[machine].is_forced, self[machine].has_conflict());
            Some(View { machine, written, writes, members, header, is_forced, has_conflict })
        });
        views.collect()
    }

    /// Returns the machines in `views` that have every write that the first deployment has
    /// acknowledged.
    pub(super) fn with_all_writes(&self, views: &[View]) -> Machines {
        let has_all = |view: &&View| {
            let keys = BTreeSet::from_iter(view.writes.iter().map(|(_, key)| key));
            self.acknowledged.iter().all(|key| keys.contains(key))
        };
        views.iter().filter(has_all).map(|view| view.machine).collect()
    }

    /// Lists the members with a `client` of the machine `through`, and returns the id of each by
    /// its machine.
    pub(super) fn member_ids(
        &self,
        through: usize,
        client: &mut GrpcClient,
    ) -> Result<BTreeMap<usize, u64>> {
        let members = client.call(&MemberListRequest { linearizable: true })?.members;
        let ids = members.iter().map(|listed| {
            let machine = (0..MACHINES).find(|machine| {
                is_second(*machine) == is_second(through)
                    && listed.peer_urls.iter().any(|url| self[*machine].has_had_url(url))
            });
            // A clone may still list the URL of its original.
            let machine = machine.or(is_second(through).then_some(CLONE));
            Ok((machine.context("a member has an unknown URL")?, listed.id))
        });
        ids.collect()
    }

    fn snapshot_path(&self) -> PathBuf {
        self[0].member.directory.path().join("snapshot")
    }

    fn initial_cluster(&self, machines: &Machines) -> String {
        initial_cluster(machines.iter().map(|machine| &self[*machine].member))
    }

    fn new_key(&mut self) -> String {
        self.key_count += 1;
        format!("k{}", self.key_count)
    }
}

impl Index<usize> for Fleet {
    type Output = Machine;

    fn index(&self, machine: usize) -> &Machine {
        &self.machines[machine]
    }
}

impl IndexMut<usize> for Fleet {
    fn index_mut(&mut self, machine: usize) -> &mut Machine {
        &mut self.machines[machine]
    }
}
