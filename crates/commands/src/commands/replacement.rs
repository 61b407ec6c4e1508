//! `export`, and the two commands that replace keys after a preview: `import` and `revert`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::path::Path;

use kvstore_cli::{decode_text, ignore_broken_pipe, print_error, read_text, shell_word};
use kvstore_client::{
    Error, KeyRange, LeaseId, MAX_REQUEST_BYTES, Range, Rejection, Replacement, Reply, Revision,
};
use kvstore_process::{stderr, stdin};
use kvstore_protocol::client::StoreError;

use super::coordination::is_closed;
use super::{DONE, Runner, done};
use crate::arguments::configuration::{
    ApplyFlags, ExportArguments, ImportArguments, RevertArguments,
};
use crate::{Failure, export_file};

impl Runner<'_> {
    pub(super) fn export(&mut self, arguments: &ExportArguments) -> Result<u8, Failure> {
        let range = Range::new(KeyRange::prefix(self.settings.name(&arguments.prefix)?))
            .with_revision(Revision(arguments.revision.unwrap_or(0)));
        let (mut writer, mut leased) = (export_file::Writer::default(), 0_u64);
        for page in self.client.scan(range) {
            for pair in page?.value.pairs {
                if pair.lease != LeaseId::NONE {
                    leased += 1;
                } else if is_closed(writer.pair(self.output.raw(), &pair))? {
                    return Ok(DONE);
                }
            }
        }
        let printed = writer.finish(self.output.raw());
        if leased > 0 {
            print_error(format_args!("kv_client: note: keys left out for their lease: {leased}"));
        }
        done(printed)
    }

    pub(super) fn import(&mut self, arguments: &ImportArguments) -> Result<u8, Failure> {
        let prefix = self.settings.name(&arguments.prefix)?;
        let file = arguments.file.as_ref().filter(|file| !self.settings.is_stream(file));
        let source = match file {
            Some(file) => file.display().to_string(),
            None if arguments.file.is_some() => "standard input".to_owned(),
            None => format!("standard input (no FILE follows the prefix {})", shell_word(&prefix)),
        };
        let pairs = file
            .map_or_else(|| read_standard_input(&source), |file| read_text(Path::new(file)))
            .and_then(|text| export_file::parse(&text).map_err(io::Error::other))
            .map_err(|why| Rejection::Invalid.error(format!("cannot import {source}: {why}")))?;
        let plan = self.client.plan_import(prefix, pairs, arguments.prune)?;
        self.replace(&plan, &arguments.apply, file.is_none())
    }

    pub(super) fn revert(&mut self, arguments: &RevertArguments) -> Result<u8, Failure> {
        let RevertArguments { revision, prefix, to, apply } = arguments;
        let prefix = self.settings.name(&prefix.clone().unwrap_or_default())?;
        let plan = match (*revision, *to) {
            (Some(revision), _) => self.plan_revert(&prefix, Revision(revision), apply.split)?,
            (None, to) => self.client.plan_revert_to(prefix, Revision(to.unwrap_or_default()))?,
        };
        self.replace(&plan, apply, false)
    }

    /// Plans the revert of one revision. If that is refused, the error says what `--to` can do.
    fn plan_revert(
        &self,
        prefix: &[u8],
        revision: Revision,
        resume: bool,
    ) -> Result<Reply<Replacement>, Failure> {
        let mut plan = self.client.plan_revert(prefix, revision, resume);
        match &mut plan {
            // This error names the first revision for a watch, which may not exist yet.
            Err(Error::Store(StoreError::Compacted { .. })) => {
                let oldest = self.client.history()?.value.oldest;
                return Err(Failure::BeyondHistory { revision, oldest });
            }
            Err(Error::Rejected { reason: Rejection::Mismatch, message, .. }) => {
                let prefix = if prefix.is_empty() { "PREFIX".into() } else { shell_word(prefix) };
                *message +=
                    &format!(": kv_client revert --prefix={prefix} --to {}", revision.0 - 1);
            }
            _ => {}
        }
        Ok(plan?)
    }

    /// Prints `plan`, gets the user's consent, and applies it. `has_read_stdin` says whether
    /// standard input has held the data.
    fn replace(
        &mut self,
        plan: &Reply<Replacement>,
        flags: &ApplyFlags,
        has_read_stdin: bool,
    ) -> Result<u8, Failure> {
        let (total, parts) = (plan.value.changes.len(), Vec::from_iter(plan.value.parts()));
        let fits = flags.split || parts.len() <= 1;
        if fits || flags.dry_run {
            ignore_broken_pipe(self.output.preview(&plan.value))?;
        }
        if !fits {
            return Err(Failure::Client(Rejection::TooLarge.error(format!(
                "{total} changes do not fit into one transaction, which holds {} changes and {} \
                 MiB. Add --split to apply them in {} transactions, which is not atomic but is \
                 safe to repeat",
                Replacement::MAX_CHANGES,
                MAX_REQUEST_BYTES >> 20,
                parts.len()
            ))));
        }
        if flags.dry_run || total == 0 {
            return done(self.output.replaced(plan, &plan.value, 0));
        }
        if !flags.yes {
            confirm("Apply these changes?", has_read_stdin)?;
        }
        let (mut last, mut applied) = (None, 0);
        for part in &parts {
            let reply = self.client.replace(part).map_err(|it| interrupted(it, applied, total))?;
            (last, applied) = (Some(reply), applied + part.len());
        }
        done(last.map_or(Ok(()), |reply| self.output.replaced(&reply, &plan.value, parts.len())))
    }
}

fn read_standard_input(source: &str) -> io::Result<String> {
    if io::stdin().is_terminal() {
        print_error(format_args!("kv_client: reading {source}; press Ctrl-D to finish"));
    }
    let mut bytes = Vec::new();
    stdin().read_to_end(&mut bytes)?;
    decode_text(&bytes)
}

/// Asks `question` on the terminal. Fails unless the answer is yes.
pub(super) fn confirm(question: &str, has_read_stdin: bool) -> Result<(), Failure> {
    let terminal: Option<Box<dyn Read>> = if io::stdin().is_terminal() {
        Some(Box::new(stdin()))
    } else if has_read_stdin && let Ok(terminal) = File::open("/dev/tty") {
        Some(Box::new(terminal))
    } else {
        None
    };
    let Some(terminal) = terminal.filter(|_| io::stderr().is_terminal()) else {
        let message = "nothing was changed, because there is no terminal to ask on: add --yes";
        return Err(Failure::Usage(message.to_owned()));
    };
    let mut answer = String::new();
    // If the terminal fails, the answer stays empty, which means no.
    _ = stderr()
        .write_all(format!("{question} [y/N] ").as_bytes())
        .and_then(|()| BufReader::new(terminal).read_line(&mut answer));
    let is_yes = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
    if is_yes { Ok(()) } else { Err(Failure::Declined) }
}

/// Returns the failure for an `error` that occurred after `applied` of `total` changes.
fn interrupted(mut error: Error, applied: usize, total: usize) -> Failure {
    if applied == 0 && error.is_definite() {
        return error.into();
    }
    // A second run compares the keys again and sends another write, so this id is of no use to it.
    if let Error::Unknown { identity, .. } = &mut error {
        *identity = None;
    }
    Failure::Unfinished { applied, total, error }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn failure_claims_that_nothing_was_applied_only_if_that_is_certain() {
        assert_matches!(interrupted(Error::NoLeader, 0, 9), Failure::Client(Error::NoLeader));
        assert_matches!(interrupted(Error::NoLeader, 5, 9), Failure::Unfinished { applied: 5, .. });
        assert_matches!(interrupted(Error::unexpected_result(), 0, 9), Failure::Unfinished { .. });
    }
}
