//! Everything that happens before the event loop starts.
//!
//! [`config`] has the node's settings, and `context` its connections to the program. `process` sets
//! up signals and the limit on open files. `listen_address` binds the ports before anything is
//! written to disk, and `loading` serves them while the data directory is loaded. `assembly` then
//! creates the node. `restored` writes a data directory from existing data.

mod assembly;
pub mod config;
mod context;
mod error;
mod listen_address;
mod loading;
#[cfg(feature = "programs")]
mod process;
mod restored;
mod root_password;
mod tls_files;
#[cfg(feature = "programs")]
mod user_flags;

pub use self::context::NodeContext;
pub use self::error::StartError;
pub use self::listen_address::{Ports, take_ports};
#[cfg(feature = "programs")]
pub use self::process::prepare_process;
pub use self::restored::write_restored;
pub(crate) use self::root_password::{PasswordError, read_root_hash};
