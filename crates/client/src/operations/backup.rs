//! Downloads a backup, which is a snapshot in etcd's format, chunk by chunk.

use std::mem::DropGuard;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use kvstore_core::types::account::Caller;
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_files::{self as files, BackupWriter, ParentDirectory};
use kvstore_net::is_exhausted;
use kvstore_protocol::client::{ExportId, ExportStep, RequestBody, ResponseBody};
use ring::digest::{Context, SHA256};

use super::{AsyncClient, Deadline};
use crate::core::{Error, Rejection, Reply};

/// How many times a download may begin. A node cancels a download if all its downloads together
/// need too much memory.
const MAX_ATTEMPTS: u32 = 20;
/// How long each request after the download may delay the result.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

type ProgressCallback = Arc<dyn Fn(&BackupProgress) + Send + Sync>;
type Result<T> = std::result::Result<T, BackupError>;

/// The settings of a [backup](AsyncClient::backup).
#[derive(Clone, Default)]
pub struct BackupOptions {
    may_replace: bool,
    is_last_copy: bool,
    on_progress: Option<ProgressCallback>,
}

impl BackupOptions {
    /// Sets whether the finished backup replaces an existing file. By default, that is an error.
    #[must_use]
    pub fn with_replace(self, may_replace: bool) -> Self {
        Self { may_replace, ..self }
    }

    /// Sets whether to save the memory of a node that has lost its data directory, instead of taking
    /// a backup of the cluster. That needs no leader, and any other node refuses it.
    ///
    /// **The file lacks the acknowledged writes that this node has not received, and may have writes
    /// that were never acknowledged.** So use it only for a recovery, and never as a fallback. The
    /// metrics do not count it as a backup.
    ///
    /// The node must be the client's only [endpoint](crate::Options::endpoints). It checks the
    /// client's password itself, because a login needs a leader.
    #[must_use]
    pub fn with_last_copy(self, is_last_copy: bool) -> Self {
        Self { is_last_copy, ..self }
    }

    /// Calls `callback` before each chunk is written.
    #[must_use]
    pub fn with_progress(self, callback: impl Fn(&BackupProgress) + Send + Sync + 'static) -> Self {
        Self { on_progress: Some(Arc::new(callback)), ..self }
    }
}

impl fmt::Debug for BackupOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("BackupOptions");
        fields.field("may_replace", &self.may_replace);
        fields.field("is_last_copy", &self.is_last_copy).finish_non_exhaustive()
    }
}

/// How far the download of a backup has come.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The number of this download, from 1. Another begins if a node stops sending.
    pub attempt: u32,
    /// The node that sends the backup.
    pub node: NodeId,
    /// The bytes that this download has received.
    pub received_bytes: u64,
    /// The size of the whole backup, in bytes.
    pub total_bytes: u64,
    /// The temporary file. If the process dies, the next backup into its directory removes it.
    pub partial_file: Option<PathBuf>,
}

/// A complete and verified backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The last log entry that the backup includes.
    pub index: LogIndex,
    /// The size of the file, in bytes.
    pub bytes: u64,
    /// Why the cluster has not learned of the backup, if it has not. The metric
    /// `kvstore_last_backup_timestamp_seconds` then still shows the previous one.
    pub report_error: Option<Error>,
}

/// Why a backup has failed. Any earlier file with its name is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The cluster did not begin the download.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// A file with this path exists, and the options do not allow replacing it.
    #[error("{} exists: choose another name", .0.display())]
    Exists(PathBuf),
    /// The path does not name a regular file in an existing directory.
    #[error("{0}; give the path of a file in an existing directory")]
    InvalidPath(String),
    /// The file cannot be written, for example because the disk is full.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The data that this node has sent does not match its size or its checksum.
    #[error(
        "node {0} sent a damaged snapshot: check its log, and take the backup from another node"
    )]
    Damaged(NodeId),
    /// The nodes failed or cancelled every download.
    #[error(
        "the nodes cancelled every download before it finished: run one backup at a time, and \
         check their logs"
    )]
    Interrupted,
    /// The [last copy](BackupOptions::with_last_copy) was requested from this node, which still has
    /// its data directory.
    #[error(
        "node {0} has not lost its data directory: take an ordinary backup, or, if there is no \
         leader, stop the node and copy its directory"
    )]
    HasDirectory(NodeId),
}

/// One chunk of a backup. The last one is the SHA-256 of all earlier ones.
struct Chunk {
    export: ExportId,
    remaining_bytes: u64,
    bytes: Bytes,
}

/// Where the chunks of a backup go.
pub(crate) enum Destination<'a> {
    File(&'a Path),
    /// A stream, which cannot start again after it has received a part.
    Stream(&'a mut (dyn io::Write + Send)),
}

/// Backups.
impl AsyncClient {
    /// Saves all keys, leases and users in the file `path`, which only its owner can read.
    ///
    /// The backup has every write that was acknowledged before this call. It gets its name only once
    /// its checksum is verified and it is synced, so a file with that name is always complete. The
    /// client's timeout applies to each chunk, and the download starts again if its node fails.
    /// `kvstore::Restore` turns the file into a new cluster. The reply's `revision` is that of the
    /// file, so a watch from the next revision gets exactly the writes that the file lacks.
    ///
    /// A separate thread does the work, so the executor never waits for the disk. Dropping the future
    /// ends the download. While authentication is on, the call needs the role `root`.
    pub async fn backup(
        &self,
        path: impl AsRef<Path>,
        options: BackupOptions,
    ) -> Result<Reply<Backup>> {
        let (client, path) = (self.clone(), path.as_ref().to_owned());
        // This future and the download's thread share one deadline, which either cancels when it
        // ends. Dropping the future thus stops the download, and the thread's end wakes the future.
        let ours = DropGuard::new(Deadline::never(), |deadline| deadline.cancel());
        let theirs = DropGuard::new(ours.clone(), |deadline| deadline.cancel());
        let result = Arc::new(Mutex::new(None));
        let their_result = Arc::clone(&result);
        let work = async move || {
            let save = async { Ok(client.save_backup(Destination::File(&path), &options).await) };
            let saved = theirs.unless_cancelled(save).await;
            *their_result.lock().unwrap_or_else(PoisonError::into_inner) = saved.ok();
            drop(theirs);
        };
        let started = self.shared().spawn("kv-client-backup", work);
        started.map_err(|error| Error::out_of_resources("start a thread", &error))?;
        _ = ours.unless_cancelled(std::future::pending::<crate::core::Result<()>>()).await;
        let saved = result.lock().unwrap_or_else(PoisonError::into_inner).take();
        saved.expect("the progress callback of the backup has panicked")
    }

    /// Downloads a backup, and reports it to the cluster for its metrics. Writing to `destination`
    /// blocks the thread.
    pub(crate) async fn save_backup(
        &self,
        mut destination: Destination<'_>,
        options: &BackupOptions,
    ) -> Result<Reply<Backup>> {
        if let Destination::File(path) = destination {
            let (mut disk, name) = place_of(path)?;
            BackupWriter::check_name(&mut disk, &name, options.may_replace).map_err(of_file)?;
        }
        for attempt in 1..=MAX_ATTEMPTS {
            // If an earlier attempt failed because of a problem of the whole cluster, this request
            // fails too and reports the cause.
            let first = if options.is_last_copy {
                self.begin_last_copy(options).await?
            } else {
                self.fetch_chunk(ExportStep::Begin, options).await?
            };
            let (header, Chunk { export, remaining_bytes, ref bytes }) =
                (first.header(), first.value);
            // A node serves only a few exports at a time, so release this one even if the download
            // is dropped or starts again.
            let unreleased = DropGuard::new(export, |export| {
                self.shared().clean_up(|state| state.end_export_detached(export, REPORT_TIMEOUT));
            });
            let total_bytes = remaining_bytes.saturating_add(bytes.len() as u64);
            let progress = BackupProgress {
                attempt,
                node: export.node,
                received_bytes: 0,
                total_bytes,
                partial_file: None,
            };
            let first = Chunk { export, remaining_bytes, bytes: bytes.clone() };
            let saved = self.save_export(first, progress, &mut destination, options).await;
            if matches!(
                (&saved, &destination),
                (Err(BackupError::Interrupted), Destination::File(_))
            ) {
                continue;
            }
            let client = self.with_timeout(REPORT_TIMEOUT);
            // Ignore a failure, because the node then lets the export expire.
            _ = client.call(self.export_request(ExportStep::End { export }, options), Some).await;
            DropGuard::dismiss(unreleased);
            saved?;
            let report_error = if options.is_last_copy {
                None
            } else {
                client.call(RequestBody::RecordBackup, Some).await.err()
            };
            let backup = Backup { index: export.index, bytes: total_bytes, report_error };
            return Ok(header.with_value(backup));
        }
        Err(BackupError::Interrupted)
    }

    /// Fetches the first chunk from the only endpoint, if that node has lost its data directory.
    async fn begin_last_copy(&self, options: &BackupOptions) -> Result<Reply<Chunk>> {
        let endpoints = self.shared().lock().driver.dispatcher.endpoints().len();
        if endpoints != 1 {
            let message = format!(
                "the last copy comes from one node, but there are {endpoints} endpoints: give only \
                 the node that has lost its data directory"
            );
            return Err(Rejection::Invalid.error(message).into());
        }
        let take = part!(ResponseBody::Status(status) => (status.id, status.leader));
        let (node, leader) = self.call(RequestBody::Status, take).await?.value;
        // A node with a leader would reject the export as busy, and so until the deadline.
        if leader.is_some() {
            return Err(BackupError::HasDirectory(node));
        }
        self.fetch_chunk(ExportStep::BeginLocal, options).await.map_err(|error| match error {
            Error::Rejected { reason: Rejection::Malformed, .. } => BackupError::HasDirectory(node),
            error => error.into(),
        })
    }

    /// Stores one export. A file gets its name only if the download succeeds.
    async fn save_export(
        &self,
        first: Chunk,
        mut progress: BackupProgress,
        destination: &mut Destination<'_>,
        options: &BackupOptions,
    ) -> Result<()> {
        match destination {
            Destination::Stream(out) => {
                let write = |chunk: &[u8]| Ok(out.write_all(chunk).and_then(|()| out.flush())?);
                self.download(first, progress, options, write).await
            }
            Destination::File(path) => {
                let (disk, name) = place_of(path)?;
                let mut file =
                    BackupWriter::begin(disk, &name, options.may_replace).map_err(of_file)?;
                progress.partial_file = Some(file.path().into());
                let write = |chunk: &[u8]| file.write(chunk).map_err(of_file);
                self.download(first, progress, options, write).await?;
                file.finish().map_err(of_file)
            }
        }
    }

    /// Passes the `first` chunk of an export and all later ones to `write`. The checksum is withheld
    /// unless it matches, so that a damaged output cannot be restored.
    async fn download(
        &self,
        first: Chunk,
        mut progress: BackupProgress,
        options: &BackupOptions,
        mut write: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let (export, mut chunk) = (first.export, first);
        let mut checksum = Context::new(&SHA256);
        while chunk.remaining_bytes > 0 {
            let offset = progress.total_bytes - chunk.remaining_bytes;
            // The write blocks if the output is a pipe with a slow reader, so report first.
            progress.received_bytes = offset;
            if let Some(callback) = &options.on_progress {
                callback(&progress);
            }
            checksum.update(&chunk.bytes);
            write(&chunk.bytes)?;
            let next = self.fetch_chunk(ExportStep::Read { export, offset }, options).await;
            let next = next.map_err(|_| BackupError::Interrupted)?.value;
            let expected = chunk.remaining_bytes.checked_sub(next.bytes.len() as u64);
            if next.bytes.is_empty() || expected != Some(next.remaining_bytes) {
                return Err(BackupError::Damaged(export.node));
            }
            chunk = next;
        }
        if checksum.finish().as_ref() != chunk.bytes {
            return Err(BackupError::Damaged(export.node));
        }
        write(&chunk.bytes)
    }

    /// Fetches one chunk. Only the node that has begun an export can continue it.
    async fn fetch_chunk(
        &self,
        step: ExportStep,
        options: &BackupOptions,
    ) -> crate::core::Result<Reply<Chunk>> {
        let take = part!(
            ResponseBody::ExportChunk { export, remaining_bytes, chunk }
                => Chunk { export, remaining_bytes, bytes: chunk }
        );
        let mut call = self.begin_request(self.export_request(step, options))?;
        // Only the response has the id with which the export can be released.
        call.outlives_future = step.node().is_none();
        call.result().await?.try_map(take)
    }

    fn export_request(&self, step: ExportStep, options: &BackupOptions) -> RequestBody {
        match self.login.as_deref().filter(|_| options.is_last_copy).cloned() {
            Some((name, password)) => {
                RequestBody::ExportAs { step, name, password, caller: Caller::NONE }
            }
            None => RequestBody::Export(step),
        }
    }
}

/// Splits `path` into its directory and its file name.
fn place_of(path: &Path) -> Result<(ParentDirectory, String)> {
    let unusable = |why: &dyn fmt::Display| {
        BackupError::InvalidPath(format!("cannot store a backup as {}: {why}", path.display()))
    };
    // Never replace a device or a directory.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(unusable(&"it exists and is not a regular file"));
    }
    ParentDirectory::of_file(path).map_err(|error| match &error {
        files::BackupError::File { cause, .. } if is_exhausted(cause) => of_file(error),
        _ => unusable(&error),
    })
}

fn of_file(error: files::BackupError) -> BackupError {
    let kind = match &error {
        files::BackupError::Exists { path } => return BackupError::Exists(path.into()),
        files::BackupError::File { cause, .. } => cause.kind(),
        _ => io::ErrorKind::ResourceBusy,
    };
    io::Error::new(kind, error).into()
}
