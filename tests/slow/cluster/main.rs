//! Integration tests of whole clusters, with real processes, sockets, disks and signals.
//!
//! Each test starts its own nodes on reserved ports and in a temporary directory. Tests wait for
//! log lines or responses instead of sleeping. Timeouts are generous: these tests check that things
//! happen, and `kvstore demo` shows how fast.

mod addresses;
mod background;
mod backups;
mod bad_input;
mod bench;
mod browser;
mod catching_up;
mod certs;
mod commands;
mod company_ca;
mod config_examples;
mod configuration;
mod coordination;
mod coordination_commands;
mod damaged_files;
mod damaged_memory;
mod demo;
mod du_and_locks;
mod fairness;
mod fleet;
mod follow;
mod full_disk;
mod hostile;
mod http;
mod idle;
mod inspect;
mod last_copy;
mod lease_renewals;
mod loading;
mod lock_beside_flock;
mod lock_command;
mod lock_job;
mod lost_output;
mod members;
mod memory;
mod names;
mod operands;
mod permissions;
mod playground;
mod power_cuts;
mod quota;
mod raw;
mod recipes;
mod released;
mod restores;
mod revocations;
mod second_cluster;
mod service;
mod signals;
mod stale_directories;
mod suspend;
mod tls;
mod trust;
mod unauthenticated;
mod unusable;
mod users;
mod verdicts;
