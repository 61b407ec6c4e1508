//! Tests of the files in `deploy` and `docs/monitoring`, and of the features of the programs that
//! those files rely on.
//!
//! These tests run all four programs, which are in other packages.
//! `tests/run -E 'binary(deploy)'` builds them, and runs only this suite.

mod compose;
mod debian;
mod image;
mod monitoring;
mod programs;
