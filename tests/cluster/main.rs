//! Whole clusters: real processes, real sockets, real disks, real signals.
//!
//! Each test starts nodes of its own, on ports that nobody else uses and in a directory that goes
//! away with it, and waits for what the nodes log or answer, never for a time to pass. Limits of
//! time are generous: these tests say that things happen, `kvstore demo` says how soon.

mod addresses;
mod backups;
mod bad_input;
mod bench;
mod browser;
mod certs;
mod commands;
mod company_ca;
mod config_examples;
mod damaged_files;
mod demo;
mod durability;
mod fairness;
mod full_disk;
mod hostile;
mod http;
mod idle;
mod inspect;
mod loading;
mod lost_output;
mod members;
mod names;
mod permissions;
mod power_cuts;
mod quest;
mod raw;
mod reads;
mod repeated_writes;
mod restores;
mod second_cluster;
mod signals;
mod stale_directories;
mod tls;
mod trust;
mod typed_quest;
mod unauthenticated;
mod unusable;
mod writers;
