//! Describes the machine on which a benchmark runs.

use std::fs;
use std::path::Path;

/// Describes the machine in one line, because results from different machines are not comparable.
pub(crate) fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpus = read("/proc/cpuinfo");
    let models: Vec<&str> = cpus.lines().filter(|line| line.starts_with("model name")).collect();
    let model =
        models.first().and_then(|line| line.split_once(": ")).map_or("unknown", |(_, model)| model);
    let kernel = read("/proc/sys/kernel/osrelease");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or("unknown");
    let directory = std::env::temp_dir();
    format!(
        "{} cores ({model}), Linux {}, data on {} ({}), load average before: {load}",
        std::thread::available_parallelism().map_or(0, usize::from),
        kernel.trim(),
        directory.display(),
        file_system(&directory),
    )
}

/// Returns the type of the file system that contains `directory`.
fn file_system(directory: &Path) -> String {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let below = fields.filter(|fields| fields.len() > 2 && directory.starts_with(fields[1]));
    let nearest = below.max_by_key(|fields| fields[1].len());
    nearest.map_or("unknown".into(), |fields| fields[2].to_owned())
}
