//! The HTTP endpoints.

pub(super) mod connections;
pub(super) mod overview;
pub(super) mod pages;
pub(super) mod protocol;

pub use self::protocol::{Answer, Entrance, Manner, Page, Request, Then, Watcher, cut};
