//! A blocking [`Client`] and an [`AsyncClient`], which find the leader and retry safely.
//!
//! Failover time depends on the client as much as on the nodes, which elect a new leader within
//! milliseconds. A client that waits on a dead connection or backs off turns that into seconds, and
//! one that retries a write under a new sequence number may apply it twice. This client learns all
//! members from the first node it reaches, and tries the others as soon as a connection breaks or
//! the leader stops responding. It never pauses for long, and every attempt of a write has the same
//! client id and sequence number. To the caller, a failover is a slower response, not an error.
//!
//! ```no_run
//! use kvstore_client::{Client, Options};
//!
//! let client = Client::connect(Options::new(["127.0.0.1:9001", "127.0.0.1:9002"]))?;
//! let put = client.put("colour", "blue")?;
//! assert_eq!(client.get_text("colour")?.value.as_deref(), Some("blue"));
//! println!("revision {}, after {} attempts", put.revision, put.attempts);
//! # Ok::<(), kvstore_client::Error>(())
//! ```
//!
//! Every request ends within its timeout, and [`Error::is_definite`] says whether a failed request
//! certainly had no effect. After [`Error::Unknown`], any process can retry the write by passing
//! the id in the error to [`Client::with_write_id`], and repeating the call:
//!
//! ```no_run
//! # use kvstore_client::{Client, Error, Options};
//! # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
//! let reply = match client.put("colour", "red") {
//!     Err(Error::Unknown { identity: Some(id), .. }) => {
//!         client.with_write_id(id).put("colour", "red")?
//!     }
//!     result => result?,
//! };
//! # Ok::<(), Error>(())
//! ```
//!
//! # Coordination
//!
//! | to | use |
//! |---|---|
//! | read many keys, or the past | [`Client::range`], [`Client::scan`] |
//! | read without a leader, possibly out of date | [`Client::with_consistency`] |
//! | change one key by a function of its value | [`Client::update`], [`Client::try_update`] |
//! | change several keys atomically | [`Client::txn`] |
//! | import a configuration, or undo a change | [`Client::plan_import`], [`Client::plan_revert`], [`Client::plan_revert_to`], and then [`Client::replace`] |
//! | let a key expire | [`Client::put_with_ttl`], [`Client::ttl`], [`Client::set_ttl`] |
//! | announce a service | [`Client::register`] |
//! | have keys deleted when a process dies | [`Client::lease`] |
//! | follow changes | [`Client::watch`] |
//! | keep a local copy of some keys current | [`Client::mirror`] |
//! | let one process at a time do something, or a few | [`Client::lock`], [`Client::lock_with`] |
//! | elect a primary, and find it | [`Client::campaign`], [`Client::leader`], [`Client::observe`] |
//!
//! A wait for a lock or an election ends at its [`Deadline`], which any thread can also cancel.
//! Dropping a [`Lock`] or [`Lease`] never waits for the cluster. Call [`Lock::release`] or
//! [`Lease::revoke`] to learn the result, above all before the process exits.
//!
//! # Operations
//!
//! | to | use |
//! |---|---|
//! | save all data in a file | [`Client::backup`] |
//! | see the members, and how far each lags | [`Client::members`] |
//! | add, replace, move or remove a member | [`Client::change_members`], [`Client::wait_for_change`] |
//! | make another member the leader | [`Client::transfer_leadership`] |
//! | give an application a user and a prefix | [`Client::add_user_with_prefix`] |
//! | turn authentication on, or see the client's user | [`Client::enable_auth`], [`Client::whoami`] |
//!
//! # Async
//!
//! [`AsyncClient`] has the same calls as futures, and its watchers, scans and observers are
//! [`Stream`]s. They run on any executor, because the client's own thread polls the sockets and
//! wakes them. A future may be [dropped at any time](AsyncClient#cancellation).
//!
//! The repository's `examples` directory has complete programs: `lock`, `watch`, `transfer` and
//! `tokio`. To run a node inside your program, use the package `kvstore-node`. To test what your
//! program does during a failover, use `kvstore-test-cluster`.
//!
//! # Stability
//!
//! The stable API is the items at the root of this crate. Its two modules, [`nonblocking`] and
//! [`unstable`], serve this project's programs, and can change in any release. Two groups of
//! methods can also change: those with which a node encodes, measures and checks the protocol's
//! types, and all methods of [`Credential`] except its constructors.
//!
//! The types that are marked `#[non_exhaustive]`, such as [`Error`], [`Options`] and [`Reply`], can
//! gain fields and variants in any release. The protocol's types, such as [`Txn`], [`Range`] and
//! [`StoreError`], are exhaustive, because a node must handle every case. They grow only in a
//! breaking release. Code that builds them with their constructors and `with_` methods, and matches
//! them with wildcards, still compiles then.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

// The modules are layered: each of `blocking`, `operations`, `shared`, `driver` and `core` imports
// only later ones.
mod blocking;
mod core;
mod driver;
// This module's calls take and return the wire format, so it is not part of the stable API.
pub mod nonblocking;
mod operations;
mod shared;
pub mod unstable;

// Re-export every type that appears in the client's signatures, so that users need not import
// internal modules.
#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(no_inline)]
pub use futures_core::Stream;
#[doc(inline)]
pub use kvstore_core::types::{
    ClientId, ClientName, ClusterId, ClusterTime, LeaseId, LogIndex, NodeId, ParseLeaseIdError,
    Revision, Sequence, Term,
};
pub use kvstore_protocol::client::users::{Access, AuthError, Grant, Revocation, Secret};
pub use kvstore_protocol::client::{
    Actor, Attribution, Compare, CompareTarget, DeleteRange, Event, EventKind, HistoryInfo,
    KeyRange, KeyValue, LeaseInfo, LogEntry, MAX_LEASE_TTL_MS, MAX_TXN_DEPTH, MAX_TXN_ITEMS,
    MIN_LEASE_TTL_MS, Op, OpResult, Put, Range, RangeEnd, RangeResult, Relation, RevisionBounds,
    SortTarget, StoreError, Txn, TxnResult,
};
#[doc(inline)]
pub use kvstore_tls::{Credential, CredentialError, CredentialFiles};
pub use kvstore_wire::{MAX_KEY_BYTES, MAX_REQUEST_BYTES, MAX_VALUE_BYTES};

pub use self::blocking::{Client, Lease, Lock, Mirror, Observer, Registration, Scan, Watcher};
pub use self::core::dispatcher::{LockLoss, LockMode};
pub use self::core::{
    Changes, ConnectFailure, Error, Rejection, Reply, UnknownReason, WatchOptions, WriteId,
};
pub use self::operations::{
    AsyncClient, AsyncLease, AsyncLock, AsyncMirror, AsyncObserver, AsyncRegistration, AsyncScan,
    AsyncWatcher, Backup, BackupError, BackupOptions, BackupProgress, ChangeLog, Comparison,
    Consistency, Deadline, KeyChange, Member, MemberChange, MemberGoal, MemberRole, Members,
    MirrorSnapshot, Options, PendingChange, Replacement, Update,
};
