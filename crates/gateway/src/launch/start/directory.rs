//! Our files in etcd's data directory. They are inside `member`, which is what launchers delete to wipe a member.
//!
//! ```text
//! member/snap, member/wal    etcd's files, which are only read
//! member/kvstore             the *store*: the node's data directory, with up to four more files
//!     id                     the member id, in hex
//!     origin                 an empty file whose timestamps reveal that the store was copied
//!     forced                 exists if the last start had --force-new-cluster
//!     dialled                the address of a member whose dial showed that the store lacks its cluster's data
//! member/kvstore.part        a store that is being written
//! member/kvstore.new         a complete store that is about to replace the current one
//! member/kvstore.old-N       a store that was replaced
//! member/kvstore.imported    the fingerprint of the etcd database that the store supersedes
//! ```

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use kvstore::kv::StateMachine;
use kvstore::server::write_restored;
use kvstore_core::types::{Incarnation, LogIndex, NodeId, Term};
use kvstore_core::wire::entry::{Configuration, Member, Payload};
use kvstore_storage::{FileDisk, Recovered, Storage, StorageOptions};

use super::{REPLACE, etcd_files};

const STORE: &str = "kvstore";
const PARTIAL: &str = "kvstore.part";
const NEXT: &str = "kvstore.new";
const IMPORTED: &str = "kvstore.imported";
const ID: &str = "id";
const ORIGIN: &str = "origin";
const FORCED: &str = "forced";
const DIALLED: &str = "dialled";

/// The node's open data directory.
pub(super) struct Store {
    pub(super) storage: Storage<FileDisk>,
    pub(super) recovered: Recovered,
}

impl Store {
    pub(super) fn member(&self) -> Member {
        Member { id: self.recovered.node, incarnation: self.recovered.incarnation }
    }

    /// Returns the latest configuration, or `None` if the log is empty.
    pub(super) fn configuration(&self) -> Option<&Configuration> {
        let logged = self.recovered.entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Configuration(configuration) => Some(configuration),
            _ => None,
        });
        logged.or(self.recovered.snapshot.as_ref().map(|found| &found.snapshot.configuration))
    }

    pub(super) fn last_entry(&self) -> (Term, LogIndex) {
        let base = self.recovered.snapshot.as_ref().map(|found| (found.snapshot.term, found.snapshot.index));
        self.recovered.entries.last().map(|entry| (entry.term, entry.index)).or(base).unwrap_or_default()
    }
}

/// The directory `member`, locked against other starts.
///
/// Invariant: a store appears only by a rename, so it is always complete. A store with a log is never deleted.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    options: StorageOptions,
    /// The fingerprint of etcd's database, if there is one.
    fingerprint: Option<String>,
    _lock: FileDisk,
}

impl Directory {
    /// Creates the directory if necessary, locks it, and finishes an interrupted replacement of the store.
    pub(super) fn lock(data_dir: &Path, options: StorageOptions) -> Result<Self> {
        let path = data_dir.join("member");
        let _lock = FileDisk::open(&path)?;
        let directory = Self { fingerprint: etcd_files::fingerprint(&path)?, path, options, _lock };
        directory.change(Self::install_next)?;
        Ok(directory)
    }

    pub(super) fn store_path(&self) -> PathBuf {
        self.path.join(STORE)
    }

    pub(super) fn origin_path(&self) -> PathBuf {
        self.store_path().join(ORIGIN)
    }

    /// Opens the store, if there is a usable one. Fails if it is unclear whether our files or etcd's have the current data.
    pub(super) fn open(&self) -> Result<Option<Store>> {
        let path = self.path.display();
        let imported = fs::read_to_string(self.path.join(IMPORTED)).ok();
        let is_superseded = self.fingerprint.as_ref().map(|found| Some(found) == imported.as_ref());
        if !self.store_path().try_exists()? {
            ensure!(
                is_superseded != Some(true),
                "{path}/{STORE} is missing, and etcd's files beside it lack every write since their import. Put it \
                 back, or replace the member: {REPLACE}. To import the outdated files again, delete {path}/{IMPORTED}"
            );
            return Ok(None);
        }
        let store = self.open_store()?;
        if store.configuration().is_none() {
            // A cluster may already list this store. The member must not take that place if the original of a copy
            // may have received entries, or if etcd may have acknowledged writes that the cluster has not imported.
            return Ok((!self.is_copy() && is_superseded != Some(false)).then_some(store));
        }
        ensure!(
            is_superseded != Some(false),
            "{path} has two versions of the data, because etcd or etcdutl wrote to it after kvstore did. Move snap \
             and wal out of it to keep kvstore's data, or move {STORE} out of it on all members to import etcd's"
        );
        Ok(Some(store))
    }

    fn open_store(&self) -> Result<Store> {
        let (disk, file) = (FileDisk::open(&self.store_path())?, self.store_path().join(ID));
        let id = fs::read_to_string(&file).ok().and_then(|id| u64::from_str_radix(id.trim(), 16).ok());
        let id =
            id.with_context(|| format!("cannot read {}: write the member id to it, in hex", file.display()))?;
        let (storage, recovered) =
            Storage::open(disk, NodeId(id), self.options, Incarnation(rand::random()))?;
        Ok(Store { storage, recovered })
    }

    /// Returns an empty store for the member `id`. Prefers `current`, which a configuration may already list.
    pub(super) fn empty_store(&self, current: Option<Store>, id: NodeId) -> Result<Store> {
        match current {
            Some(store) if store.member().id == id => Ok(store),
            unusable => self.replace(unusable, id, |_| Ok(())),
        }
    }

    /// Creates a store whose log starts with `state`. `empty` is the current store if that has no log.
    pub(super) fn restored_store(
        &self,
        empty: Option<Store>,
        member: Member,
        configuration: Configuration,
        (term, state): (Term, StateMachine),
    ) -> Result<Store> {
        let fill = |disk| Ok(write_restored(disk, self.options, member, configuration, term, state)?);
        self.replace(empty, member.id, fill)
    }

    /// Replaces the store atomically by one that `fill` writes. Keeps the old one, unless it is passed as `empty`.
    fn replace(
        &self,
        empty: Option<Store>,
        id: NodeId,
        fill: impl FnOnce(FileDisk) -> Result<()>,
    ) -> Result<Store> {
        let partial = self.path.join(PARTIAL);
        fill(FileDisk::open(&partial)?)?;
        self.change(|_| {
            mark_as_original(&partial.join(ORIGIN))?;
            write_durably(&partial, ID, &format!("{:x}\n", id.0))?;
            fs::rename(&partial, self.path.join(NEXT))?;
            sync(&self.path)?;
            if empty.map(drop).is_some() {
                fs::rename(self.store_path(), &partial)?;
            }
            self.install_next()
        })?;
        self.open_store()
    }

    /// Deletes a partial store, and makes a complete one current. A crash in between only repeats the remaining steps.
    fn install_next(&self) -> io::Result<()> {
        if self.path.join(PARTIAL).try_exists()? {
            fs::remove_dir_all(self.path.join(PARTIAL))?;
        }
        if !self.path.join(NEXT).try_exists()? {
            return Ok(());
        }
        if self.store_path().try_exists()? {
            let mut names = (1_u64..).map(|number| self.path.join(format!("{STORE}.old-{number}")));
            let old = names.find(|path| !path.exists()).expect("a directory has finitely many entries");
            fs::rename(self.store_path(), &old)?;
            log::warn!("the previous data remains in {}", old.display());
        }
        fs::rename(self.path.join(NEXT), self.store_path())?;
        sync(&self.path)
    }

    /// Records that etcd's database, if there is one, is outdated. Call this before other members learn of the store.
    pub(super) fn supersede_etcd(&self) -> Result<()> {
        self.change(|_| {
            self.fingerprint.iter().try_for_each(|text| write_durably(&self.path, IMPORTED, text))
        })
    }

    /// Returns whether the store's files were copied. The operator can deny that by deleting the origin file.
    pub(super) fn is_copy(&self) -> bool {
        fs::metadata(self.origin_path()).is_ok_and(|file| file.modified().ok() != Some(original_time(&file)))
    }

    /// Records that the member at `address` expects the store to have more data.
    pub(super) fn mark_as_dialled(&self, address: &str) -> Result<()> {
        self.change(|_| write_durably(&self.store_path(), DIALLED, address))
    }

    /// Fails if this start or an earlier one has called [`Self::mark_as_dialled`].
    pub(super) fn check_never_dialled(&self) -> Result<()> {
        let file = self.store_path().join(DIALLED);
        let Ok(address) = fs::read_to_string(&file) else { return Ok(()) };
        bail!(
            "an existing cluster has dialled this member from {address:?}, but the data directory lacks that cluster's \
             data. Put the current directory back, or replace the member: {REPLACE}. To abandon that cluster, stop \
             its members and delete {}",
            file.display()
        )
    }

    /// Returns whether the last start had `--force-new-cluster`.
    pub(super) fn was_forced(&self) -> bool {
        self.store_path().join(FORCED).exists()
    }

    /// Records that the store has passed all checks. An ordinary restart succeeds even on a full disk.
    pub(super) fn finish_start(&self, is_forced: bool) -> Result<()> {
        // Each start gets a new file, so that an earlier one is noticed even if it is copied over the current one.
        if let Err(error) = mark_as_original(&self.origin_path()) {
            log::warn!("cannot renew {}: {error}", self.origin_path().display());
        }
        self.change(|_| {
            match (self.was_forced(), is_forced) {
                (false, true) => write_durably(&self.store_path(), FORCED, "")?,
                (true, false) => fs::remove_file(self.store_path().join(FORCED))?,
                _ => {}
            }
            // RKE2 takes this directory as the sign that the member has joined.
            fs::create_dir_all(self.path.join("wal"))
        })
    }

    /// Runs `change`, and adds the directory's path to its error.
    fn change(&self, change: impl FnOnce(&Self) -> io::Result<()>) -> Result<()> {
        change(self).with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

/// Returns the modification time that marks `file` as the original.
///
/// No program can set a file's creation time. A copy therefore fails the comparison, whether or not it preserves the
/// modification time. Renames and changes of owner affect neither time.
fn original_time(file: &Metadata) -> SystemTime {
    file.created().unwrap_or(SystemTime::UNIX_EPOCH) + Duration::from_secs(2)
}

/// Replaces the origin file at `path` atomically, so that a crash cannot make the store look like a copy.
fn mark_as_original(path: &Path) -> io::Result<()> {
    let next = path.with_extension("new");
    let file = File::create(&next)?;
    file.set_modified(original_time(&file.metadata()?))?;
    file.sync_all()?;
    fs::rename(next, path)
}

fn write_durably(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let mut file = File::create(directory.join(name))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    sync(directory)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
