//! The CPU time, memory and file descriptors that this process uses.
//!
//! Most measurements come from `/proc`, and are therefore missing on macOS.

use std::fs::{self, File};
use std::io::Read;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

const STATUS_FILE: &str = "/proc/self/status";

/// Returns the CPU time that this process has used.
pub(super) fn processor_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the resident memory of this process in bytes, or `None` if `/proc` is not mounted.
/// Reading `/proc` never waits for a disk, so the event loop may call this.
pub(super) fn resident_bytes() -> Option<u64> {
    status_bytes("VmRSS:")
}

/// Returns the part of the resident memory, in bytes, that is not backed by files, and that
/// the system therefore cannot reclaim.
pub fn anonymous_bytes() -> Option<u64> {
    status_bytes("RssAnon:")
}

fn status_bytes(field: &str) -> Option<u64> {
    read_field(STATUS_FILE, field)?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the first word after `field`, which must start a line of the file at `path`.
fn read_field(path: &str, field: &str) -> Option<String> {
    // A file in `/proc` reports no size, so an empty buffer would grow over many small reads.
    let mut text = String::with_capacity(4 << 10);
    File::open(path).ok()?.read_to_string(&mut text).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(field))?;
    rest.split_whitespace().next().map(str::to_owned)
}

/// Returns how many bytes this process has read from files and pipes, and how many it has written.
/// Both are 0 if `/proc` is not mounted.
pub fn transferred_bytes() -> [u64; 2] {
    let count = |field| read_field("/proc/self/io", field)?.parse().ok();
    ["rchar:", "wchar:"].map(|field| count(field).unwrap_or(0))
}

/// Returns whether the kernel may give this process transparent huge pages.
pub fn has_huge_pages() -> bool {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let mode = read("/sys/kernel/mm/transparent_hugepage/enabled");
    (mode.contains("[always]") || mode.contains("[madvise]"))
        && !read(STATUS_FILE).contains("THP_enabled:\t0")
}

/// Returns whether this process ignores `signal`.
pub fn ignores_signal(signal: i32) -> bool {
    let mask = read_field(STATUS_FILE, "SigIgn:");
    let mask = mask.and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    mask.map_or_else(|| shell_ignores_signal(signal), |mask| mask & (1 << (signal - 1)) != 0)
}

/// Returns whether this process ignores `signal`, by testing whether a child shell can trap it.
/// POSIX does not let a shell trap a signal that it inherits as ignored. This works without
/// `/proc`, and without `sigaction`, which needs unsafe code.
fn shell_ignores_signal(signal: i32) -> bool {
    let script = format!("trap 'exit 1' {signal}; kill -{signal} $$; exit 0");
    Command::new("/bin/sh")
        .args(["-c", &script])
        .output()
        .is_ok_and(|output| output.status.success())
}

/// Returns the number of open file descriptors, or `None` if `/proc` cannot be read.
pub(super) fn open_descriptors() -> Option<u64> {
    const DIRECTORY: &str = "/proc/self/fd";
    // Since Linux 6.2, the directory's size is the number of open descriptors. Older kernels need a
    // listing, which takes time for each descriptor and opens one more itself.
    match fs::metadata(DIRECTORY).ok()?.len() {
        0 => (fs::read_dir(DIRECTORY).ok()?.count() as u64).checked_sub(1),
        count => Some(count),
    }
}

/// Returns the limit on open file descriptors, or `None` if there is none.
pub(super) fn max_descriptors() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reports_whether_a_signal_is_ignored() {
        use signal_hook::consts::{SIGHUP, SIGTERM};

        const NAME: &str = "resources::tests::shell_reports_whether_a_signal_is_ignored";
        assert!(!shell_ignores_signal(SIGTERM));
        if std::env::var_os("UNDER_NOHUP").is_some() {
            assert!(shell_ignores_signal(SIGHUP));
            return;
        }
        // Safe code cannot ignore a signal, so this test runs itself again.
        let mut again = Command::new("nohup");
        again.arg(std::env::current_exe().unwrap()).arg(NAME).env("UNDER_NOHUP", "1");
        let output = again.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }
}
