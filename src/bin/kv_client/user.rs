//! Finds the user's name and password.

use std::fs::File;
use std::io::{self, Read, Write};

use kvstore_client::Secret;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex as Code, tcgetattr, tcsetattr,
};

/// The variable that replaces `--user`. Other users of the machine can see a command line, but not
/// the environment.
pub(crate) const USER_VARIABLE: &str = "KVSTORE_USER";
/// The longest line that a terminal accepts, in bytes.
const MAX_LINE_BYTES: usize = 4096;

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
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    // A signal would end this process while the echo is off. So Ctrl-C and Ctrl-\ only end the line,
    // and their signals are sent once the terminal is restored.
    let [interrupt, quit] = [Code::VINTR, Code::VQUIT].map(|code| usual.special_codes[code]);
    hidden.special_codes[Code::VEOL] = interrupt;
    hidden.special_codes[Code::VEOL2] = quit;
    tcsetattr(&terminal, OptionalActions::Now, &hidden)?;
    let mut line = [0; MAX_LINE_BYTES];
    let length = write!(terminal, "Password: ").and_then(|()| terminal.read(&mut line));
    tcsetattr(&terminal, OptionalActions::Now, &usual)?;
    writeln!(terminal)?;
    let line = &line[..length?];
    for (key, signal) in [(interrupt, Signal::INT), (quit, Signal::QUIT)] {
        if line.ends_with(&[key]) {
            kill_current_process_group(signal)?;
            return Err(io::ErrorKind::Interrupted.into());
        }
    }
    Ok(Secret::new(line.trim_suffix(b"\n")))
}
