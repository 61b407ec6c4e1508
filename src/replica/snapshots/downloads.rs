//! Serves backups. The download of one is an *export*: the whole state in the format of etcd's
//! snapshot file.
//!
//! The first request is a linearizable read, so the file contains every write that was acknowledged
//! before it. The node then keeps a clone of the state, and a background thread
//! [encodes](super::encoder) each chunk when the client requests it. Nothing is written to disk. No
//! chunk is sent until the [`Verification`] allows it.
//!
//! A *local* export is for a node that has lost its data directory. The node cannot know which of
//! its entries are committed, so it applies all of them to the clone. It checks the clone's digest,
//! but waits for no confirmation.
//!
//! A download belongs to an account and not to a connection, because a client can reconnect, and a
//! proxy runs several exports over one connection.

use std::ops::Range;
use std::sync::mpsc::{Receiver, TryRecvError};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Account;
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::client::users::AuthError;
use kvstore_protocol::client::{ExportId, RequestError, RequestResult};
use kvstore_raft::Config;
use kvstore_storage::Storage;
use kvstore_store::StateMachine;

use super::Verification;
use super::encoder::Encoder;
use crate::replica::transport::{ClientConnection, Responder, Waiter, at_limit, busy};

/// The maximum number of concurrent downloads.
const MAX_DOWNLOADS: usize = 4;
/// A download ends if its client requests no chunk for this long.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// After a pause of this length, a download is the first to be cancelled when memory is short.
const IDLE: Duration = Duration::from_secs(1);
/// How long a download whose connection has closed may resume before a new one can replace it.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);

enum Stage {
    /// A background job has the encoder.
    Encoding(Receiver<RequestResult<Encoder>>),
    Ready(Encoder),
}

struct Download {
    account: Account,
    /// The connection of the latest request, or `None` if it has closed.
    client: Option<ClientConnection>,
    /// The index up to which a majority must confirm the state: that of the clone, or 0 for a local
    /// export.
    index: LogIndex,
    stage: Stage,
    /// The file and the position of its latest chunk, once the first chunk is encoded.
    position: Option<(ExportId, Range<u64>)>,
    /// The request that waits for a chunk, with the chunk's offset.
    request: Option<(Waiter, u64)>,
    /// When the download began, last sent a chunk, or lost its connection.
    /// `None` stands for the current turn.
    used_at: Option<Instant>,
    /// Whether memory has been short during this download. If so, no other download can begin
    /// unless this one is idle.
    is_short_of_memory: bool,
    /// Whether the download no longer needs its clone of the state.
    is_ended: bool,
    /// The bytes that the state stored when it was cloned, and the total bytes that it had dropped
    /// from its history by then.
    stored_bytes: u64,
    dropped_bytes: u64,
}

/// A download whose client has passed the permission check, and has begun to receive data.
pub(crate) struct StartedDownload {
    pub(crate) export: ExportId,
    pub(crate) client: ClientConnection,
    /// The client's user, if authentication is on.
    pub(crate) user: Option<String>,
}

/// The running downloads, oldest first.
///
/// Invariant: at most [`MAX_DOWNLOADS`] downloads hold a slot. A download that has ended holds its
/// slot until its background job has finished, so that clients cannot fill the queue of jobs.
pub(crate) struct Downloads {
    chunk_bytes: usize,
    running: Vec<Download>,
    exports_begun: u64,
    /// The downloads that have started in this turn.
    started: Vec<StartedDownload>,
}

impl Downloads {
    /// Creates the list. A backup is sent in chunks of `chunk_bytes`.
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { chunk_bytes, running: Vec::new(), exports_begun: 0, started: Vec::new() }
    }

    /// Returns the downloads that have started since the last call.
    pub(crate) fn take_started(&mut self) -> Vec<StartedDownload> {
        std::mem::take(&mut self.started)
    }

    /// Returns whether no download keeps a clone of the state.
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Returns the downloads that have not ended, oldest first.
    fn open(&self) -> impl Iterator<Item = &Download> {
        self.running.iter().filter(|download| !download.is_ended)
    }

    /// Returns the index of the newest download that still needs its clone.
    pub(super) fn newest_index(&self) -> Option<LogIndex> {
        self.open().map(|download| download.index).max()
    }

    /// Returns the name, current use and maximum of the limit on downloads.
    pub(crate) fn limit(&self) -> (&'static str, usize, usize) {
        ("exports", self.slots().count(), MAX_DOWNLOADS)
    }

    /// Returns the account of each download that holds a slot.
    fn slots(&self) -> impl Iterator<Item = Account> {
        let holds_slot = |download: &&Download| {
            !download.is_ended || matches!(download.stage, Stage::Encoding(_))
        };
        self.running.iter().filter(holds_slot).map(|download| download.account)
    }

    /// Starts an export of `state` on `node`, which is this node. `waiter` gets the first chunk,
    /// and the log line about the download names `user`. If `authorize` is given, the export is
    /// local: it also applies the rest of the log in `storage`, and fails unless `authorize`
    /// accepts the resulting state. The user then comes from `authorize`, because `state` may
    /// predate the login.
    pub(crate) fn begin_export(
        &mut self,
        now: Instant,
        (waiter, user): (Waiter, Option<String>),
        (node, authorize): (
            NodeId,
            Option<
                impl FnOnce(&StateMachine) -> Result<Option<String>, AuthError> + Send + 'static,
            >,
        ),
        verification: Verification,
        state: &StateMachine,
        storage: &mut Storage,
    ) -> RequestResult {
        self.free_capacity(now, waiter.account)?;
        let number = self.exports_begun;
        self.exports_begun += 1;
        let chunk_bytes = self.chunk_bytes;
        let encode = move |state: StateMachine, user| {
            Encoder::new(
                ExportId { node, index: state.index(), number },
                user,
                state,
                chunk_bytes,
                &verification,
            )
        };
        let index = if authorize.is_some() { LogIndex::ZERO } else { state.index() };
        let mut clone = state.clone();
        let job = match authorize {
            Some(authorize) => storage.replay_entries(clone.index().next(), move |batches| {
                for batch in batches {
                    for entry in &batch? {
                        clone.replay(entry);
                    }
                }
                Ok(authorize(&clone).map(|user| encode(clone, user)).map_err(RequestError::from))
            }),
            None => storage.run_in_background(move || Ok(encode(clone, user))),
        };
        self.running.push(Download {
            account: waiter.account,
            client: Some(waiter.client),
            index,
            stage: Stage::Encoding(job),
            position: None,
            request: Some((waiter, 0)),
            used_at: Some(now),
            is_short_of_memory: false,
            is_ended: false,
            stored_bytes: state.stored_bytes(),
            dropped_bytes: state.changes().dropped_bytes(),
        });
        Ok(())
    }

    /// Ends abandoned downloads, those of `account` first, until another download of `account` can
    /// begin. Fails, and ends none, if that is not enough.
    fn free_capacity(&mut self, now: Instant, account: Account) -> RequestResult {
        let all = 0..self.running.len();
        let mut abandoned = Vec::from_iter(all.filter(|at| self.running[*at].is_abandoned(now)));
        abandoned.sort_by_key(|at| self.running[*at].account != account);
        for at in &abandoned {
            if self.check_capacity(now, account).is_ok() {
                break;
            }
            self.running[*at].is_ended = true;
        }
        let result = self.check_capacity(now, account);
        if result.is_err() {
            for at in abandoned {
                self.running[at].is_ended = false;
            }
        }
        result
    }

    /// Fails unless there is a slot and memory for another download of `account`.
    fn check_capacity(&self, now: Instant, account: Account) -> RequestResult {
        if !account.may_join(self.slots(), MAX_DOWNLOADS) {
            let count = self.slots().count();
            return Err(at_limit(
                "exports",
                &format!("this node is already serving {count} exports, so try another node"),
            ));
        }
        if self.open().any(|other| other.is_short_of_memory && other.pause(now) < IDLE) {
            return Err(at_limit(
                "exports",
                "this node has no memory for another download, so try another node",
            ));
        }
        Ok(())
    }

    /// Queues a request for the chunk at `offset` of the export `id`. That must be the latest chunk
    /// or the next one.
    pub(crate) fn read(&mut self, waiter: Waiter, id: ExportId, offset: u64) -> RequestResult {
        let has_chunk = |download: &&mut Download| {
            download
                .chunk_of(waiter, id)
                .is_some_and(|chunk| offset == chunk.start || offset == chunk.end)
        };
        let download = self.running.iter_mut().find(has_chunk).ok_or_else(|| {
            RequestError::Malformed(format!(
                "this node has no such download at offset {offset}. It cancels a download that \
                 pauses for {} s, or that needs too much memory beside others",
                MAX_PAUSE.as_secs()
            ))
        })?;
        if download.request.is_some() {
            return Err(busy(
                "a request for this download is already pending: wait for its response",
            ));
        }
        download.request = Some((waiter, offset));
        download.client = Some(waiter.client);
        Ok(())
    }

    pub(crate) fn end_export(&mut self, waiter: Waiter, id: ExportId) {
        for download in &mut self.running {
            download.is_ended |= download.chunk_of(waiter, id).is_some();
        }
    }

    /// Ends all downloads. Their clones are released by the next calls to [`Self::serve`].
    pub(crate) fn end_all(&mut self) {
        for download in &mut self.running {
            download.is_ended = true;
        }
    }

    pub(crate) fn on_client_gone(&mut self, client: ClientConnection) {
        for download in &mut self.running {
            if download.client.take_if(|latest| *latest == client).is_some() {
                // A waiting request is always from the latest connection.
                download.request = None;
                download.used_at = None;
                // A client that has not received the first chunk does not know the export's id, and
                // so cannot resume it.
                download.is_ended |= download.position.is_none();
            }
        }
    }

    /// Cancels downloads until the old versions that their clones keep alive fit in the quota of
    /// `state`. The estimate of that memory omits the copied nodes of the tree, so only one
    /// download may run while `is_low_on_memory` is set.
    ///
    /// The last remaining download is never cancelled, because its clone is no larger than the
    /// quota. Idle downloads are cancelled first, and then the newest, so that clients that start
    /// again cannot keep each other from finishing.
    pub(crate) fn limit_memory(
        &mut self,
        now: Instant,
        state: &StateMachine,
        is_low_on_memory: bool,
    ) {
        let dropped_bytes = state.changes().dropped_bytes();
        loop {
            let since = |download: &Download| dropped_bytes.saturating_sub(download.dropped_bytes);
            let separate_bytes: u64 =
                self.open().map(|download| since(download).min(download.stored_bytes)).sum();
            // The clones share their old versions, and all of those were dropped after the oldest
            // clone was taken.
            let held_bytes = separate_bytes.min(self.open().next().map_or(0, since));
            if held_bytes <= state.quota_bytes() && !is_low_on_memory {
                return;
            }
            for download in &mut self.running {
                download.is_short_of_memory = true;
            }
            if self.open().count() <= 1 {
                return;
            }
            let open = self.running.iter_mut().filter(|download| !download.is_ended);
            let pause =
                |download: &&mut Download| Some(download.pause(now)).filter(|pause| *pause >= IDLE);
            let Some(cancelled) = open.max_by_key(pause) else { return };
            cancelled.is_ended = true;
            log::warn!(
                "cancelled a download because memory is short: backups keep about {held_bytes} \
                 bytes of overwritten data. Run one at a time"
            );
        }
    }

    /// Returns whether [`Self::serve`] can make progress before a job finishes.
    pub(super) fn has_work(&self, verification: &Verification) -> bool {
        let is_due = |download: &Download| {
            download.request.is_some() && verification.allows(download.index) || download.is_ended
        };
        self.running
            .iter()
            .any(|download| matches!(download.stage, Stage::Ready(_)) && is_due(download))
    }

    /// Sends the chunks that are ready, starts the jobs that encode the other requested chunks, and
    /// removes the downloads that have ended. Idle downloads need no timer, because heartbeats and
    /// election timeouts wake the event loop often enough.
    pub(super) fn serve(
        &mut self,
        now: Instant,
        verification: &Verification,
        storage: &mut Storage,
        responder: &mut Responder<'_>,
    ) {
        for download in std::mem::take(&mut self.running) {
            self.running.extend(download.advance(
                now,
                verification,
                storage,
                responder,
                &mut self.started,
            ));
        }
    }
}

impl Download {
    /// Returns the position of the latest chunk, if this is a download of `id` that `waiter` may
    /// continue.
    fn chunk_of(&self, waiter: Waiter, id: ExportId) -> Option<&Range<u64>> {
        let (file, chunk) = self.position.as_ref()?;
        (*file == id && self.account == waiter.account && !self.is_ended).then_some(chunk)
    }

    /// Returns how long the node has been waiting for the client's next request.
    fn pause(&self, now: Instant) -> Duration {
        match self.used_at {
            Some(used_at) if self.request.is_none() => now.since(used_at),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether the download is still open, although its client has probably exited.
    fn is_abandoned(&self, now: Instant) -> bool {
        !self.is_ended && self.client.is_none() && self.pause(now) >= RECONNECT_GRACE
    }

    /// Serves the pending request as far as possible. Returns `None` if the download has ended.
    /// Adds the download to `started` when its first chunk is sent.
    fn advance(
        mut self,
        now: Instant,
        verification: &Verification,
        storage: &mut Storage,
        responder: &mut Responder<'_>,
        started: &mut Vec<StartedDownload>,
    ) -> Option<Self> {
        self.used_at.get_or_insert(now);
        self.is_ended |= self.pause(now) >= MAX_PAUSE;
        if self.is_ended
            && let Some((waiter, _)) = self.request.take()
        {
            responder.reject(
                waiter,
                busy(
                    "the node cancelled this download to free memory or to replace its data: start \
                     it again",
                ),
            );
        }
        let encoder = match self.stage {
            Stage::Ready(encoder) => encoder,
            Stage::Encoding(ref job) => match job.try_recv() {
                Ok(Ok(encoder)) => encoder,
                Ok(Err(error)) => {
                    responder.reject(self.request?.0, error);
                    return None;
                }
                Err(TryRecvError::Empty) => return Some(self),
                Err(TryRecvError::Disconnected) => {
                    responder.reject(
                        self.request?.0,
                        busy("this node cannot read its log: try another node"),
                    );
                    return None;
                }
            },
        };
        if self.is_ended {
            storage.drop_in_background(encoder);
            return None;
        }
        if !verification.allows(self.index) {
            // To confirm this state, the other members must first store and apply the same entries.
            // Wait for that as long as the slowest commit may take.
            self.is_ended =
                self.used_at.is_some_and(|began| now.since(began) >= Config::SLOWEST_COMMIT);
            if self.is_ended
                && let Some((waiter, _)) = self.request.take()
            {
                responder.reject(
                    waiter,
                    busy("no majority confirms this node's data: check the status of the nodes"),
                );
            }
            return Some(Self { stage: Stage::Ready(encoder), ..self });
        }
        // Report the download as started only now, when it is certain that the client has
        // permission and gets data.
        if self.position.is_none()
            && let Some((Waiter { client, .. }, _)) = self.request
        {
            started.push(StartedDownload {
                export: encoder.id,
                client,
                user: encoder.user.clone(),
            });
        }
        self.position = Some((encoder.id, encoder.offset..encoder.end()));
        match self.request {
            Some((waiter, offset)) if offset == encoder.offset => {
                // A local export may include uncommitted entries, which no header may report.
                match self.index {
                    LogIndex::ZERO => responder.respond(waiter, encoder.response()),
                    index => {
                        responder.as_of(index, encoder.revision).respond(waiter, encoder.response())
                    }
                }
                self.request = None;
                self.used_at = Some(now);
            }
            Some(_) => {
                // The job replaces the latest chunk, so only the next one can be requested from now
                // on.
                let position = Some((encoder.id, encoder.end()..encoder.end()));
                let stage =
                    Stage::Encoding(storage.run_in_background(move || Ok(encoder.advance())));
                return Some(Self { stage, position, ..self });
            }
            None => {}
        }
        Some(Self { stage: Stage::Ready(encoder), ..self })
    }
}
