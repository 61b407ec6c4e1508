//! The client over real sockets, against nodes that a test scripts.

mod arguments;
mod backups;
mod command_line;
mod deadlines;
mod failover;
mod fake_node;
mod lost_output;
mod members;
mod status;
