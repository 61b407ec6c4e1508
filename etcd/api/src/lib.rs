//! The part of etcd's v3 API that the gateway serves: its methods, messages and errors.
//!
//! Each message is one struct that derives both its protobuf and its JSON form. A protobuf `oneof`
//! is declared as several optional fields, which have the same encoding. Enum fields hold their
//! number, because a caller may send a number that has no name. Responses of the same shape share
//! one type, although etcd names each separately.
//!
//! The structs are written by hand, because generated JSON code rejects input that etcd accepts,
//! such as `null` fields. Tests with real clients and a real etcd check the field names and
//! numbers.
//!
//! This library exists for the crate `kv_gateway` and its tests. It is not a stable API.

#[macro_use]
mod json;

mod auth;
mod cluster;
mod health;
mod kv;
mod lease;
mod limit;
mod lock;
mod method;
mod status;
mod watch;

pub use auth::*;
pub use cluster::*;
pub use health::*;
pub use kv::*;
pub use lease::*;
pub use limit::FixedLimit;
pub use lock::*;
pub use method::{Method, Request, Response, Rpc};
pub use status::{Code, Status};
pub use watch::*;

/// The version of etcd's API that the gateway reports. Clients enable features by it, so it has no
/// suffix.
pub const API_VERSION: &str = "3.6.4";
/// The cluster version that belongs to [`API_VERSION`].
pub const CLUSTER_VERSION: &str = "3.6.0";
