//! One cluster node without its sockets: connects Raft, the state machine and the durable log.
//!
//! The inputs are the `on_…` methods, [`Replica::bootstrap`],
//! [`Replica::begin_leadership_transfer`] and [`Replica::tick`]. All effects happen in
//! [`Replica::process_ready`], which runs once per turn (one iteration of the event loop) and alone
//! defines their order. The server and the simulator both run this code.
//!
//! # Layout
//!
//! `coordinator/` has [`Replica`], and no other folder can see its fields. Each other folder owns a
//! part of the state, and that part's methods take whatever else they need as arguments. A folder
//! imports only from those below it in this table.
//!
//! | folder | owns |
//! |---|---|
//! | `coordinator/` | all parts; the routing of requests, and the order of a turn's effects |
//! | `reports/` | what operators see: `status`, `top`, `du`, `locks`, `events`, metrics and slow calls |
//! | `leases/` | grants and renewals that wait for a timestamp or an entry; proposing expiry |
//! | `users/` | checking users and passwords; renewing tokens; setting the root password |
//! | `relay/` | requests that a follower passes to the leader for a client that cannot reach it |
//! | `requests/` | the table of all places where a request waits; admission; waiting reads and writes |
//! | `leadership/` | warnings about slow members, and the rule that moves leadership to a better voter |
//! | `watches/` | open watches, and the delivery of their events |
//! | `membership/` | joining, peer status, membership changes and leadership transfer |
//! | `integrity/` | comparing digests with the other members, and scanning memory |
//! | `snapshots/` | taking, sending, receiving and loading snapshots; serving backups |
//! | `space/` | the free disk space and memory of this node and its peers; proposing the quota |
//! | `memory/` | the budget for queues; freeing compacted changes and fragmented pages |
//! | `time/` | timers, the cluster clock and session expiry |
//! | `transport/` | the [`Transport`] trait and the queue of responses |
//! | `read_batch.rs` | the numbers with which the parts request read indexes from Raft |

mod coordinator;
mod integrity;
mod leadership;
mod leases;
mod membership;
mod memory;
mod read_batch;
mod relay;
mod reports;
mod requests;
mod snapshots;
mod space;
mod time;
mod transport;
mod users;
mod watches;

pub use coordinator::{Replica, ReplicaOptions};
pub use membership::{Contact, ContactOf};
pub(crate) use membership::{is_joining_in, second_cluster_risk};
pub use memory::{Budget, QueueLimit, default_max_data_bytes, memory_for_quota};
pub use reports::{Counters, Reports};
pub(crate) use reports::{OpenWatch, TopRequest};
pub use snapshots::{SnapshotOptions, StateError, check_commands, state_of, whole_state};
pub use transport::{ClientConnection, Transport};
pub(crate) use transport::{kind_and_key, reached_limit, resource_usage};
pub use users::{UserOptions, hash_password};
pub use watches::WatchCounters;
pub(crate) use watches::WatchId;
