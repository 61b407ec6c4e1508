//! Creates the data directory of a new single-node cluster from a backup or a stopped node's data.

mod backup_file;

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use anyhow::Context;
use kvstore_client::unstable::system_random;
use kvstore_core::time::Clock;
use kvstore_core::types::{ClusterId, Incarnation, LogIndex, Revision, Term};
use kvstore_storage::{
    BackupError, Damage, FileDisk, Loss, OpenError, RestoreError, Salvaged, inspect, salvage,
};
use kvstore_store::{SessionLimits, StateMachine};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member, Snapshot};

pub use self::backup_file::{BackupFile, describe_rejection};
use crate::etcd_layout::{describe_missing_data, node_directory};
use crate::replica::whole_state;
use crate::server::config::ServerConfig;
use crate::server::{revision_at, write_restored};

/// A reason not to restore from a source that could be read. Each program adds how to override it.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// Damage has cost data, and the caller has not accepted that.
    #[error(
        "{}. Nothing was restored. Use the directory of another node or a newer backup if there is \
         one",
        describe_loss(.0)
    )]
    NeedsConsent(Loss),
    /// The damage precedes all data.
    #[error(
        "{} is damaged at offset {}, and no data before the damage is left. Nothing was restored. \
         Use the directory of another node, or a backup",
        .0.path,
        .0.offset
    )]
    NothingLeft(Damage),
    /// The new cluster would start at a revision that the old one has already used.
    #[error(
        "the data is at revision {old}, so the new cluster cannot start at revision {new}, which is \
         below {lowest}. Nothing was restored. Check this machine's clock"
    )]
    Revision {
        /// The revision of the data.
        old: Revision,
        /// The revision at which the new cluster would start.
        new: Revision,
        /// The lowest revision at which it can start.
        lowest: Revision,
    },
}

/// Verified data, from which a cluster can be restored.
#[derive(Debug)]
pub struct Source {
    cluster: ClusterId,
    term: Term,
    state: StateMachine,
    /// The revision at which the data was taken. That of `state` can be higher.
    revision: Revision,
    /// What kind of source it is, and how complete.
    pub origin: Origin,
}

/// Where the data of a [`Source`] comes from.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A backup, or a node's snapshot file.
    File {
        /// See [`BackupFile::is_etcd_format`].
        is_etcd_format: bool,
        /// See [`BackupFile::warnings`].
        warnings: Vec<String>,
    },
    /// The whole log of a stopped node.
    WholeLog {
        /// The term and the index of the last entry.
        last_entry: (Term, LogIndex),
        /// Damage that has cost no data.
        damage: Option<Damage>,
    },
    /// The log of a stopped node, up to damage.
    PartOfLog(Loss),
}

impl From<BackupFile> for Source {
    fn from(file: BackupFile) -> Self {
        let BackupFile { cluster, term, state, revision, is_etcd_format, warnings, .. } = file;
        Self { cluster, term, state, revision, origin: Origin::File { is_etcd_format, warnings } }
    }
}

impl Source {
    /// Reads a stopped node's snapshot and log, including uncommitted entries. The directory is not
    /// changed.
    ///
    /// # Errors
    /// Fails if the directory has no data or is in use, or if damage has cost data and `up_to_damage`
    /// is not set.
    pub fn of_directory(directory: &Path, up_to_damage: bool) -> anyhow::Result<Self> {
        let directory = &node_directory(directory);
        let mut disk = FileDisk::read_only(directory)?;
        let inspection = inspect(&mut disk);
        let (salvaged, first_damage) = match inspection.verdict {
            Ok(_) => {
                let (snapshot, entries) = inspection
                    .recovered
                    .map(|found| (found.snapshot, found.entries))
                    .unwrap_or_default();
                (Salvaged { snapshot, entries, loss: None }, None)
            }
            Err(OpenError::Damaged { path, offset, .. }) => {
                drop(inspection.recovered);
                (salvage(&mut disk)?, Some(Damage { path, offset }))
            }
            Err(error) => return Err(error.into()),
        };
        let Salvaged { snapshot, entries, loss } = salvaged;
        let Some((Snapshot { index, term, .. }, state)) =
            whole_state(snapshot, entries, SessionLimits::STANDARD)?
        else {
            let damage = first_damage.with_context(|| describe_missing_data(directory))?;
            return Err(SourceError::NothingLeft(damage).into());
        };
        let origin = match loss {
            Some(loss) if up_to_damage => Origin::PartOfLog(loss),
            Some(loss) => return Err(SourceError::NeedsConsent(loss).into()),
            None => Origin::WholeLog { last_entry: (term, index), damage: first_damage },
        };
        Ok(Self { cluster: state.cluster(), term, revision: state.revision(), state, origin })
    }

    /// Returns the data.
    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    /// Writes the data directory of the node of `config`, as the only member of a new cluster. Returns
    /// the revision at which that starts. Unless `revision` gives it, it follows from the clock, and
    /// so is above every revision that the old cluster can have reached.
    ///
    /// # Errors
    /// Fails with a [`SourceError`], an [`OpenError`] or a [`RestoreError`]. A directory that this
    /// call has created is then removed.
    pub fn restore(
        self,
        config: &ServerConfig,
        revision: Option<Revision>,
    ) -> anyhow::Result<Revision> {
        let now = SystemTime::UNIX_EPOCH + Clock::unix_time();
        let (old, new) = (self.revision, revision.unwrap_or_else(|| revision_at(now)));
        let lowest = self.state.revision().next();
        anyhow::ensure!(lowest <= new, SourceError::Revision { old, new, lowest });
        let cluster = self.cluster.restored(system_random());
        reject_directories_in(&config.data_dir).map_err(RestoreError::from)?;
        let member = Member { id: config.node, incarnation: Incarnation(system_random()) };
        let takes_free_port = config.bootstrap.takes_free_port;
        let address = if takes_free_port { String::new() } else { config.advertise.clone() };
        let configuration =
            Configuration::bootstrap(cluster, VersionRange::SUPPORTED.highest, [(member, address)]);
        let configuration = configuration.context("cannot create a single-member configuration")?;
        let state = self.state.into_restored(&configuration, new);
        let is_new = !config.data_dir.exists();
        let disk = FileDisk::open(&config.data_dir)?;
        let restored =
            write_restored(disk, config.storage_options(), member, configuration, self.term, state);
        let was_filled_concurrently =
            matches!(restored, Err(RestoreError::Place(BackupError::NotEmpty { .. })));
        if restored.is_err() && is_new && !was_filled_concurrently {
            _ = fs::remove_dir_all(&config.data_dir);
        }
        Ok(restored.map(|_| new)?)
    }
}

/// Returns a sentence that says where the damage is, and which writes it has cost.
pub fn describe_loss(
    Loss { damage: Damage { path, offset }, last_kept, last_known }: &Loss,
) -> String {
    let lost = if last_known > last_kept {
        format!(
            "all writes after log index {last_kept} are lost (the log reached at least index \
             {last_known})"
        )
    } else {
        format!("any writes after log index {last_kept} are lost (their number is unknown)")
    };
    format!("{path} is damaged at offset {offset}, so {lost}")
}

/// Returns an error if the target data directory `place` contains a subdirectory. A node would
/// ignore the subdirectory, but it suggests that the user mistyped the path.
fn reject_directories_in(place: &Path) -> Result<(), BackupError> {
    // If the directory cannot be read, opening it reports the error later.
    for entry in fs::read_dir(place).into_iter().flatten().flatten() {
        let name = entry.file_name().display().to_string();
        if entry.path().is_dir() && name != "lost+found" {
            return Err(BackupError::NotEmpty { path: place.display().to_string(), holds: name });
        }
    }
    Ok(())
}
