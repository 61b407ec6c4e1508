//! The log on a disk that does what real disks do: nothing acknowledged is ever lost, nothing that
//! was not written is ever found, and what cannot be trusted is refused.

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
