//! **Not stable.** The parts of the client that serve this project's programs and its simulator.
//!
//! Any release may change them. To administer a cluster through a stable interface, run
//! `kv_client --json`.

pub use crate::blocking::{Admin, ExportChunk};
pub use crate::core::dispatcher;
pub use crate::core::leases::{MIN_RENEWAL_INTERVAL, RENEWALS_PER_TTL};
pub use crate::driver::connection;
pub use crate::operations::NodeView;
pub use crate::shared::clock::{SUSPEND_CHECK_INTERVAL, since_boot};
