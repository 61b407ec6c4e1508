//! Tests the write-ahead log on a faulty disk. Acknowledged data is never lost, unwritten data is
//! never recovered, and a damaged log is rejected.

mod crashes;
mod damage;
mod every_byte;
mod files;
mod full_disk;
mod inspecting;
mod restores;
mod salvage;
mod script;
mod snapshots;
mod writing;
