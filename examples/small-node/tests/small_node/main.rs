//! The tests of the small node. Most run its real processes.

mod bad_clients;
mod clients;
mod faults;
mod links;
mod log_file;
mod network;
mod quest;
mod setup;
mod size;
mod writes;
