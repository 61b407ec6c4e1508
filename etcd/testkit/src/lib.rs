//! Code shared by the tests and the benchmarks of etcd's front.
//!
//! The crate `testkit` has the helpers that do not need etcd's API.

pub mod grpc_client;
