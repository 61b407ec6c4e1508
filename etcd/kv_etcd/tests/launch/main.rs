//! Tests `kv_etcd` as real processes, which are started the way that launchers start etcd.
//!
//! Run `cargo build --profile test --workspace` for the other programs, and then
//! `cargo test --workspace --test launch`.

#[cfg(target_os = "linux")]
mod accounts;
mod alerts;
mod bad_links;
mod careless;
mod conversion;
mod copied_files;
mod du_and_locks;
mod events;
mod harness;
mod large_values;
mod lease_outage;
mod listeners;
mod long_timeouts;
mod lost_directories;
mod members;
#[cfg(target_os = "linux")]
mod memory;
mod messages;
mod moves;
mod native;
mod native_tls;
mod peer_port;
mod peers;
mod process;
mod relay;
mod released;
mod resource_flags;
#[cfg(target_os = "linux")]
mod same_as_etcd;
mod settings;
#[cfg(target_os = "linux")]
mod slow_networks;
mod snapshots;
mod start;
mod top;
mod upgrades;
mod users;
mod view;
#[cfg(target_os = "linux")]
mod watches;
