//! The node's status, warnings and metrics.

use kvstore_core::time::Instant;
use kvstore_protocol::client::{NodeStatus, ResourceUsage, SecurityStatus, Warning};

use super::Reports;
use super::counters::Counters;
use crate::replica::memory::retention_limit;
use crate::replica::requests::Place;
use crate::replica::transport::resource_usage;
use crate::replica::watches::WatchCounters;

impl<'a> Reports<'a> {
    /// Returns this node's status. The transport later adds its resource limits, its security
    /// settings and, if this node is not in a cluster, what the node is waiting for.
    pub fn status(&self, now: Instant) -> NodeStatus {
        let log = self.raft.log();
        NodeStatus {
            id: self.raft.member().id,
            // If this node is not in a cluster, the transport later replaces the empty string with
            // the reason.
            cluster: self
                .membership
                .join
                .join_record()
                .map(|join_record| join_record.cluster)
                .ok_or_else(String::new),
            role: self.raft.status().role(),
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.id),
            commit: log.committed(),
            applied: log.applied(),
            first_index: log.first_index(),
            last_index: log.last_index(),
            cluster_time: self.state.cluster_time(),
            disk: self.space.disk_status(),
            quota: self.space.quota_status(self.raft, self.state, self.names()),
            security: SecurityStatus::default(), // Filled in by the transport.
            version: env!("CARGO_PKG_VERSION").to_owned(),
            members: self.membership.members.all_addresses(self.raft),
            resources: self.resources(),
            names: self.membership.names(self.raft),
            warnings: self.warnings(now),
            revocation_file: None, // Filled in by the transport.
            probe_wait_us: self.raft.status().probe_wait().map(|wait| {
                wait.map(|wait| wait.as_micros() as u64).map_err(|why| why.as_str().to_owned())
            }),
        }
    }

    /// Returns the problems that this node currently knows of, with itself or with other members.
    pub fn warnings(&self, now: Instant) -> Vec<Warning> {
        self.integrity
            .warnings(self.raft, self.names())
            .chain(self.observations.warning.clone())
            .chain(self.divergence.warnings(self.raft.member(), self.names()))
            .chain(self.space.warnings(self.raft, self.state, self.names()))
            .chain(self.slowness.warnings(now))
            .collect()
    }

    /// Returns whether this node knows of a member, possibly itself, that is quarantined or has
    /// different data.
    pub fn has_corruption_alarm(&self) -> bool {
        self.integrity.has_alarm(self.raft)
    }

    /// Returns the current usage and maximum of each of the replica's limits.
    fn resources(&self) -> Vec<ResourceUsage> {
        let config = self.raft.config();
        let mut limits = vec![
            (
                "uncommitted_bytes",
                self.raft.log().uncommitted_bytes(),
                config.max_uncommitted_bytes,
            ),
            ("in_flight_bytes", self.raft.status().in_flight_bytes(), config.window_bytes),
        ];
        let order = {
            use Place::*;
            [Write, Read, Parked, Relayed, Paced, Watch, Renewal, Download]
        };
        Place::for_each_ending_with(&order, |place| match place {
            Place::Write => limits.extend(self.requests.writes.limits()),
            Place::Read => limits.extend(self.requests.reads.limits()),
            Place::Parked => limits.extend(self.requests.parking.limits()),
            Place::Relayed => limits.extend(self.relay.limits()),
            Place::Paced => limits.extend(self.pacer.limits()),
            Place::Watch => limits.extend(self.watches.limits()),
            Place::Renewal => limits.push(self.leases.limit()),
            Place::Download => limits.push(self.snapshots.downloads.limit()),
            // The relay's limits include that of its outbox.
            Place::RelayOutbox => {}
            // These have limits, which the status does not show.
            Place::Transfer | Place::Password | Place::Snapshot => {}
            // These wait for no more than one turn, and have no limit of their own.
            Place::LeaseArrival | Place::ViewerLogin | Place::Top | Place::Response => {}
        });
        limits.push(retention_limit(self.state));
        limits.into_iter().map(resource_usage).chain(self.state.resources()).collect()
    }

    /// Returns the memory that this node may use, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.space.memory_bytes()
    }

    /// Returns the memory in bytes that this node needs to hold the cluster's quota, or `None` if it
    /// can hold it already.
    pub fn needed_memory_bytes(&self) -> Option<u64> {
        self.space.needed_memory_bytes(self.state)
    }

    /// Returns the metrics accumulated since the process started.
    pub fn counters(&self) -> &'a Counters {
        &self.observations.counters
    }

    /// Returns what this node has sent to watches since the process started.
    pub fn watch_counters(&self) -> WatchCounters {
        self.watches.counters
    }

    /// Returns the approximate on-disk size of the entries applied since the last snapshot.
    pub fn log_bytes(&self) -> u64 {
        self.snapshots.log_bytes
    }

    /// Returns the size of the last snapshot in bytes, or 0 if there is none.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots.last_bytes
    }
}
