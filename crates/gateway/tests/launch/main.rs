//! Tests `kv_etcd` as real processes, which are started the way that launchers start etcd.

mod harness;
mod listeners;
mod members;
mod process;
mod relay;
mod start;
mod peers;
