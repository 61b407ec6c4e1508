//! Checks a history of client operations: is it linearizable, and are its revisions consistent?

pub mod history;
pub mod history_lines;
pub mod linearizability;
pub mod revisions;
pub mod store_model;
