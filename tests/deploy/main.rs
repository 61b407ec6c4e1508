//! Tests of the files in `deploy/`, and of the features of the programs that those files rely on.
//!
//! These tests also run `kv_gateway`, which is in another package. `make test-all` builds it. To run only
//! this suite, use `cargo build && cargo test --test deploy`.

mod compose;
mod debian;
mod guide;
mod json;
mod kubernetes;
mod monitoring;
mod programs;
mod sandbox;
