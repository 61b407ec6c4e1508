//! What a node measures.

pub(super) mod prometheus;
pub(super) mod steps;
pub(super) mod traffic;
