//! What clients ask and what nodes answer, and the commands that become log entries.
//!
//! ```text
//! Request   id u64 | time left u32 (ms) | silent leader option (id u64, term u64) | type u8 | fields
//! Response  id u64 | revision u64 | type u8 | fields
//! Command   type u8 | fields
//! ```
//!
//! Requests may be pipelined; answers carry the request's id and may come in another order.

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
