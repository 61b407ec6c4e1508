//! The client protocol: requests, responses, and the commands that become log entries.
//!
//! ```text
//! Request   id u64 | time left u32 (ms) | length u32 | options | type u8 | fields
//! Response  id u64 | revision u64 | index u64 | term u64 | type u8 | fields
//! Command   type u8 | fields
//! ```
//!
//! Requests may be pipelined. Each response carries its request's id, and responses may arrive out
//! of order. A watch is a stream: it gets many responses with the same id.

mod change_log;
mod command;
mod export;
mod inspection;
pub mod journal;
mod lease_batch;
mod limits;
pub mod load;
mod members;
mod names;
pub mod prefix;
pub mod properties;
pub mod quota;
mod range;
mod request;
mod response;
mod status;
mod store_error;
mod txn;
pub mod users;

pub use change_log::{Actor, Attribution, ChangePage, LogCursor, LogEntry, LogPage, PastPage};
pub use command::{
    Command, MAX_MISMATCH_BYTES, NAMED_SESSIONS_ADVICE, Operation, Outcome, SESSION_GRACE,
    SESSION_LIFETIME, SESSION_WINDOW, StorageLimits, Write,
};
pub use export::{ETCD_CHECKSUM_BYTES, ExportId, ExportStep};
pub use inspection::{
    LeaseOrigin, LeasedKey, LeasedKeysPage, SegmentUsage, SpaceUsage, UsageCursor, UsagePage,
};
pub use lease_batch::{LeaseBatch, LeaseGroup, RenewalResult};
pub use limits::{
    DEFAULT_MAX_LEASES, KEY_BYTES_PER_WATCH, MAX_LEASE_TTL_MS, MAX_LISTED_LEASES, MAX_TXN_DEPTH,
    MAX_TXN_ITEMS, MIN_LEASE_TTL_MS, ttl_ms,
};
pub use members::{
    ADDRESS_ADVICE, FORCE_ADVICE, MemberChange, MemberInfo, MemberList, Roster, SeenMembers,
};
pub use names::MemberNames;
pub use range::{
    Event, EventKind, ITEM_BYTES, KeyRange, KeyValue, MAX_BOUND_BYTES, Range, RangeEnd,
    RangeResult, RevisionBounds, SHORT_VALUE_BYTES, SortTarget,
};
pub use request::{
    LocalLogin, Request, RequestBody, RequestDecodeError, RequestOptions, UnresponsiveLeader,
};
pub use response::{
    HistoryInfo, LeaseInfo, MAX_SCAN_BYTES, MAX_SCAN_PAIRS, RequestError, RequestResult, Response,
    ResponseBody,
};
pub use status::{
    DiskStatus, NodeStatus, QuotaStatus, ResourceUsage, SecurityStatus, SessionInfo, Warning,
    WarningKind,
};
pub use store_error::{StoreError, StoreResult};
pub use txn::{Compare, CompareTarget, DeleteRange, Op, OpResult, Put, Relation, Txn, TxnResult};

pub use kvstore_wire::raft::RoleName;
