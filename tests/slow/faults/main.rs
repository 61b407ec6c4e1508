//! Injects faults into real processes under load, and checks the recorded history.
//!
//! Each scenario starts a cluster, runs clients that read and write on every node, and injects
//! faults on a schedule derived from a seed. Every call and its outcome is recorded. At the end,
//! the run must pass these checks:
//!
//! - Each key's history is linearizable, and revisions are consistent.
//! - Retried writes were applied once, and no acknowledged write is lost.
//! - Every call returned by its deadline.
//! - All nodes have the same data, and none panicked.
//! - Enough calls succeeded, and at least one fault had a visible effect.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `FAULT_SECONDS` | duration of each scenario | 3 |
//! | `FAULT_SEED` | seed of the fault schedule | 1 |
//!
//! A failed scenario keeps its directory, with the history and all node logs, and prints the path.
//! Failover times are printed but not checked.

mod changes;
mod deaths;
mod disks;
mod embedded;
mod encryption;
mod load;
mod namespaces;
mod networks;
mod overload;
mod pauses;
mod record;
mod scenario;
mod slow_machines;
mod syscalls;
mod upgrades;
mod verdict;
