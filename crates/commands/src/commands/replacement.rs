//! `export`, and the two commands that replace keys after a preview: `import` and `revert`.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use kvstore_cli::{ignore_broken_pipe, print_error, shell_word};
use kvstore_client::unstable::Admin;
use kvstore_client::{
    Bytes, Client, Error, KeyChange, KeyRange, KeyValue, LeaseId, MAX_REQUEST_BYTES, Range,
    Rejection, Replacement, Reply, Revision,
};
use kvstore_process::{stderr, stdin};
use kvstore_protocol::client::StoreError;

use super::coordination::is_closed;
use super::{DONE, Runner, done};
use crate::arguments::configuration::{
    ApplyFlags, ExportArguments, ImportArguments, RevertArguments,
};
use crate::saved_revert::SavedRevert;
use crate::{Failure, export_file, import_file};

impl Runner<'_> {
    pub(super) fn export(&mut self, arguments: &ExportArguments) -> Result<u8, Failure> {
        let prefix = self.settings.name(&arguments.prefix)?;
        let omitted = if arguments.relative { check_relative(&prefix)?.len() } else { 0 };
        let keys = KeyRange::prefix(prefix);
        let (mut writer, mut leased) = (export_file::Writer::default(), 0_u64);
        let client = self.client.clone();
        for page in pages(&client, &keys, Revision(arguments.revision.unwrap_or(0))) {
            for KeyValue { key, value, lease, .. } in page? {
                if lease != LeaseId::NONE {
                    leased += 1;
                } else if is_closed(writer.entry(self.output.raw(), &key[omitted..], Some(&value)))?
                {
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
        let added = if arguments.relative { check_relative(&prefix)? } else { &[] };
        let file = arguments.file.as_ref().filter(|file| !self.settings.is_stream(file));
        let source = match file {
            Some(file) => file.display().to_string(),
            None if arguments.file.is_some() => "standard input".to_owned(),
            None => format!("standard input (no FILE follows the prefix {})", shell_word(&prefix)),
        };
        if file.is_none() && io::stdin().is_terminal() {
            print_error(format_args!("kv_client: reading {source}; press Ctrl-D to finish"));
        }
        let invalid =
            |why: &dyn Display| Rejection::Invalid.error(format!("cannot import {source}: {why}"));
        let pairs = match file {
            Some(file) => File::open(file).and_then(import_file::parse),
            None => import_file::parse(stdin()),
        };
        let pairs = pairs.map_err(|why| invalid(&why))?;
        if !added.is_empty()
            && !pairs.is_empty()
            && pairs.iter().all(|(key, _)| key.starts_with(added))
        {
            return Err(
                invalid(&"all its keys already start with the prefix, so omit --relative").into()
            );
        }
        let whole = |key: Bytes| if added.is_empty() { key } else { [added, &key].concat().into() };
        let pairs = pairs.into_iter().map(|(key, value)| (whole(key), value));
        let mut plan = self.client.plan_import(&prefix, pairs, arguments.prune);
        if let Err(Error::Rejected { message, .. }) = &mut plan
            && message.ends_with("start with the prefix")
        {
            *message += ", or add --relative. The prefix '' covers all keys";
        }
        self.replace(&plan?, &arguments.apply, file.is_none(), None)
    }

    pub(super) fn revert(&mut self, arguments: &RevertArguments) -> Result<u8, Failure> {
        let RevertArguments { revision, prefix, to, apply } = arguments;
        let prefix = self.settings.name(&prefix.clone().unwrap_or_default())?;
        let mut plan = match (*revision, *to) {
            (Some(revision), _) => {
                self.client.plan_revert(&prefix, Revision(revision), apply.split)
            }
            (None, to) => self.client.plan_revert_to(&prefix, Revision(to.unwrap_or_default())),
        };
        // A client that has a plan, or has learned of a compaction, has reached its cluster.
        let cluster = self.client.cluster().filter(|_| apply.split);
        let saved =
            cluster.map(|it| SavedRevert::of(it, &format!("{revision:?} {to:?} {prefix:?}")));
        match (&mut plan, *revision) {
            (Err(Error::Store(StoreError::Compacted { .. })), _)
                if let Some(saved) = saved.as_ref().filter(|saved| saved.path.exists()) =>
            {
                let path = saved.path.display();
                print_error(format_args!(
                    "kv_client: note: continuing the revert that {path} holds"
                ));
                let wanted =
                    saved.load().map_err(|why| Failure::Place(format!("{path}: {why}")))?;
                let rest = self.client.plan_values(&wanted)?;
                let is_newer = |it: &&KeyChange| revision.is_some_and(|at| it.mod_revision.0 > at);
                if let Some(KeyChange { key, mod_revision, .. }) =
                    rest.value.changes.iter().find(is_newer)
                {
                    let key = shell_word(key);
                    return Err(Rejection::Mismatch.error(format!(
                        "revision {mod_revision} has changed {key} again. To restore the other keys, \
                         remove that one from {path}, and repeat the command"
                    )).into());
                }
                plan = Ok(rest);
            }
            // This error names the first revision whose changes are kept, which may not exist yet.
            (Err(Error::Store(StoreError::Compacted { .. })), Some(revision)) => {
                let oldest =
                    match self.client.past_page(KeyRange::prefix(prefix), Revision::FIRST, None) {
                        Err(Error::Store(StoreError::Compacted { oldest })) => oldest,
                        page => page.map(|_| Revision::FIRST)?,
                    };
                return Err(Failure::BeyondHistory { revision: Revision(revision), oldest });
            }
            (Err(Error::Rejected { reason: Rejection::Denied, message, .. }), _)
                if prefix.is_empty() =>
            {
                *message += ". With --prefix, a revert needs only the keys under that prefix";
            }
            (Err(Error::Rejected { reason: Rejection::Mismatch, message, .. }), Some(revision))
                if message.contains("revert its prefix") =>
            {
                let prefix = if prefix.is_empty() { "PREFIX".into() } else { shell_word(&prefix) };
                *message += &format!(": kv_client revert --prefix={prefix} --to {}", revision - 1);
            }
            _ => {}
        }
        self.replace(&plan?, apply, false, saved.as_ref())
    }

    /// Prints `plan`, gets the user's consent, and applies it. `has_read_stdin` says whether
    /// standard input has held the data. A plan of several transactions is first `saved`.
    fn replace(
        &mut self,
        plan: &Reply<Replacement>,
        flags: &ApplyFlags,
        has_read_stdin: bool,
        saved: Option<&SavedRevert>,
    ) -> Result<u8, Failure> {
        let (total, parts) = (plan.value.changes.len(), Vec::from_iter(plan.value.parts()));
        let fits = flags.split || parts.len() <= 1;
        if fits || flags.dry_run {
            // Without a terminal, the output often goes to a log that many people can read.
            let is_asked = !flags.yes && io::stderr().is_terminal();
            let has_values = flags.dry_run || is_asked || io::stdout().is_terminal();
            ignore_broken_pipe(self.output.preview(&plan.value, has_values))?;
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
        if flags.dry_run {
            return done(self.output.replaced(plan, &plan.value, 0));
        }
        if !flags.yes && total > 0 {
            confirm("Apply these changes?", has_read_stdin)?;
        }
        if let Some(saved) = saved.filter(|_| parts.len() > 1) {
            let path = saved.path.display();
            print_error(format_args!(
                "kv_client: note: keep {path} until this revert has succeeded"
            ));
            saved.save(&plan.value.changes).map_err(|why| {
                Failure::Place(format!(
                    "nothing was changed, because the plan cannot be saved there: {why}. Set \
                     XDG_STATE_HOME to a directory that has space for it"
                ))
            })?;
        }
        let (mut last, mut applied) = (None, 0);
        for part in &parts {
            last = Some(self.client.replace(part).map_err(|it| interrupted(it, applied, total))?);
            applied += part.len();
        }
        saved.inspect(|saved| saved.remove());
        done(match last {
            Some(last) => self.output.replaced(&last, &plan.value, parts.len()),
            None => self.output.replaced(plan, &plan.value, 0),
        })
    }
}

/// Returns the pages of `keys` as they were after `revision`, where 0 means now.
fn pages<'a>(
    client: &'a Client,
    keys: &'a KeyRange,
    revision: Revision,
) -> Box<dyn Iterator<Item = Result<Vec<KeyValue>, Error>> + 'a> {
    if revision == Revision(0) {
        return Box::new(client.scan(Range::new(keys.clone())).map(|page| Ok(page?.value.pairs)));
    }
    let mut next = Some(None);
    Box::new(std::iter::from_fn(move || {
        Some(client.past_page(keys.clone(), revision, next.take()?).map(|page| {
            next = page.next.map(Some);
            page.pairs
        }))
    }))
}

/// Returns `prefix` if `--relative` can cut keys at its end.
fn check_relative(prefix: &[u8]) -> Result<&[u8], Failure> {
    if String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric) {
        let folder = shell_word(&[prefix, b"/"].concat()).to_string();
        return Err(Failure::Usage(format!(
            "--relative needs a prefix that does not end with a letter or a digit, such as {folder}"
        )));
    }
    Ok(prefix)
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
