//! Reads passwords from the terminal or from standard input, so that no argument shows them.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};

use kvstore_client::Secret;
use kvstore_process::stdin;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex as Code, tcgetattr, tcsetattr,
};

use crate::Failure;

/// The longest line that a terminal accepts, in bytes.
const MAX_LINE_BYTES: usize = 4096;

/// Reads a new password for `user`: one line from standard input if `is_on_stdin` is set, and
/// otherwise twice from the terminal. A terminal on standard input also gets the prompt, because it
/// would show the password.
pub(crate) fn read_new(user: &str, is_on_stdin: bool) -> Result<Secret, Failure> {
    if is_on_stdin && !io::stdin().is_terminal() {
        let mut input = Vec::new();
        stdin().take(MAX_LINE_BYTES as u64).read_to_end(&mut input).map_err(unreadable)?;
        let line = input.trim_suffix(b"\n").trim_suffix(b"\r");
        if line.contains(&b'\n') {
            return Err(Failure::Usage("the password has several lines: give one".to_owned()));
        }
        return Ok(Secret::new(line));
    }
    confirm(ask_password(&format!("New password for {user:?}")).map_err(unreadable)?)
}

/// Asks for a new `password` a second time, and returns it if both are the same.
pub(crate) fn confirm(password: Secret) -> Result<Secret, Failure> {
    if password != ask_password("Repeat it").map_err(unreadable)? {
        return Err(Failure::Usage("the two passwords differ: try again".to_owned()));
    }
    Ok(password)
}

fn unreadable(error: impl Display) -> Failure {
    Failure::Usage(format!("cannot read the new password ({error}): pipe it to --password-stdin"))
}

/// Reads a password without showing it. The standard input is left alone, because it may hold a
/// value to store.
///
/// # Errors
/// Fails if the process has no terminal.
pub fn ask_password(prompt: &str) -> io::Result<Secret> {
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
    let length = write!(terminal, "{prompt}: ").and_then(|()| terminal.read(&mut line));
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
