//! Integration tests of whole clusters, with real processes, sockets, disks and signals.
//!
//! Each test starts its own nodes on reserved ports and in a temporary directory. Tests wait for log lines or
//! responses instead of sleeping. Timeouts are generous: these tests check that things happen, and `kvstore
//! demo` shows how fast.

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
mod coordination;
mod coordination_commands;
mod damaged_files;
mod demo;
mod durability;
mod examples;
mod fairness;
mod following;
mod full_disk;
mod futures;
mod golden;
mod hostile;
mod http;
mod idle;
mod inspect;
mod loading;
mod lock_command;
mod lost_output;
mod members;
mod names;
mod nonblocking;
mod permissions;
mod power_cuts;
mod quest;
mod quota;
mod raw;
mod reads;
mod recipes;
mod repeated_writes;
mod restores;
mod second_cluster;
mod shared_client;
mod signals;
mod stale_directories;
mod tls;
mod trust;
mod typed_quest;
mod unauthenticated;
mod unusable;
mod writers;
