//! Tests the client library and `kv_client` over real sockets, against scripted fake nodes.

mod arguments;
mod backups;
mod command_line;
mod compaction;
mod deadlines;
mod endpoints;
mod failover;
mod fake_node;
mod lost_output;
mod members;
mod options;
mod status;
