//! Quotes the words of the shell commands that messages give to the operator.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use kvstore_cli::shell_word;

/// Returns `word` in a form that a shell passes on unchanged.
pub(super) fn quoted(word: impl AsRef<Path>) -> String {
    shell_word(word.as_ref().as_os_str().as_bytes())
}
