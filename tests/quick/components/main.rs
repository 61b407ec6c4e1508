//! Tests of single components through their public API. None of them starts a process.
//!
//! They share one binary because each binary costs compile time. To run one module, name it:
//! `cargo test --test components replica::`.

mod pager;
mod percentile;
mod replica;
mod turn_order;
mod wire_format;
