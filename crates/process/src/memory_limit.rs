//! The memory that this process may use.
//!
//! Container runtimes show their limit in different places, so the lowest of these counts:
//!
//! - The machine's memory.
//! - `MemTotal` in `/proc/meminfo`, which LXC replaces in its containers.
//! - The limits of the process's cgroup and its ancestors, which Docker and systemd set. That
//!   includes `memory.high`, beyond which the kernel slows the process until it is of no use.
//! - `hierarchical_memory_limit` in `memory.stat`: the limit that a cgroup of version 1 inherits,
//!   even from an ancestor that is not mounted.
//!
//! In LXC, a process outside the container serves `/proc/meminfo`, so reading it can block. The
//! event loop therefore reads only a [`MemoryLimit`], which another thread updates.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use kvstore_core::types::mebibytes;

/// The interval between two measurements of the limit.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(10);

/// The memory that a process may use. Clones share the current value.
#[derive(Clone, Debug)]
pub struct MemoryLimit {
    initial_bytes: u64,
    current_bytes: Arc<AtomicU64>,
}

impl MemoryLimit {
    /// Creates a limit of `bytes`. It never changes, unless [`Self::follow_system`] is called.
    pub fn new(bytes: u64) -> Self {
        Self { initial_bytes: bytes, current_bytes: Arc::new(AtomicU64::new(bytes)) }
    }

    /// Returns the limit at the start in bytes, from which the quota and the buffers get their
    /// sizes.
    pub fn initial_bytes(&self) -> u64 {
        self.initial_bytes
    }

    /// Returns the latest limit in bytes. It never blocks.
    pub fn current_bytes(&self) -> u64 {
        self.current_bytes.load(Ordering::Relaxed)
    }

    /// Starts a thread that [measures](measure_bytes) the limit every ten seconds for as long as
    /// the process runs, and logs each change.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn follow_system(&self) -> io::Result<()> {
        let limit = self.clone();
        let follow = move || {
            let mut files = Files::default();
            loop {
                limit.set(files.measure_bytes());
                thread::park_timeout(MEASUREMENT_PERIOD);
            }
        };
        thread::Builder::new().name("memory limit".to_owned()).spawn(follow).map(drop)
    }

    fn set(&self, bytes: u64) {
        let before = self.current_bytes.swap(bytes, Ordering::Relaxed);
        if bytes != before {
            log::info!(
                "the memory limit has changed from {} to {}. Until a restart, the quota and the \
                 buffers keep their sizes for {}",
                mebibytes(before),
                mebibytes(bytes),
                mebibytes(self.initial_bytes)
            );
        }
    }
}

/// Returns the most memory that the system lets this process use, in bytes. It may block, so do not
/// call it from an event loop.
pub fn measure_bytes() -> u64 {
    Files::default().measure_bytes()
}

/// The contents that each file had when it was last read.
#[derive(Default)]
struct Files(BTreeMap<PathBuf, String>);

impl Files {
    fn measure_bytes(&mut self) -> u64 {
        let limit = container_bytes(|path| self.contents(path, fs::read_to_string(path)));
        machine_bytes().min(limit.unwrap_or(u64::MAX))
    }

    /// Returns the contents of the file at `path`, given the `result` of reading it. If the file
    /// exists but could not be read, returns its earlier contents: a lack of file descriptors must
    /// not look as if the limit had been lifted.
    fn contents(&mut self, path: &Path, result: io::Result<String>) -> Option<String> {
        match result {
            Ok(text) => _ = self.0.insert(path.to_owned(), text),
            Err(error) if error.kind() == ErrorKind::NotFound => _ = self.0.remove(path),
            Err(_) => {}
        }
        self.0.get(path).cloned()
    }
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    #[cfg_attr(target_pointer_width = "64", expect(clippy::useless_conversion))]
    u64::from(machine.totalram).saturating_mul(machine.mem_unit.into())
}

/// Runs `sysctl` once, because the system call needs unsafe code. If that fails, assumes the 8 GiB
/// of a small laptop.
#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    // A `LazyLock` would block the child of a fork that happens while `sysctl` runs.
    static BYTES: AtomicU64 = AtomicU64::new(0);
    if BYTES.load(Ordering::Relaxed) == 0 {
        let mut sysctl = std::process::Command::new("/usr/sbin/sysctl");
        let output = sysctl.args(["-n", "hw.memsize"]).output().ok();
        let bytes =
            output.and_then(|output| String::from_utf8_lossy(&output.stdout).trim().parse().ok());
        BYTES.store(bytes.unwrap_or(8 << 30), Ordering::Relaxed);
    }
    BYTES.load(Ordering::Relaxed)
}

/// Returns the lowest limit that the files show, in bytes, or `None` if they show none. `read`
/// returns the contents of a file. The formats are those of proc(5) and cgroups(7).
fn container_bytes(mut read: impl FnMut(&Path) -> Option<String>) -> Option<u64> {
    let total_kib = read(Path::new("/proc/meminfo")).and_then(|text| field(&text, "MemTotal:"));
    let mut limits = vec![total_kib.map(|kib| kib.saturating_mul(1024))];
    let memberships = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    for line in memberships.lines() {
        let membership = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"));
        let (root, files, group): (_, &[_], _) = match membership {
            Some(("", group)) => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            Some(("memory", group)) => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // Check every ancestor up to the root. In a container, the mounted root is the container's
        // own cgroup, whatever path `/proc/self/cgroup` gives.
        let groups = || Path::new(group).ancestors().map(|group| Path::new(root).join(group));
        for file in files {
            limits.extend(groups().map(|group| read(&group.join(file))?.trim().parse().ok()));
        }
        // Only version 1 has this field. It covers all ancestors, so the innermost one is enough.
        let statistics = groups().find_map(|group| read(&group.join("memory.stat")));
        limits.push(statistics.and_then(|text| field(&text, "hierarchical_memory_limit ")));
    }
    // No process runs within zero bytes, so that value is a fault of the file.
    limits.into_iter().flatten().filter(|bytes| *bytes > 0).min()
}

/// Returns the number after `name`, which must start a line of `text`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit that `files` show. Their paths are relative to `/sys/fs/cgroup`.
    fn limit(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        let files = [files, &[("/proc/self/cgroup", memberships)]].concat();
        container_bytes(|path| {
            let found =
                files.iter().find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == path);
            found.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn memory_limit_is_the_lowest_of_the_cgroup_and_its_ancestors() {
        let unit = [("a/b/memory.max", "max"), ("a/memory.max", "200"), ("memory.max", "300")];
        assert_eq!(limit("0::/a/b\n", &unit), Some(200));
        assert_eq!(limit("0::/\n", &unit), Some(300));
        assert_eq!(limit("0::/a/b\n", &unit[..1]), None);
        let container = [("memory/memory.limit_in_bytes", "100")];
        assert_eq!(limit("5:cpu:/x\n4:memory:/docker/x\n0::/\n", &container), Some(100));
    }

    #[test]
    fn limit_at_which_the_kernel_throttles_counts_too() {
        let unit =
            [("a/b/memory.high", "max"), ("a/b/memory.max", "300"), ("a/memory.high", "200")];
        assert_eq!(limit("0::/a/b\n", &unit), Some(200));
        assert_eq!(limit("0::/a/b\n", &unit[..2]), Some(300));
    }

    #[test]
    fn meminfo_counts_if_it_shows_less_than_the_cgroup() {
        let meminfo = ("/proc/meminfo", "MemTotal:         262144 kB\nMemFree:            1024 kB");
        assert_eq!(limit("", &[meminfo]), Some(256 << 20));
        assert_eq!(limit("0::/\n", &[meminfo, ("memory.max", "max")]), Some(256 << 20));
        assert_eq!(limit("0::/\n", &[meminfo, ("memory.max", "300")]), Some(300));
        for faulty in ["", "MemTotal:", "MemTotal: 0 kB", "MemTotal: -1 kB"] {
            assert_eq!(limit("", &[("/proc/meminfo", faulty)]), None, "{faulty}");
        }
    }

    #[test]
    fn cgroup_of_version_1_inherits_from_an_ancestor_that_is_not_mounted() {
        let files = [
            ("memory/memory.limit_in_bytes", "9223372036854771712"),
            ("memory/memory.stat", "rss 1\nhierarchical_memory_limit 100\ntotal_rss 1"),
        ];
        assert_eq!(limit("4:memory:/pod/container\n", &files), Some(100));
    }

    #[test]
    fn failed_read_keeps_a_limit_but_a_deleted_file_lifts_it() {
        let mut files = Files::default();
        let mut contents = |result| files.contents(Path::new("memory.max"), result);
        assert_eq!(contents(Ok("100".to_owned())).as_deref(), Some("100"));
        assert_eq!(contents(Err(ErrorKind::NotConnected.into())).as_deref(), Some("100"));
        assert_eq!(contents(Err(ErrorKind::NotFound.into())), None);
    }
}
