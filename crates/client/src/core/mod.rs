//! The sans-IO client. It has no sockets, threads or clock, so the simulator can run it unchanged.
//!
//! [`dispatcher`] is the state machine that decides where to send each request and when to retry.
//! It keeps its view of the cluster in `known_nodes`, takes sequence numbers from
//! `ephemeral_sessions`, whose age `cluster_clock` measures, and uses `attempts` to decide whether
//! a failed write may have been applied. `watches` tracks the position of each watch, so that it
//! can resume on another node. `leases` schedules the renewals of leases. `pager` assembles the
//! results that take several requests. `send_queue` limits the bytes on each connection.

mod absence;
mod attempts;
mod call_id;
mod cluster_clock;
mod denial;
pub mod dispatcher;
mod ephemeral_sessions;
mod error;
mod known_nodes;
mod last_error;
pub(crate) mod leases;
mod pager;
mod registrant;
mod reply;
mod send_queue;
mod watches;

pub(super) use self::error::Result;
pub use self::error::{ConnectFailure, Error, Rejection, UnknownReason, WriteId};
pub(super) use self::known_nodes::LinkId;
pub(super) use self::last_error::{LastError, none_reachable};
pub use self::pager::Pager;
pub(super) use self::pager::RangePager;
pub use self::reply::Reply;
pub use self::watches::{Changes, WatchOptions};
