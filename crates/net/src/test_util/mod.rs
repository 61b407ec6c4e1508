//! Test doubles for this crate and the crates above it. They need the feature `test-util`.

mod ca;
mod scripted;

pub use ca::TestCa;
pub use scripted::{ScriptedSocket, would_block};
