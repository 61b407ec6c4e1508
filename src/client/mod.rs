//! The client: a blocking [`Client`] that finds the leader and retries safely.
//!
//! Half of every fail-over happens here. Nodes elect a new leader within milliseconds; a client
//! that waits for a dead connection, backs off, or invents a new name for a write it has sent
//! already turns that into seconds, or into a write that happens twice. So the client learns all
//! members from the first answer, asks the others the moment a connection breaks or a leader falls
//! silent, never pauses for long, and sends a write under one name however often it sends it.
//! A fail-over is then a slower answer, not an error.
//!
//! ```no_run
//! use kvstore::client::{Client, Options};
//!
//! let mut client = Client::connect(Options::new(["127.0.0.1:9001", "127.0.0.1:9002"]))?;
//! let put = client.put("colour", "blue")?;
//! assert_eq!(client.get("colour")?.value.as_deref(), Some(&b"blue"[..]));
//! println!("revision {}, after {} attempts", put.revision, put.attempts);
//! # Ok::<(), kvstore::client::Error>(())
//! ```
//!
//! Every call ends within its timeout, and every error says truly whether the request can have had
//! an effect ([`Error::is_definite`]). After [`Error::Unknown`] the same write can be sent again
//! under the identity in the error, with [`Client::write_as`], by this process or by another:
//!
//! ```no_run
//! # use kvstore::client::{Client, Error, Operation, Options};
//! # let mut client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
//! let put = Operation::Put { key: "colour".into(), value: "red".into() };
//! let reply = match client.write(put.clone()) {
//!     Err(Error::Unknown { identity: Some(identity), .. }) => client.write_as(identity, put)?,
//!     result => result?,
//! };
//! # Ok::<(), Error>(())
//! ```

// `blocking` imports `driver` and `core`, and `driver` imports `core`.
mod blocking;
mod core;
mod driver;

pub use self::blocking::{BackupChunk, Client, Comparison, NodeView, Options, ScanPage};
pub use self::core::{Error, Reply, UnknownReason, WriteId};

// Every type that appears in the client's signatures, so that a user needs no internal module.
#[doc(no_inline)]
pub use bytes::Bytes;

#[doc(inline)]
pub use crate::{
    tls::{CertificateError, Credential, CredentialError, PemError, Revoked},
    types::{
        ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Revision, Sequence, Term,
    },
    wire::client::{
        DiskStatus, MemberChange, MemberInfo, MemberList, NodeStatus, Operation, Outcome, ResourceUsage,
        RoleName, SecurityStatus, SeenMembers, SessionInfo,
    },
    wire::entry::{Goal, Member, MemberRecord, MemberRole, SnapshotId},
    wire::hello::MemberAddress,
    wire::{MAX_KEY_BYTES, MAX_MEMBERS, MAX_VALUE_BYTES},
};

// For `kv_client bench` and the simulator, which drive sessions from their own event loops.
#[doc(hidden)]
pub use self::{
    core::session::{self, Action, Completion, LinkId, Session},
    driver::connection,
};
