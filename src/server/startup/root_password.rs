//! Reads and hashes the password that a node gives to the user `root`.

use std::io;
use std::path::Path;

use kvstore_cli::read_text;
use kvstore_protocol::client::users::Secret;

use crate::replica::hash_password;

/// Why a root password is unusable. No message contains the password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PasswordError {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("the root password must have 1 to 72 bytes")]
    Length,
}

/// Returns the hash of the password in `file`, which may end with a line break.
pub(crate) fn read_root_hash(file: &Path, cost: u32) -> Result<Secret, PasswordError> {
    root_hash(read_text(file)?.trim_end_matches(['\r', '\n']), cost)
}

#[expect(clippy::disallowed_methods, reason = "a salt must be unpredictable")]
pub(super) fn root_hash(password: &str, cost: u32) -> Result<Secret, PasswordError> {
    let hash = hash_password(password.as_bytes(), cost, rand::random()).ok();
    hash.filter(|_| !password.is_empty()).ok_or(PasswordError::Length)
}
