//! The client protocol: requests, responses, and the commands that become log entries.
//!
//! ```text
//! Request   id u64 | time left u32 (ms) | unresponsive leader option (id u64, term u64) | type u8 | fields
//! Response  id u64 | revision u64 | type u8 | fields
//! Command   type u8 | fields
//! ```
//!
//! Requests may be pipelined. Each response carries its request's id, and responses may arrive out of order.

mod command;
mod members;
mod request;
mod response;
mod status;

pub use command::{Command, MAX_MISMATCH_BYTES, Operation, Outcome, Write};
pub use members::{MemberChange, MemberInfo, MemberList, SeenMembers};
pub use request::{Request, RequestBody, RequestDecodeError, UnresponsiveLeader};
pub use response::{MAX_SCAN_BYTES, MAX_SCAN_PAIRS, RequestError, Response, ResponseBody};
pub use status::{DiskStatus, NodeStatus, ResourceUsage, RoleName, SecurityStatus, SessionInfo};
