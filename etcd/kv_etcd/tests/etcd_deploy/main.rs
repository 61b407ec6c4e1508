//! Tests of the files in `etcd/deploy`.
//!
//! These tests also run `kvstore`, `kv_client` and `kv_gateway`, which are in other packages.
//! `tests/run -E 'binary(etcd_deploy)'` builds them, and runs only this suite.

mod compose;
mod kubernetes;
