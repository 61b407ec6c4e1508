//! Finds the user's name and password.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};

use kvstore_client::Secret;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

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
        None => (text, ask()?),
    }))
}

/// Reads a password without showing it. The standard input is left alone, because it may hold a
/// value to store.
fn ask() -> io::Result<Secret> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let usual = tcgetattr(&terminal)?;
    let mut hidden = usual.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&terminal, OptionalActions::Now, &hidden)?;
    let mut line = String::new();
    let result = write!(terminal, "Password: ")
        .and_then(|()| BufReader::new(&terminal).read_line(&mut line));
    tcsetattr(&terminal, OptionalActions::Now, &usual)?;
    result.map(|_| Secret::new(line.trim_end_matches('\n')))
}
