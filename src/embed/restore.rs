//! Restores the data directory of an embedded node.

use std::path::PathBuf;

use kvstore_core::types::Revision;
use kvstore_net::is_exhausted;
use kvstore_storage::{BackupError, OpenError, RestoreError};

use super::error::{NodeError, NodeErrorKind};
use super::options::NodeOptions;
use crate::restore::{BackupFile, Origin, Source, SourceError, describe_loss, describe_rejection};

/// Creates a new cluster from a [backup](crate::client::Client::backup), or from the data directory
/// of a stopped node. Use it when a majority of the members has lost its data, or to undo writes.
///
/// ```
/// use kvstore::client::BackupOptions;
/// use kvstore::{EmbeddedNode, NodeOptions, Restore};
///
/// # let temporary = tempfile::tempdir()?;
/// # let [old, file, new] = ["old", "file", "new"].map(|name| temporary.path().join(name));
/// let node = EmbeddedNode::start(NodeOptions::new(old))?;
/// node.client()?.put("colour", "blue")?;
/// node.client()?.backup(&file, BackupOptions::default())?;
/// node.shutdown()?;
///
/// let options = NodeOptions::new(new);
/// Restore::new(&file).run(&options)?;
/// let node = EmbeddedNode::start(options)?;
/// assert_eq!(node.client()?.get_text("colour")?.value.as_deref(), Some("blue"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// The restored node is the only member of its cluster. To replace the old cluster, stop all its
/// nodes, start the restored one [`with_join`](NodeOptions::with_join), and
/// [add](crate::client::MemberChange::add) the others with empty directories. Clients of the old
/// cluster must be created again.
///
/// The revision jumps to a number that follows from the clock, so new fencing tokens are higher than
/// all that the old cluster has given out, even after the backup.
#[derive(Clone, Debug)]
pub struct Restore {
    source: PathBuf,
    up_to_damage: bool,
    revision: Option<Revision>,
}

/// What a [`Restore`] has written.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The revision at which the new cluster starts.
    pub revision: Revision,
    /// The number of keys.
    pub keys: usize,
    /// A sentence for the operator about each kind of data that the new cluster lacks.
    pub warnings: Vec<String>,
}

impl Restore {
    /// Prepares a restore from `source`, which is a backup's file or a data directory. It is never
    /// changed. A survivor's directory is usually newer than any backup, but may lack the last writes.
    pub fn new(source: impl Into<PathBuf>) -> Self {
        Self { source: source.into(), up_to_damage: false, revision: None }
    }

    /// Accepts a damaged directory, and restores its data up to the damage. The result
    /// [says](Restored::warnings) what is lost.
    #[must_use]
    pub fn with_up_to_damage(self) -> Self {
        Self { up_to_damage: true, ..self }
    }

    /// Starts the new cluster at `revision`, for a machine whose clock is wrong. It must be above every
    /// revision that the old cluster has reached, and below 2<sup>62</sup>.
    #[must_use]
    pub fn with_revision(self, revision: Revision) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// Verifies the source, and writes the data directory of the node with these `options`. That must
    /// be empty or missing. This blocks for a few seconds for each gigabyte.
    ///
    /// # Errors
    /// [`NodeErrorKind::UnusableBackup`] or [`NodeErrorKind::DirectoryNotEmpty`], or the same as
    /// a [start](super::EmbeddedNode::start). No node can start on the result of a failed restore.
    pub fn run(&self, options: &NodeOptions) -> Result<Restored, NodeError> {
        let config = options.clone().into_config()?;
        if self.revision.is_some_and(|revision| revision.0 >= 1 << 62) {
            let message = "`with_revision` needs a revision below 2^62";
            return Err(NodeError::new(NodeErrorKind::InvalidOptions, message));
        }
        let source = if self.source.is_dir() {
            Source::of_directory(&self.source, self.up_to_damage)
        } else {
            BackupFile::open(&self.source, false).map(Source::from)
        };
        let restored = source.and_then(|source| {
            let keys = source.state().key_count();
            let warnings = match &source.origin {
                Origin::File { warnings, .. } => warnings.clone(),
                Origin::PartOfLog(loss) => vec![describe_loss(loss)],
                Origin::WholeLog { .. } => Vec::new(),
            };
            Ok(Restored { revision: source.restore(&config, self.revision)?, keys, warnings })
        });
        restored.map_err(|error| self.classify(error))
    }

    fn classify(&self, error: anyhow::Error) -> NodeError {
        let error = match error.downcast::<RestoreError>() {
            Ok(RestoreError::Open(error)) => return error.into(),
            Ok(error @ RestoreError::Place(BackupError::NotEmpty { .. })) => {
                return NodeError::new(NodeErrorKind::DirectoryNotEmpty, error);
            }
            Ok(error) => return NodeError::new(NodeErrorKind::Storage, error),
            Err(error) => error,
        };
        match error.downcast::<OpenError>().map_err(anyhow::Error::downcast::<SourceError>) {
            Ok(error) => error.into(),
            Err(Ok(error)) => NodeError::new(NodeErrorKind::UnusableBackup, error),
            // A caller that blamed the file for this might fall back to an older one.
            Err(Err(error)) if lacks_resources(&error) => {
                NodeError::new(NodeErrorKind::OutOfResources, format!("{error:#}"))
            }
            Err(Err(error)) => {
                let message = describe_rejection(&self.source.display().to_string(), &error);
                NodeError::new(NodeErrorKind::UnusableBackup, message)
            }
        }
    }
}

fn lacks_resources(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(BackupError::File { cause, .. }) if is_exhausted(cause))
}
