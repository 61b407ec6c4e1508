//! Finds the user's name and password.

use std::io;

use kvstore_client::Secret;
use kvstore_commands::ask_password;

/// The variable that replaces `--user`. Other users of the machine can see a command line, but not
/// the environment.
pub(crate) const USER_VARIABLE: &str = "KVSTORE_USER";

/// Splits `NAME[:PASSWORD]`. Asks for a missing password on the terminal.
pub(crate) fn read(user: Option<String>) -> io::Result<Option<(String, Secret)>> {
    let Some(text) = user.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    Ok(Some(match text.split_once(':') {
        Some((name, password)) => (name.to_owned(), Secret::new(password)),
        None => (text, ask_password("Password")?),
    }))
}
