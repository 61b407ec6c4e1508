//! Snapshots on demand, and their bytes for clients that make backups.
//!
//! A backup is the file of a snapshot, byte for byte, so all that a node does for one is to see that
//! it has a snapshot that is young enough, and to read from it. What "young enough" means: the first
//! request of a backup is a linearizable read, and the snapshot must reach the index that this node
//! had applied when the read was due. So all that was acknowledged before the backup began is in it.
//!
//! One request gives one chunk, which the disk reads beside the loop. A file that is being read stays readable when the node
//! takes a newer snapshot; it is closed with the client's connection, or when the client has asked for
//! nothing more for a while.

use std::collections::BTreeMap;

use crate::replica::transport::{ClientConnection, Responder, Waiter, busy};
use crate::storage::{Disk, OpenSnapshot, Storage, WriteError};
use crate::time::{Duration, Instant};
use crate::types::LogIndex;
use crate::types::account::Account;
use crate::wire::client::{RequestError, ResponseBody};
use crate::wire::entry::SnapshotId;

/// Who waits for a snapshot of this node's.
#[derive(Clone, Copy, Debug)]
struct SnapshotWaiter {
    waiter: Waiter,
    /// It must reach this index.
    at_least: LogIndex,
    /// Its bytes are wanted, too.
    for_backup: bool,
}

/// A request for some bytes.
#[derive(Clone, Copy, Debug)]
struct ChunkRequest {
    waiter: Waiter,
    snapshot: SnapshotId,
    offset: u64,
}

/// A backup's file, open for a client.
#[derive(Debug)]
struct OpenBackup<F> {
    snapshot: OpenSnapshot<F>,
    account: Account,
    /// When bytes of it were asked for last, or given.
    used_at: Instant,
}

/// The demand for snapshots and their bytes.
///
/// Invariants: at most `MAX_WAITERS` wait; those of them that make a backup, the files that are open,
/// and those that are about to be are at most `MAX_BACKUPS` together; a client has one file open at most.
#[derive(Debug)]
pub(super) struct Backups<F> {
    chunk_bytes: usize,
    demands: Vec<SnapshotWaiter>,
    open: BTreeMap<ClientConnection, OpenBackup<F>>,
    asked: Vec<ChunkRequest>,
}

impl<F> Backups<F> {
    /// More who wait for a snapshot are refused as busy.
    const MAX_WAITERS: usize = 64;
    /// More backups at a time are refused as busy.
    pub(super) const MAX_BACKUPS: usize = 4;
    /// Who asks for nothing more for so long gives its place to others. It may go on later, if there is a
    /// place then, and the snapshot is still this node's.
    const MAX_PAUSE: Duration = Duration::from_secs(30);

    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { chunk_bytes, demands: Vec::new(), open: BTreeMap::new(), asked: Vec::new() }
    }

    /// Backups under way, and about to be.
    pub(super) fn len(&self) -> usize {
        self.accounts().count()
    }

    /// Returns the account of each backup that is running or about to start.
    fn accounts(&self) -> impl Iterator<Item = Account> {
        let opening = self.asked.iter().filter(|asked| !self.open.contains_key(&asked.waiter.client));
        let waiting = self.demands.iter().filter(|demand| demand.for_backup);
        let waiters = opening.map(|asked| asked.waiter).chain(waiting.map(|demand| demand.waiter));
        self.open.values().map(|reading| reading.account).chain(waiters.map(|waiter| waiter.account))
    }

    /// Why a client gets no bytes now.
    fn rejection(&self, Waiter { client, account, .. }: Waiter) -> Option<RequestError> {
        let waits = self.asked.iter().any(|asked| asked.waiter.client == client)
            || self.demands.iter().any(|demand| demand.for_backup && demand.waiter.client == client);
        if waits {
            return Some(RequestError::Busy(
                "the next bytes of a backup can be asked for once those before came".to_owned(),
            ));
        }
        let count = self.len();
        let is_full =
            !self.open.contains_key(&client) && !account.may_join(self.accounts(), Self::MAX_BACKUPS);
        is_full.then(|| {
            RequestError::Busy(format!("{count} backups are being made here: ask another node, or later"))
        })
    }

    /// Whether somebody waits for a snapshot that reaches further than this one.
    pub(super) fn wants_beyond(&self, snapshot: Option<SnapshotId>) -> bool {
        let snapshot_index = snapshot.map(|snapshot| snapshot.index);
        self.demands.iter().any(|demand| Some(demand.at_least) > snapshot_index)
    }

    /// Whether [`Self::serve`] has something to do.
    pub(super) fn has_work(&self, snapshot: Option<SnapshotId>) -> bool {
        let snapshot_index = snapshot.map(|snapshot| snapshot.index);
        let is_being_read = |asked: &ChunkRequest| {
            self.open.get(&asked.waiter.client).is_some_and(|reading| reading.snapshot.is_awaited())
        };
        !self.asked.iter().all(is_being_read)
            || self.demands.iter().any(|demand| Some(demand.at_least) <= snapshot_index)
    }

    /// Gives the places of those up who paused for too long. There is a turn soon enough without a timer
    /// of its own: a node that has a snapshot is a member, and wakes for heartbeats or elections.
    fn give_up_idle(&mut self, now: Instant) {
        self.open.retain(|_, reading| now.since(reading.used_at) < Self::MAX_PAUSE);
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.demands.retain(|demand| demand.waiter.client != client);
        self.asked.retain(|asked| asked.waiter.client != client);
        self.open.remove(&client);
    }

    /// Whether the bytes of this snapshot can be had without another.
    pub(super) fn has(
        &self,
        client: ClientConnection,
        snapshot: SnapshotId,
        current: Option<SnapshotId>,
    ) -> bool {
        current == Some(snapshot) || self.has_open(client, snapshot)
    }

    fn has_open(&self, client: ClientConnection, snapshot: SnapshotId) -> bool {
        self.open.get(&client).is_some_and(|reading| reading.snapshot.id() == snapshot)
    }

    /// Queues a request for the bytes from `offset` on, of a snapshot that this node [has](Self::has).
    pub(super) fn request_chunk(
        &mut self,
        now: Instant,
        waiter: Waiter,
        snapshot: SnapshotId,
        offset: u64,
    ) -> Result<(), RequestError> {
        if offset > snapshot.bytes {
            return Err(RequestError::Malformed(format!(
                "offset {offset} in a backup of {} bytes",
                snapshot.bytes
            )));
        }
        if let Some(error) = self.rejection(waiter) {
            return Err(error);
        }
        if let Some(reading) = self.open.get_mut(&waiter.client) {
            reading.used_at = now;
        }
        self.asked.push(ChunkRequest { waiter, snapshot, offset });
        Ok(())
    }

    /// The read with which a backup begins is due: everything up to what is applied belongs in it.
    pub(super) fn begin(&mut self, waiter: Waiter, applied: LogIndex) -> Result<(), RequestError> {
        if let Some(error) = self.rejection(waiter) {
            return Err(error);
        }
        self.open.remove(&waiter.client);
        self.push_demand(SnapshotWaiter { waiter, at_least: applied, for_backup: true })
    }

    /// Makes `waiter` wait for a durable snapshot that reaches the index `at_least`.
    pub(super) fn wait_for_snapshot(
        &mut self,
        waiter: Waiter,
        at_least: LogIndex,
    ) -> Result<(), RequestError> {
        self.push_demand(SnapshotWaiter { waiter, at_least, for_backup: false })
    }

    fn push_demand(&mut self, demand: SnapshotWaiter) -> Result<(), RequestError> {
        let Waiter { account, .. } = demand.waiter;
        if !account.may_join(self.demands.iter().map(|demand| demand.waiter.account), Self::MAX_WAITERS) {
            return Err(busy("too many wait for a snapshot"));
        }
        self.demands.push(demand);
        Ok(())
    }

    /// Rejects all clients that wait for a snapshot, because the disk has no space for one.
    pub(super) fn reject_waiting(&mut self, responder: &mut Responder<'_>) {
        for SnapshotWaiter { waiter, .. } in std::mem::take(&mut self.demands) {
            let why = "the node's disk has no room for a snapshot: free some space".to_owned();
            responder.reject(waiter, RequestError::NoSpace(why));
        }
    }

    /// Answers those whose snapshot is durable, and gives each backup its next bytes.
    pub(super) fn serve(
        &mut self,
        now: Instant,
        storage: &mut Storage<impl Disk<File = F>>,
        responder: &mut Responder<'_>,
    ) -> Result<(), WriteError> {
        self.give_up_idle(now);
        if let Some(snapshot) = storage.snapshot_id() {
            let is_settled = |demand: &mut SnapshotWaiter| demand.at_least <= snapshot.index;
            for SnapshotWaiter { waiter, for_backup, .. } in self.demands.extract_if(.., is_settled) {
                match for_backup {
                    true => self.asked.push(ChunkRequest { waiter, snapshot, offset: 0 }),
                    false => responder.respond(waiter, ResponseBody::SnapshotSaved(snapshot)),
                }
            }
        }
        for mut asked in std::mem::take(&mut self.asked) {
            if !self.give_chunk(now, &mut asked, storage, responder)? {
                self.asked.push(asked);
            }
        }
        Ok(())
    }

    /// False if the disk has not read the chunk yet.
    fn give_chunk(
        &mut self,
        now: Instant,
        asked: &mut ChunkRequest,
        storage: &mut Storage<impl Disk<File = F>>,
        responder: &mut Responder<'_>,
    ) -> Result<bool, WriteError> {
        let client = asked.waiter.client;
        if !self.has_open(client, asked.snapshot) {
            let Some(snapshot) = storage.open_snapshot()? else { return Ok(true) };
            if snapshot.id() != asked.snapshot {
                // A newer one has taken its place in the meantime: the backup begins anew with that.
                (asked.snapshot, asked.offset) = (snapshot.id(), 0);
            }
            self.open.insert(client, OpenBackup { snapshot, account: asked.waiter.account, used_at: now });
        }
        let ChunkRequest { waiter, snapshot, offset } = *asked;
        let reading = self.open.get_mut(&client).expect("it was just put there");
        let read = storage.read_snapshot(&mut reading.snapshot, offset, self.chunk_bytes)?;
        let Some(chunk) = read else { return Ok(false) };
        if offset + chunk.len() as u64 == snapshot.bytes {
            self.open.remove(&client);
        }
        responder.respond(waiter, ResponseBody::BackupChunk { snapshot, offset, chunk });
        Ok(true)
    }
}
