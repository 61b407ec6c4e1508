//! A disk in memory that does, on demand and by seed, what real disks do wrong.
//!
//! A file has a durable image, a list of writes that are not synced, and what the kernel shows of
//! it (the cache). A sync moves the writes into the image. When the power goes, each write that is
//! not synced is, by the seed, kept, lost, cut at a byte or a sector, or kept in some of its
//! sectors, whatever becomes of the others; what it would have added to the file may be zeroes
//! instead. Names change alike until the directory is synced. A kill leaves all as the kernel shows
//! it. After a sync that failed its writes are no longer waiting for any other, and reads show
//! either version.

mod inode;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;

use kvstore::storage::{Disk, FinishedJob, Job, JobKind};
use kvstore::worker::Wake;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

use inode::Inode;

/// When operations fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Never.
    None,
    /// The n-th operation fails, counted from 0, and the ones after it do not.
    Once(u64),
    /// The n-th operation and all after it fail.
    From(u64),
    /// The next sync of a file fails, and nothing after it.
    NextSync,
    /// The same, as it finds the disk full: room was promised at the write, and given to others.
    NextSyncFull,
    /// At the n-th operation the process dies: it and all after it fail, and whether it was still
    /// carried out is open.
    Crash(u64),
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The machine goes on, and what it holds in memory reaches the disk one day.
    Kill,
    /// The machine goes off.
    PowerCut,
}

/// A handle to a disk; clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct SimDisk {
    machine: Rc<RefCell<Machine>>,
    jobs: Rc<RefCell<Jobs>>,
}

/// Jobs that are done beside the process. Each is carried out when it is begun, and told of when the test
/// says so, or never, if the process ends before.
#[derive(Debug, Default)]
struct Jobs {
    /// Else each is done at once, as by a disk without workers.
    is_aside: bool,
    /// Those begun since it was last asked, and how many syncs each took.
    begun: Vec<(JobKind, u64)>,
    in_flight: VecDeque<(JobKind, FinishedJob<SimFile>)>,
    done: VecDeque<FinishedJob<SimFile>>,
}

/// An open file, until the process that opened it has ended.
#[derive(Clone, Copy, Debug)]
pub struct SimFile {
    inode: usize,
    process: u64,
}

#[derive(Clone, Debug)]
struct Machine {
    rng: Rng,
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    pending_names: Vec<NameChange>,
    process: u64,
    operations: u64,
    syncs: u64,
    /// The syncs of the job that is being done, for which nobody waits.
    aside_syncs: Option<u64>,
    fault: Fault,
    short_counts: bool,
    capacity_bytes: u64,
    /// Nobody is told how much is free: a quota.
    is_secret: bool,
}

#[derive(Clone, Debug)]
enum NameChange {
    Create(String, usize),
    Rename(String, String, usize),
    Remove(String),
}

impl SimDisk {
    /// An empty disk without faults.
    pub fn new(seed: u64) -> Self {
        let machine = Machine {
            rng: Rng::seed_from_u64(seed),
            inodes: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending_names: Vec::new(),
            process: 0,
            operations: 0,
            syncs: 0,
            aside_syncs: None,
            fault: Fault::None,
            short_counts: false,
            capacity_bytes: u64::MAX,
            is_secret: false,
        };
        Self { machine: Rc::new(RefCell::new(machine)), jobs: Rc::default() }
    }

    /// Another disk with the same content, which goes its own way from here on, and has room. What no
    /// name leads to is not on it.
    pub fn fork(&self, seed: u64) -> Self {
        let machine = self.machine.borrow();
        let named = machine.named();
        let kept = |(number, inode): (usize, &Inode)| match named.contains(&number) {
            true => inode.clone(),
            false => Inode::default(),
        };
        let fork = Machine {
            rng: Rng::seed_from_u64(seed),
            inodes: machine.inodes.iter().enumerate().map(kept).collect(),
            names: machine.names.clone(),
            durable_names: machine.durable_names.clone(),
            pending_names: machine.pending_names.clone(),
            capacity_bytes: u64::MAX,
            ..*machine
        };
        Self { machine: Rc::new(RefCell::new(fork)), jobs: Rc::default() }
    }

    /// Counts operations from 0 again, with this fault ahead.
    pub fn set_fault(&self, fault: Fault) {
        let mut machine = self.machine.borrow_mut();
        (machine.fault, machine.operations, machine.syncs) = (fault, 0, 0);
    }

    /// Whether reads and writes may do less than they were asked to, or be interrupted.
    pub fn set_short_counts(&self, short_counts: bool) {
        self.machine.borrow_mut().short_counts = short_counts;
    }

    /// How much all files together may hold.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        self.machine.borrow_mut().capacity_bytes = capacity_bytes;
    }

    /// Leaves room for so much more than there is.
    pub fn leave_free(&self, bytes: u64) {
        let mut machine = self.machine.borrow_mut();
        machine.capacity_bytes = machine.used_bytes() + bytes;
    }

    /// The disk does not say from now on how much is free.
    pub fn keep_secret(&self) {
        self.machine.borrow_mut().is_secret = true;
    }

    /// How many operations and how many syncs of files there were since the last `set_fault`.
    pub fn operations(&self) -> (u64, u64) {
        let machine = self.machine.borrow();
        (machine.operations, machine.syncs)
    }

    /// Ends the process that uses the disk, and all faults: what it holds open fails from now on.
    pub fn end_process(&self, end: End) {
        let mut machine = self.machine.borrow_mut();
        machine.process += 1;
        machine.fault = Fault::None;
        let named = machine.named();
        let nameless = machine.inodes.iter_mut().enumerate().filter(|(inode, _)| !named.contains(inode));
        nameless.for_each(|(_, inode)| *inode = Inode::default());
        if end == End::PowerCut {
            machine.cut_power();
        }
        self.jobs.take();
    }

    /// Jobs that were begun beside the process since this was last asked, and how many syncs each took.
    pub fn take_begun(&self) -> Vec<(JobKind, u64)> {
        std::mem::take(&mut self.jobs.borrow_mut().begun)
    }

    /// The first job of this kind that is under way has come to its end.
    pub fn end_job(&self, kind: JobKind) {
        let jobs = &mut *self.jobs.borrow_mut();
        let first = jobs.in_flight.iter().position(|(other, _)| *other == kind);
        let job = first.and_then(|first| jobs.in_flight.remove(first));
        jobs.done.extend(job.map(|(_, done)| done));
    }

    /// Whether a snapshot is being written, or received.
    pub fn has_unfinished_snapshot(&self) -> bool {
        self.machine.borrow().names.contains_key("snapshot.tmp")
    }

    /// All names, as the kernel shows them.
    pub fn names(&self) -> Vec<String> {
        self.machine.borrow().names.keys().cloned().collect()
    }

    /// What the kernel shows of a file.
    pub fn content(&self, name: &str) -> Vec<u8> {
        let machine = self.machine.borrow();
        machine.inodes[machine.names[name]].cache.clone()
    }

    /// Puts a file in place, durable, whatever was there: for damage of every kind.
    pub fn put(&self, name: &str, content: Vec<u8>) {
        let mut machine = self.machine.borrow_mut();
        let inode = machine.inodes.len();
        machine.inodes.push(Inode { durable: content.clone(), cache: content, pending: Vec::new() });
        machine.names.insert(name.to_owned(), inode);
        machine.durable_names.insert(name.to_owned(), inode);
    }

    /// Takes a file away, durably.
    pub fn take_away(&self, name: &str) {
        let mut machine = self.machine.borrow_mut();
        machine.names.remove(name);
        machine.durable_names.remove(name);
    }
}

impl Machine {
    /// Counts an operation. Gives whether it is to be carried out, and whether it succeeds.
    fn begin(&mut self) -> (bool, io::Result<()>) {
        let operation = self.operations;
        self.operations += 1;
        let broken = || Err(io::Error::other("input/output error"));
        match self.fault {
            Fault::Once(n) if operation == n => (self.rng.random_bool(0.5), broken()),
            Fault::From(n) if operation >= n => (self.rng.random_bool(0.5), broken()),
            Fault::Crash(n) if operation == n => (self.rng.random_bool(0.5), broken()),
            Fault::Crash(n) if operation > n => (false, broken()),
            _ => (true, Ok(())),
        }
    }

    fn inode(&mut self, file: &SimFile) -> io::Result<&mut Inode> {
        if file.process != self.process {
            return Err(io::Error::other("the process that opened this file has ended"));
        }
        Ok(&mut self.inodes[file.inode])
    }

    /// How much of a read or write of `count` bytes is done.
    fn count(&mut self, count: usize) -> io::Result<usize> {
        if !self.short_counts || count == 0 || self.rng.random_bool(0.5) {
            return Ok(count);
        }
        if self.rng.random_bool(0.2) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        Ok(self.rng.random_range(1..=count))
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[*inode].cache.len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes())
    }

    fn change_name(&mut self, change: NameChange) {
        apply(&change, &mut self.names);
        self.pending_names.push(change);
    }

    /// The files to which some name leads, or may lead after a power cut. To the others none ever will.
    fn named(&self) -> BTreeSet<usize> {
        let pending = self.pending_names.iter().filter_map(|change| match change {
            NameChange::Create(_, inode) | NameChange::Rename(_, _, inode) => Some(inode),
            NameChange::Remove(_) => None,
        });
        self.names.values().chain(self.durable_names.values()).chain(pending).copied().collect()
    }

    fn cut_power(&mut self) {
        for inode in &mut self.inodes {
            inode.lose_power(&mut self.rng);
        }
        for change in std::mem::take(&mut self.pending_names) {
            if self.rng.random_bool(0.5) {
                apply(&change, &mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
    }
}

fn apply(change: &NameChange, names: &mut BTreeMap<String, usize>) {
    match change {
        NameChange::Create(name, inode) => {
            names.insert(name.clone(), *inode);
        }
        NameChange::Rename(from, to, inode) => {
            if names.get(from) == Some(inode) {
                names.remove(from);
            }
            names.insert(to.clone(), *inode);
        }
        NameChange::Remove(name) => {
            names.remove(name);
        }
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn list(&mut self) -> io::Result<Vec<String>> {
        self.machine.borrow_mut().begin().1?;
        Ok(self.names())
    }

    fn create(&mut self, name: &str) -> io::Result<SimFile> {
        let machine = &mut *self.machine.borrow_mut();
        let (done, result) = machine.begin();
        if machine.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = machine.inodes.len();
        if done {
            machine.inodes.push(Inode::default());
            machine.change_name(NameChange::Create(name.to_owned(), inode));
        }
        result.map(|()| SimFile { inode, process: machine.process })
    }

    fn open(&mut self, name: &str) -> io::Result<SimFile> {
        let machine = &mut *self.machine.borrow_mut();
        machine.begin().1?;
        let inode = *machine.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimFile { inode, process: machine.process })
    }

    fn size(&mut self, file: &SimFile) -> io::Result<u64> {
        let machine = &mut *self.machine.borrow_mut();
        machine.begin().1?;
        Ok(machine.inode(file)?.cache.len() as u64)
    }

    fn read_at(&mut self, file: &SimFile, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let machine = &mut *self.machine.borrow_mut();
        machine.begin().1?;
        let count = machine.count(into.len())?;
        let content = &machine.inode(file)?.cache;
        let there = content.get(offset as usize..).unwrap_or_default();
        let count = count.min(there.len());
        into[..count].copy_from_slice(&there[..count]);
        Ok(count)
    }

    fn write_at(&mut self, file: &SimFile, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let machine = &mut *self.machine.borrow_mut();
        let (done, result) = machine.begin();
        let mut count = machine.count(bytes.len())?;
        let free = machine.free_bytes();
        let available = machine.inode(file)?.cache.len() as u64 + free;
        count = count.min(available.saturating_sub(offset) as usize);
        if count == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if done {
            let part = if result.is_ok() { count } else { machine.rng.random_range(0..=count) };
            machine.inode(file)?.write(offset as usize, &bytes[..part]);
        }
        result.map(|()| count)
    }

    fn sync(&mut self, file: &SimFile) -> io::Result<()> {
        let machine = &mut *self.machine.borrow_mut();
        match &mut machine.aside_syncs {
            Some(syncs) => *syncs += 1,
            None => machine.syncs += 1,
        }
        let (done, mut result) = machine.begin();
        let failed = match machine.fault {
            Fault::NextSync => Some(io::Error::other("input/output error")),
            Fault::NextSyncFull => Some(io::ErrorKind::StorageFull.into()),
            _ => None,
        };
        if let Some(error) = failed {
            machine.fault = Fault::None;
            result = Err(error);
        }
        let crashes = matches!(machine.fault, Fault::Crash(_));
        let mut rng = Rng::seed_from_u64(machine.rng.random());
        match (done, &result) {
            (true, Ok(())) => machine.inode(file)?.sync(),
            // A crash in the middle of a sync: all of it was stored, or nothing is known yet.
            (true, Err(_)) if crashes => machine.inode(file)?.sync(),
            (false, Err(_)) if crashes => {}
            _ => machine.inode(file)?.fail_sync(&mut rng),
        }
        result
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let machine = &mut *self.machine.borrow_mut();
        let (done, result) = machine.begin();
        let inode = *machine.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        if done {
            machine.change_name(NameChange::Rename(from.to_owned(), to.to_owned(), inode));
        }
        result
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let machine = &mut *self.machine.borrow_mut();
        let (done, result) = machine.begin();
        if !machine.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if done {
            machine.change_name(NameChange::Remove(name.to_owned()));
        }
        result
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        let machine = &mut *self.machine.borrow_mut();
        let (done, result) = machine.begin();
        // A directory whose sync failed keeps its changes: file systems journal names, and either
        // commit them later or turn read-only.
        if done && result.is_ok() {
            for change in std::mem::take(&mut machine.pending_names) {
                apply(&change, &mut machine.durable_names);
            }
        }
        result
    }

    fn free_space(&mut self) -> io::Result<u64> {
        let machine = &mut *self.machine.borrow_mut();
        machine.begin().1?;
        if machine.is_secret { Err(io::ErrorKind::Unsupported.into()) } else { Ok(machine.free_bytes()) }
    }

    fn path_of(&self, name: &str) -> String {
        format!("sim/{name}")
    }

    fn start_workers(&mut self, _: &Wake) -> io::Result<()> {
        self.jobs.borrow_mut().is_aside = true;
        Ok(())
    }

    fn begin(&mut self, job: Job<SimFile>) -> Option<FinishedJob<SimFile>> {
        if !self.jobs.borrow().is_aside {
            return Some(job.run(self));
        }
        let kind = job.kind();
        self.machine.borrow_mut().aside_syncs = Some(0);
        let done = job.run(self);
        let syncs = self.machine.borrow_mut().aside_syncs.take().unwrap_or_default();
        let jobs = &mut *self.jobs.borrow_mut();
        jobs.begun.push((kind, syncs));
        jobs.in_flight.push_back((kind, done));
        None
    }

    fn next_done(&mut self) -> Option<FinishedJob<SimFile>> {
        self.jobs.borrow_mut().done.pop_front()
    }
}
