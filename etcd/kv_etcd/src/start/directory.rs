//! Our files in etcd's data directory. They are inside `member`, which is what launchers delete to
//! wipe a member.
//!
//! ```text
//! member/snap, member/wal          etcd's files, until they are imported.
//!                                  Afterwards `snap` is a text file
//! member/etcd-before-conversion    etcd's files after their import, unchanged
//! member/kvstore                   the *store*: the node's data directory, with each `Marker` and
//!                                  one more file
//!     id                           the member id, in hex
//! member/kvstore.part              a store that is being written
//! member/kvstore.new               a complete store that is about to replace the current one
//! member/kvstore.old-N             a store that was replaced, and thereby *set aside*
//! member/kvstore.imported          the fingerprint of the etcd database that the store supersedes
//! ```

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use kvstore::unstable::write_restored;
use kvstore_core::types::{Incarnation, NodeId, Term};
use kvstore_storage::{
    FileDisk, OpenError, OpenResult, Recovered, RecoveredSnapshot, Salvaged, Storage,
    StorageOptions, check_format, inspect, is_log_or_snapshot, salvage,
};
use kvstore_store::StateMachine;
use kvstore_wire::entry::{Configuration, Entry, Member, MemberRecord};
use kvstore_wire::layout::{Field, take_whole, to_bytes};

use super::etcd_files;
use super::report::{History, Note, Report};
use super::shell::quoted;

const SNAP: &str = "snap";
const WAL: &str = "wal";
const CONVERTED: &str = "etcd-before-conversion";
const STORE: &str = "kvstore";
const PARTIAL: &str = "kvstore.part";
/// The Compose guide restores into this directory, so its name must not change.
const NEXT: &str = "kvstore.new";
const IMPORTED: &str = "kvstore.imported";
const ID: &str = "id";
/// The node's file with its private key.
const KEY: &str = "key";

/// The text of the file that takes the place of etcd's directory `snap`.
const SNAP_TEXT: &str = "This data directory belongs to kvstore, whose files etcd cannot read. \
     This file keeps etcd from\n\
     starting here with outdated or no data. To back up or to return to etcd, use `etcdctl \
     snapshot save`.\n";

/// A small file in the store. Each is separate, so that the operator can overrule it by deleting
/// it.
#[derive(Clone, Copy)]
pub(super) enum Marker {
    /// The member's [`History`].
    History,
    /// The addresses of the members of the cluster that the store has joined. They are needed only
    /// while its log is empty, and so has no configuration.
    Joined,
    /// Exists from the time that `--force-new-cluster` has acted or was rejected, until a start
    /// without that flag.
    Forced,
    /// The address of the member of another cluster in whose favour this node has exited.
    Yielded,
    /// Marks the store as a copy that must be checked against the other members before it takes
    /// part. It holds the value of [`Note::rejoins_as`]. In a store that is set aside, the file is
    /// empty, so that a new random value is drawn each time that the store is put back.
    Unverified,
    /// The lowest revision at which a restored cluster may start, as this node has proposed it to
    /// the other members.
    MinRevision,
}

impl Marker {
    fn name(self) -> &'static str {
        match self {
            Self::History => "history",
            Self::Joined => "joined",
            Self::Forced => "forced",
            Self::Yielded => "yielded",
            Self::Unverified => "unverified",
            Self::MinRevision => "min-revision",
        }
    }

    /// Returns the file's path, given that of the directory `member`.
    pub(super) fn path(self, directory: &Path) -> PathBuf {
        directory.join(STORE).join(self.name())
    }

    fn with(self, value: &impl Field) -> SmallFile {
        (self.name(), to_bytes(value).to_vec())
    }
}

/// The name and the content of a file in the store.
type SmallFile = (&'static str, Vec<u8>);

/// The node's open data directory.
pub(super) struct Store {
    pub(super) storage: Storage,
    pub(super) recovered: Recovered,
    /// The state in the snapshot, if this process has just written that snapshot. `recovered` then
    /// lacks the state.
    pub(super) restored_state: Option<StateMachine>,
}

impl Store {
    pub(super) fn has_log(&self) -> bool {
        self.recovered.snapshot.is_some() || !self.recovered.entries.is_empty()
    }

    /// Returns a report with the fields that the node's files determine.
    pub(super) fn report(&self) -> Report {
        let Recovered { node: id, incarnation, boot, ref snapshot, ref entries, ref peers, .. } =
            self.recovered;
        let report = describe_log(snapshot.as_ref(), entries);
        let note = Note { sender: Member { id, incarnation }, boot, ..Note::default() };
        Report { high_water_marks: peers.clone(), note, ..report }
    }
}

/// Returns a report with the latest configuration and the last entry of a log.
fn describe_log(snapshot: Option<&RecoveredSnapshot>, entries: &[Entry]) -> Report {
    let snapshot = snapshot.map(|found| &found.snapshot);
    let logged = entries.iter().rev().find_map(Entry::configuration);
    let base = snapshot.map(|snapshot| (snapshot.term, snapshot.index));
    let last_entry = entries.last().map(|entry| (entry.term, entry.index)).or(base);
    let configuration = logged.or(snapshot.map(|snapshot| &snapshot.configuration)).cloned();
    Report { configuration, last_entry: last_entry.unwrap_or_default(), ..Report::default() }
}

/// What [`Directory::open`] has found.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) store: Option<Store>,
    /// Describes the log, or the part of it that is readable.
    pub(super) report: Report,
    /// Why the node cannot run on the store, if it cannot.
    pub(super) defect: Option<String>,
}

/// The directory `member`, locked against other starts.
///
/// Invariant: a store appears only by a rename, so it is always complete. A store with a log is
/// never deleted, and has [`Marker::Unverified`] before it is set aside. A new store has the key of
/// the one that it replaces.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    options: StorageOptions,
    /// The fingerprint of etcd's database, if there is one.
    fingerprint: Option<String>,
    _lock: FileDisk,
}

impl Directory {
    /// Creates the directory if necessary, locks it, and finishes an interrupted replacement of the
    /// store. If the store was set aside and has been put back, marks it as a copy (see `suspend`).
    pub(super) fn lock(data_dir: &Path, options: StorageOptions) -> Result<Self> {
        let path = data_dir.join("member");
        check_layout(data_dir, &path)?;
        check_formats(&path)?;
        let _lock = FileDisk::open(&path)?;
        let directory = Self { fingerprint: etcd_files::fingerprint(&path)?, path, options, _lock };
        directory.change(Self::install_next)?;
        if fs::metadata(Marker::Unverified.path(&directory.path)).is_ok_and(|it| it.len() == 0) {
            directory.suspend("this data was set aside earlier")?;
        }
        Ok(directory)
    }

    pub(super) fn store_path(&self) -> PathBuf {
        self.path.join(STORE)
    }

    /// Opens the store, if there is one. Fails if it is unclear whether our files or etcd's have
    /// the current data.
    pub(super) fn open(&self) -> Result<Contents> {
        let store_path = self.store_path();
        let exists = store_path.try_exists()?;
        // Do not convert etcd's files again if they were imported before. They stay in place until
        // the end of a start, and may be outdated by now.
        ensure!(
            exists || self.fingerprint.is_none() || self.has_new_etcd_files(),
            "{} is missing. If this member has never served as kv_etcd, run `rm {}` to convert \
             etcd's files. Otherwise they lack every later write, so put that directory back or \
             replace the member with etcdctl member remove and etcdctl member add",
            store_path.display(),
            quoted(self.path.join(IMPORTED))
        );
        // Check for log files first, because opening a store without any would create an empty log
        // and hide the loss.
        let has_run = self.path.join(SNAP).is_file();
        if !exists || has_run && !fs::read_dir(&store_path)?.flatten().any(is_log_file) {
            let path = store_path.display();
            let defect = format!("the log is missing from {path}, and with it this member's data");
            return Ok(Contents { defect: has_run.then_some(defect), ..Contents::default() });
        }
        let id = self.read_id();
        let store = match self.open_store(id) {
            Err(OpenError::Damaged { path, offset, what }) => {
                let damage = format!("{path} is damaged at offset {offset} ({what})");
                return self.describe_damaged(id, &damage);
            }
            // Retry with the id in the log, because `kvstore restore` writes no id file.
            Err(OpenError::OtherNode { found, .. }) => self.open_store(found)?,
            opened => opened?,
        };
        if !store.has_log() && (self.has(Marker::Unverified) || self.has_new_etcd_files()) {
            // Ignore this empty store. A cluster may already list it as a member, but the node must
            // not act as that member if the store was set aside, or if etcd may have acknowledged
            // writes that the cluster has not imported.
            return Ok(Contents::default());
        }
        ensure!(
            !self.has_new_etcd_files(),
            "{} has two versions of the data, because etcd or etcdutl wrote to it after kvstore \
             did. To keep kvstore's, run `{}`. Alternatively, to import etcd's, run `{}`, and do \
             the same on all members",
            self.path.display(),
            move_aside(&self.path.join(SNAP)),
            move_aside(&store_path)
        );
        let is_removed = store.recovered.join_record.is_some_and(|joined| joined.removed.is_some());
        let defect = is_removed.then(|| "this member was removed from the cluster".to_owned());
        Ok(Contents { report: store.report(), store: Some(store), defect })
    }

    /// Returns what is left of the store of the member `id`, whose log has the given `damage`.
    fn describe_damaged(&self, id: NodeId, damage: &str) -> Result<Contents> {
        let Salvaged { snapshot, entries, loss } = self.read_whole_log()?;
        let mut report = describe_log(snapshot.as_ref(), &entries);
        let member =
            report.configuration.as_ref().and_then(|configuration| configuration.member(id));
        report.note.sender = member.unwrap_or(Member { id, ..Member::default() });
        let lost = loss.map_or("no write is lost".to_owned(), |loss| {
            format!(
                "this member has lost all writes after log index {} (if one of them turned \
                 authentication on, it is now off)",
                loss.last_kept
            )
        });
        Ok(Contents { store: None, report, defect: Some(format!("{damage}, and {lost}")) })
    }

    /// Returns whether etcd has a database here that the store does not supersede.
    fn has_new_etcd_files(&self) -> bool {
        self.fingerprint.is_some()
            && self.fingerprint != fs::read_to_string(self.path.join(IMPORTED)).ok()
    }

    /// Returns the id in the store's id file, or the lowest id if that is unreadable.
    fn read_id(&self) -> NodeId {
        let text = fs::read_to_string(self.store_path().join(ID)).unwrap_or_default();
        u64::from_str_radix(text.trim(), 16).map_or(NodeId::MIN, NodeId)
    }

    fn open_store(&self, id: NodeId) -> OpenResult<Store> {
        let disk = FileDisk::for_recovery(&self.store_path())?;
        let (mut storage, recovered) =
            Storage::open(disk, id, self.options, Incarnation(rand::random()))?;
        // Create the key now, because the process signs its responses to other members' questions
        // before its node runs.
        storage.private_key(rand::random())?;
        Ok(Store { storage, recovered, restored_state: None })
    }

    /// Returns the private key of the store, if there is one.
    pub(super) fn private_key(&self) -> Option<[u8; 32]> {
        fs::read(self.store_path().join(KEY)).ok()?.first_chunk().copied()
    }

    /// Returns the snapshot and all entries of a store that is not open, up to any damage.
    pub(super) fn read_whole_log(&self) -> Result<Salvaged> {
        let mut disk = FileDisk::read_only(&self.store_path())?;
        let inspection = inspect(&mut disk);
        match inspection.recovered {
            Some(Recovered { snapshot, entries, .. }) if inspection.verdict.is_ok() => {
                Ok(Salvaged { snapshot, entries, loss: None })
            }
            _ => Ok(salvage(&mut disk)?),
        }
    }

    /// Returns the addresses of the cluster that an empty store has joined, unless etcd has run
    /// here since.
    pub(super) fn joined_peers(&self) -> Result<Option<Vec<String>>> {
        let peers = self.read(Marker::Joined)?;
        Ok(if self.has_new_etcd_files() { None } else { peers })
    }

    /// Returns an empty store for the member `id`. Prefers `current`, which a configuration may
    /// already list.
    pub(super) fn empty_store(&self, current: Option<Store>, id: NodeId) -> Result<Store> {
        match current {
            Some(store) if store.recovered.node == id => Ok(store),
            unusable => self.replace(unusable, id, None, Vec::new()),
        }
    }

    /// Returns an empty store that fits `record`, in the cluster that has further members at
    /// `peers`.
    pub(super) fn joining_store(
        &self,
        current: Option<Store>,
        record: &MemberRecord,
        peers: &[String],
    ) -> Result<Store> {
        let peers = peers.to_vec();
        // If the cluster awaits a new directory for this member, draw a random incarnation. A
        // replacement must not pass for the lost directory, whose votes and entries it lacks.
        let incarnation = if record.is_awaited() { None } else { record.directory };
        match current.filter(|store| !store.has_log()) {
            Some(store) if store.recovered.node == record.id => {
                self.write(Marker::Joined, &peers).map(|()| store)
            }
            empty => self.replace(empty, record.id, incarnation, vec![Marker::Joined.with(&peers)]),
        }
    }

    /// Creates a store whose log starts with `state`. `empty` is the current store if that has no
    /// log.
    pub(super) fn restored_store(
        &self,
        empty: Option<Store>,
        member: Member,
        configuration: Configuration,
        history: &History,
        (term, state): (Term, StateMachine),
    ) -> Result<Store> {
        let partial = self.path.join(PARTIAL);
        let disk = FileDisk::open(&partial)?;
        let snapshot =
            write_restored(disk, self.options, member, configuration, term, state.clone())?;
        self.install_partial(empty, member.id, vec![Marker::History.with(history)])?;
        let disk = FileDisk::open(&self.store_path())?;
        let (storage, recovered) = Storage::open_restored(disk, member, self.options, snapshot)?;
        Ok(Store { storage, recovered, restored_state: Some(state) })
    }

    /// Replaces the store atomically with one that has `files`, but no entries. The
    /// new store has `incarnation`, or a random one if that is `None`. The old store is set aside,
    /// unless it is passed as `empty`, in which case it is deleted.
    fn replace(
        &self,
        empty: Option<Store>,
        id: NodeId,
        incarnation: Option<Incarnation>,
        mut files: Vec<SmallFile>,
    ) -> Result<Store> {
        let partial = self.path.join(PARTIAL);
        let incarnation = incarnation.unwrap_or(Incarnation(rand::random()));
        Storage::open(FileDisk::open(&partial)?, id, self.options, incarnation)?;
        if !self.store_path().join(KEY).exists() {
            // Opening the store would create the key too, but with two syncs of its own.
            files.push((KEY, rand::random::<[u8; 32]>().into()));
        }
        self.install_partial(empty, id, files)?;
        Ok(self.open_store(id)?)
    }

    /// Adds `files` to the store that has been written for the member `id`, and makes it current.
    fn install_partial(
        &self,
        empty: Option<Store>,
        id: NodeId,
        mut files: Vec<SmallFile>,
    ) -> Result<()> {
        let partial = self.path.join(PARTIAL);
        self.change(|_| {
            // These files describe the member, whichever store it has.
            for name in [KEY, Marker::Forced.name(), Marker::History.name()] {
                match fs::read(self.store_path().join(name)) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    _ if files.iter().any(|(new, _)| *new == name) => {}
                    content => files.push((name, content?)),
                }
            }
            files.push((ID, format!("{:x}\n", id.0).into()));
            write_together(&partial, &files)?;
            fs::rename(&partial, self.path.join(NEXT))?;
            sync(&self.path)?;
            if let Some(store) = empty {
                drop(store);
                fs::rename(self.store_path(), &partial)?;
            }
            self.install_next()
        })
    }

    /// Deletes `kvstore.part`, and replaces the current store with `kvstore.new` if that exists. A
    /// crash in between only repeats the remaining steps.
    fn install_next(&self) -> io::Result<()> {
        if self.path.join(PARTIAL).try_exists()? {
            fs::remove_dir_all(self.path.join(PARTIAL))?;
        }
        if !self.path.join(NEXT).try_exists()? {
            return Ok(());
        }
        if self.store_path().try_exists()? {
            // Mark the old store as unverified, because it must not vote if the operator ever moves
            // it back.
            File::create(Marker::Unverified.path(&self.path))?.sync_all()?;
            sync(&self.store_path())?;
            let old = unused_path(&self.store_path());
            fs::rename(self.store_path(), &old)?;
            log::warn!("the previous data remains in {}", old.display());
        }
        fs::rename(self.path.join(NEXT), self.store_path())?;
        sync(&self.path)
    }

    /// Records that etcd's database, if there is one, is outdated because the store supersedes it.
    /// Call this before other members learn of the store.
    pub(super) fn supersede_etcd(&self) -> Result<()> {
        let Some(fingerprint) = &self.fingerprint else { return Ok(()) };
        self.change(|_| write_durably(&self.path, IMPORTED, fingerprint))
    }

    pub(super) fn has(&self, marker: Marker) -> bool {
        marker.path(&self.path).exists()
    }

    /// Returns the value of `marker`, or `None` if that file does not exist.
    pub(super) fn read<T: Field>(&self, marker: Marker) -> Result<Option<T>> {
        let path = marker.path(&self.path);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let value = take_whole(bytes.into());
        value.map(Some).with_context(|| format!("{} is damaged, so delete it", path.display()))
    }

    pub(super) fn write(&self, marker: Marker, value: &impl Field) -> Result<()> {
        self.change(|_| write_durably(&self.store_path(), marker.name(), to_bytes(value)))
    }

    /// Like [`Directory::write`], but only logs an error.
    pub(super) fn record(&self, marker: Marker, value: &impl Field) {
        if let Err(error) = self.write(marker, value) {
            log::warn!("{error:#}");
        }
    }

    /// Marks the store as a copy, which may be outdated and must not take part until it has been
    /// checked. Returns the random incarnation with which the node would join again.
    ///
    /// That incarnation survives a restart, because a cluster may already list it. Each call of
    /// this method draws a new one, because the node may already have voted with an earlier one.
    pub(super) fn suspend(&self, reason: &str) -> Result<Incarnation> {
        log::warn!(
            "{reason}, so this member checks its log against the others before it takes part"
        );
        let incarnation = Incarnation(rand::random());
        self.write(Marker::Unverified, &incarnation)?;
        Ok(incarnation)
    }

    /// Records that the store has passed all checks. An ordinary restart has nothing to write here,
    /// and so succeeds even on a full disk.
    pub(super) fn finish_start(&self) -> Result<()> {
        self.change(Self::shut_out_etcd)?;
        self.remove(Marker::Unverified)
    }

    pub(super) fn remove(&self, marker: Marker) -> Result<()> {
        if !self.has(marker) {
            return Ok(());
        }
        self.change(|_| {
            fs::remove_file(marker.path(&self.path))?;
            sync(&self.store_path())
        })
    }

    /// Moves etcd's files aside, and puts a file where etcd needs a directory. etcd then fails to
    /// start here, and a backup job fails to copy `snap/db`. Both would otherwise succeed with
    /// outdated data.
    fn shut_out_etcd(&self) -> io::Result<()> {
        let [snap, wal, converted] = [SNAP, WAL, CONVERTED].map(|name| self.path.join(name));
        if snap.is_dir() {
            if converted.join(SNAP).exists() {
                fs::rename(&converted, unused_path(&converted))?;
            }
            fs::create_dir_all(&converted)?;
            fs::rename(&snap, converted.join(SNAP)).map_err(explain_overlay)?;
            sync(&converted)?;
            log::info!(
                "etcd's files are now in {}, and lack all later writes",
                converted.display()
            );
        }
        if !snap.exists() {
            write_durably(&self.path, SNAP, SNAP_TEXT)?;
        }
        if fs::read_dir(&wal).is_ok_and(|mut files| files.next().is_some()) {
            // This fails if etcd's log is on a disk of its own. Leaving it there is harmless,
            // because etcd can no longer start.
            _ = fs::rename(&wal, converted.join(WAL));
        }
        // Keep an empty directory `wal`, which the Kubernetes distribution RKE2 takes as the sign
        // that the member has joined.
        fs::create_dir_all(wal)
    }

    /// Runs `change`, and adds the directory's path to its error.
    fn change(&self, change: impl FnOnce(&Self) -> io::Result<()>) -> Result<()> {
        change(self).with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

/// Explains the error with which overlayfs refuses to rename a folder of a lower layer.
fn explain_overlay(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::CrossesDevices {
        return error;
    }
    io::Error::other(
        "etcd's files cannot be moved, because they are in a lower layer of an overlay file system, \
         such as a container's image. Copy the data directory with `cp -a`, and start on the copy",
    )
}

/// Fails if `data_dir` has data where a member does not look for it, because the member would then
/// start empty.
fn check_layout(data_dir: &Path, member: &Path) -> Result<()> {
    let store = member.join(STORE);
    for folder in [data_dir, member] {
        let mut files = fs::read_dir(folder).into_iter().flatten().flatten();
        if files.any(|file| is_log_or_snapshot(&file.file_name().to_string_lossy())) {
            let make_way =
                if store.exists() { format!("`{}`, ", move_aside(&store)) } else { String::new() };
            let folder = quoted(folder);
            let store = quoted(store);
            bail!(
                "{folder} has the files of a kvstore node, but kv_etcd keeps those in {store}. To \
                 serve them, run {make_way}`mkdir -p {store}` and `find {folder} -maxdepth 1 -type \
                 f -exec mv {{}} {store} ';'`"
            );
        }
    }
    ensure!(
        member.exists() || !data_dir.join(SNAP).exists(),
        "{0} has the contents of the directory \"member\". Pass its parent as --data-dir, or move \
         them to {0}/member",
        data_dir.display()
    );
    Ok(())
}

/// Fails if the store, or the one that is about to replace it, has an older build's format. This
/// comes before any change, so that the older build can still make a backup.
fn check_formats(member: &Path) -> Result<()> {
    for store in [STORE, NEXT] {
        // Ignore other errors here, because opening the store reports them later.
        let result =
            FileDisk::read_only(&member.join(store)).and_then(|mut it| check_format(&mut it));
        if let Err(error @ OpenError::OldFormat { .. }) = result {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Returns the directories in and beside the directory `member` whose data no node uses any more.
pub(super) fn set_aside_paths(member: &Path) -> Vec<PathBuf> {
    let with_prefix = |folder: &Path, prefix: &str| {
        let files = fs::read_dir(folder).into_iter().flatten().flatten();
        let found = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
        Vec::from_iter(found.map(|file| file.path()))
    };
    let mut paths = with_prefix(member, &format!("{STORE}.old-"));
    paths.extend(with_prefix(member, CONVERTED));
    paths.extend(member.parent().into_iter().flat_map(|parent| with_prefix(parent, "member.old-")));
    paths.sort();
    paths
}

/// Returns whether `file` is a segment or a snapshot. Only those have numbers as names.
fn is_log_file(file: fs::DirEntry) -> bool {
    let name = file.file_name().to_string_lossy().into_owned();
    name.starts_with(char::is_numeric) && is_log_or_snapshot(&name)
}

/// Returns the first path of the form `PATH.old-N` that does not exist.
fn unused_path(path: &Path) -> PathBuf {
    let mut paths = (1_u64..).map(|number| path.with_extension(format!("old-{number}")));
    paths.find(|path| !path.exists()).expect("a directory has finitely many entries")
}

/// Returns the shell command that moves `path` out of the way.
pub(super) fn move_aside(path: &Path) -> String {
    format!("mv {} {}", quoted(path), quoted(unused_path(path)))
}

/// Replaces the file `name` atomically.
fn write_durably(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    let next = directory.join("writing");
    let mut file = File::create(&next)?;
    file.write_all(content.as_ref())?;
    file.sync_all()?;
    fs::rename(next, directory.join(name))?;
    sync(directory)
}

/// Writes `files` into a directory that a crash discards, and makes them durable. They need not
/// appear atomically or in order, so all syncs run in parallel, and a slow disk delays them only once.
fn write_together(directory: &Path, files: &[SmallFile]) -> io::Result<()> {
    let mut written = vec![File::open(directory)?];
    for (name, content) in files {
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(directory.join(name))?;
        file.write_all(content)?;
        written.push(file);
    }
    thread::scope(|scope| {
        let start =
            |file: File| thread::Builder::new().spawn_scoped(scope, move || file.sync_all());
        let syncs = written.into_iter().map(start).collect::<io::Result<Vec<_>>>()?;
        syncs.into_iter().try_for_each(|sync| sync.join().expect("a sync does not panic"))
    })
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
