//! `follow`, which runs a command whenever the keys with a prefix have changed.

use std::ffi::OsString;
use std::io::{self, BufWriter};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kvstore_cli::print_error;
use kvstore_client::MirrorSnapshot;

use super::Runner;
use super::contact::{CHECK_INTERVAL, Contact};
use super::coordination::exit_with_reader;
use crate::arguments::configuration::FollowArguments;
use crate::{Failure, export_file};

/// The pause before a failed run is repeated. It doubles with each further failure.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

impl Runner<'_> {
    /// Runs the command with the latest keys, until the mirror fails. A mirror shows only whole
    /// revisions and skips those that it has passed, so all changes during a run cause one more.
    pub(super) fn follow(&mut self, arguments: &FollowArguments) -> Result<u8, Failure> {
        let mirror = self.client.mirror(self.settings.name(&arguments.prefix)?)?;
        exit_with_reader()?;
        let (mut contact, mut pause) = (Contact::default(), FIRST_RETRY_PAUSE);
        loop {
            let seen = mirror.snapshot()?;
            let problem = match run(&arguments.program, seen.clone()) {
                Ok(status) if status.success() => None,
                Ok(status) => Some(status.to_string()),
                Err(error) => Some(error.to_string()),
            };
            let retry_at = problem.is_some().then(|| Instant::now() + pause);
            if let Some(problem) = problem {
                print_error(format_args!(
                    "kv_client: {} failed for revision {} ({problem}); retrying in {} s, or after \
                     the next change",
                    arguments.program[0].display(),
                    seen.revision(),
                    pause.as_secs()
                ));
                pause = (2 * pause).min(MAX_RETRY_PAUSE);
            } else {
                pause = FIRST_RETRY_PAUSE;
            }
            while mirror.wait_for_change(&seen, CHECK_INTERVAL)?.is_none() {
                contact.update(Instant::now(), mirror.is_connected());
                if retry_at.is_some_and(|at| at <= Instant::now()) {
                    break;
                }
            }
        }
    }
}

/// Runs `program` with `keys` on its standard input, and waits until it has exited.
fn run(program: &[OsString], keys: MirrorSnapshot) -> io::Result<ExitStatus> {
    let (input, pipe) = io::pipe()?;
    // The command may ignore its input, or leave it to a daemon that never reads it. So nothing
    // waits for this thread, and a closed pipe is no error.
    thread::Builder::new().name("input".into()).spawn(move || -> io::Result<()> {
        let (mut writer, mut out) = (export_file::Writer::default(), BufWriter::new(pipe));
        keys.pairs().try_for_each(|pair| writer.pair(&mut out, pair))?;
        writer.finish(&mut out)
    })?;
    Command::new(&program[0]).args(&program[1..]).stdin(Stdio::from(input)).status()
}
