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

/// Returns the hash of the password in `file`, which may end with a line break and with blank lines.
pub(crate) fn read_root_hash(file: &Path, cost: u32) -> Result<Secret, PasswordError> {
    root_hash(without_blank_end(&read_text(file)?), cost)
}

/// Cuts `text` at the first line break after its last visible character.
fn without_blank_end(text: &str) -> &str {
    let visible = text.trim_end().len();
    text[visible..].find(['\r', '\n']).map_or(text, |spaces| &text[..visible + spaces])
}

#[expect(clippy::disallowed_methods, reason = "a salt must be unpredictable")]
pub(super) fn root_hash(password: &str, cost: u32) -> Result<Secret, PasswordError> {
    let hash = hash_password(password.as_bytes(), cost, rand::random()).ok();
    hash.filter(|_| !password.is_empty()).ok_or(PasswordError::Length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_lines_at_the_end_are_not_part_of_the_password() {
        for text in ["a b", "a b\n", "a b\r\n\r\n", "a b\n  \n", "a b\r\n\t"] {
            assert_eq!(without_blank_end(text), "a b", "{text:?}");
        }
        assert_eq!(without_blank_end(" a \n \n"), " a ");
    }
}
