//! The commands of `kv_client`. Each sends its requests, prints the result, and returns the exit
//! status.

mod contact;
mod coordination;
mod follow;
mod history;
mod inspection;
mod replacement;
mod top;
mod undo;
mod users;

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal, Read};
use std::path::Path;
use std::thread;
use std::time::Duration;

use coordination::is_closed;
use kvstore_cli::{ProgressReporter, ignore_broken_pipe, print_error, with_hint};
use kvstore_client::unstable::Admin;
use kvstore_client::unstable::dispatcher::ENDPOINT_CHECK_TIMEOUT;
use kvstore_client::{Client, Consistency, Deadline, Error, Options, Rejection, Reply, StoreError};
use kvstore_core::types::Revision;
use kvstore_process::stdin;
use kvstore_protocol::client::{KeyRange, MemberChange, Operation, Outcome, Range, ttl_ms};
use kvstore_wire::MAX_VALUE_BYTES;
use serde_json::json;

use crate::arguments::coordination::PutLease;
use crate::arguments::{
    Cas, ClientCommand, MemberCommand, Scan, SessionCommand, bytes, parse_client_id,
};
use crate::backup::{self, Target};
use crate::listing::Listing;
use crate::newcomer::Newcomer;
use crate::output::Output;
use crate::status::{ClusterStatus, warning_lines};
use crate::{ClientSettings, Failure, bench, events, members, names, view};

/// The exit status for a negative result, such as a missing key or a mismatch.
const NO: u8 = 1;
const DONE: u8 = 0;
const NOT_DONE: u8 = 4;

/// The longest time for which a command that has failed asks the nodes for their warnings.
const MAX_DIAGNOSIS_TIME: Duration = Duration::from_millis(500);
/// The most bytes that an error shows of a value that is no number. The longest number has 20.
const MAX_SHOWN_BYTES: usize = 24;

/// Runs `command`, and returns its exit status. `definition` returns the command line that
/// `generate` documents.
pub(crate) fn run(
    command: &ClientCommand,
    settings: &ClientSettings,
    definition: fn() -> clap::Command,
    output: &mut Output,
) -> Result<u8, Failure> {
    if let ClientCommand::Generate(flags) = command {
        flags.run(definition()).map_err(|error| Failure::Place(error.to_string()))?;
        return Ok(DONE);
    }
    let options = settings.options(command);
    if let ClientCommand::View { insecure } = command {
        // Report authentication errors here, since a browser would not show them. Ignore other
        // errors: the nodes may start later.
        if options.tls.is_some()
            && let Err(unauthenticated @ Error::Unauthenticated(_)) =
                Client::connect(options.clone())?.cluster_status()
        {
            return Err(unauthenticated.into());
        }
        return view::open(options.tls, options.endpoints, options.user, *insecure)
            .map(|never| match never {});
    }
    let mut client = Client::connect(options.clone())?;
    if command.allows_stale_reads() {
        client = client.with_consistency(Consistency::Stale);
    }
    if io::stderr().is_terminal() {
        let unreachable_hint = settings.unreachable_hint();
        client.on_retryable_error(move |error| {
            let hint =
                if matches!(error, Error::Unreachable { .. }) { unreachable_hint } else { "" };
            print_error(format_args!("kv_client: {}{hint}; still trying", with_hint(error)));
        });
    }
    let mut runner = Runner { settings, options: &options, client, output };
    let result = runner.run(command);
    if let Err(
        Failure::Client(Error::Store(StoreError::Compacted { .. })) | Failure::BeyondHistory { .. },
    ) = &result
    {
        runner.explain_compaction(command);
    }
    if let Err(Failure::Client(error) | Failure::Preparation { error, .. }) = &result
        && matches!(
            error,
            Error::NoLeader
                | Error::TimedOut
                | Error::Unknown { .. }
                | Error::Rejected { reason: Rejection::NoSpace, .. }
        )
    {
        // Print the nodes' warnings, because only the nodes know whether a member is slow or
        // stopped, and what fills its disk.
        runner.client.set_timeout((options.timeout / 10).min(MAX_DIAGNOSIS_TIME));
        let nodes = runner.client.cluster_status().unwrap_or_default();
        let statuses = nodes.into_iter().flat_map(|node| node.status);
        for line in warning_lines(statuses.flat_map(|status| status.warnings)) {
            print_error(line);
        }
    }
    result
}

/// Everything a command needs: the settings, the client, and the output.
struct Runner<'a> {
    settings: &'a ClientSettings,
    /// The options with which `client` was created.
    options: &'a Options,
    client: Client,
    output: &'a mut Output,
}

impl Runner<'_> {
    fn run(&mut self, command: &ClientCommand) -> Result<u8, Failure> {
        match command {
            ClientCommand::Put { key, value, lease } => self.put(key, value, lease),
            ClientCommand::Get { key, prefix: true, revision, .. } => {
                self.scan(&Scan { prefix: key.clone(), revision: *revision, ..Scan::default() })
            }
            ClientCommand::Get { key, prefix: false, raw, revision, .. } => {
                self.get(key, *raw, *revision)
            }
            ClientCommand::Delete { key: Some(key), prefix: false, .. } => self.delete(key),
            ClientCommand::Delete { key, dry_run, .. } => {
                self.delete_prefix(key.as_ref(), *dry_run)
            }
            ClientCommand::Cas(cas) => self.compare_and_set(cas),
            ClientCommand::Add { key, amount, ttl } => self.add(key, *amount, *ttl),
            ClientCommand::Scan(scan) if scan.shallow => self.list_level(scan),
            ClientCommand::Scan(scan) => self.scan(scan),
            ClientCommand::Export(export) => self.export(export),
            ClientCommand::Import(import) => self.import(import),
            ClientCommand::Revert(revert) => self.revert(revert),
            ClientCommand::Follow(follow) => self.follow(follow),
            ClientCommand::Txn(txn) => self.txn(txn),
            ClientCommand::Watch(watch) => self.watch(watch),
            ClientCommand::Lease(command) => self.lease(command),
            ClientCommand::Ttl(ttl) => self.ttl(ttl),
            ClientCommand::Register(register) => self.register(register),
            ClientCommand::Lock(lock) => self.lock(lock),
            ClientCommand::Elect(elect) => self.elect(elect),
            ClientCommand::Locks { prefix } => self.locks(prefix.as_ref()),
            ClientCommand::Du { prefix, limit } => self.du(prefix, usize::from(*limit)),
            ClientCommand::Compact { revision } => {
                let reply = self.writer()?.compact(Revision(*revision))?;
                done(self.output.done(&reply))
            }
            ClientCommand::Log(log) => self.log(log),
            ClientCommand::History(history) => self.history(history),
            ClientCommand::Status => self.status(),
            ClientCommand::Top(flags) => self.top(flags),
            ClientCommand::Events { since } => self.events(since.unwrap_or(0)),
            ClientCommand::Snapshot => self.snapshots(),
            ClientCommand::View { .. } | ClientCommand::Generate(_) => {
                unreachable!("these need no runner")
            }
            ClientCommand::Backup { file, force, last_copy } => {
                self.backup(file, *force, *last_copy)
            }
            ClientCommand::Transfer { id } => {
                let to = names::resolve(&self.client, id)?;
                done(self.output.done(&self.client.transfer_leadership(to)?))
            }
            ClientCommand::Session(SessionCommand::List) => {
                done(self.output.sessions(&self.client.sessions()?))
            }
            ClientCommand::Session(SessionCommand::Close { id }) => {
                let client = parse_client_id(&self.settings.name(id)?)?;
                let reply = self.writer()?.write(Operation::CloseSession { client })?;
                let existed = reply.value == Outcome::Done;
                let words = if !existed {
                    "OK (no such session)"
                } else if reply.cached {
                    "OK (cached)"
                } else {
                    "OK"
                };
                done(self.output.print_result(&reply, json!({ "existed": existed }), words))
            }
            ClientCommand::Member(command) => self.member(command),
            ClientCommand::User(command) => self.user(command),
            ClientCommand::Role(command) => self.role(command),
            ClientCommand::Auth(command) => self.auth(command),
            ClientCommand::Certificate(command) => self.certificate(command),
            ClientCommand::Whoami => self.whoami(),
            ClientCommand::Bench(load) => {
                self.check_one_cluster()?;
                let all_answered = bench::run(load, self.options, self.settings.json)?;
                Ok(if all_answered { DONE } else { NO })
            }
        }
    }

    fn backup(
        &mut self,
        file: &OsString,
        may_replace: bool,
        is_last_copy: bool,
    ) -> Result<u8, Failure> {
        let target = if self.settings.is_stream(file) {
            Target::Stdout
        } else {
            Target::File { path: Path::new(file), may_replace }
        };
        match backup::make(&self.client, &target, is_last_copy) {
            // The program that reads the backup closed the pipe, and is expected to print
            // its reason. Print nothing here, but exit with a failure status.
            Err(Failure::BackupOutput(cause)) if cause.kind() == ErrorKind::BrokenPipe => {
                Ok(NOT_DONE)
            }
            backup => done(self.output.snapshot(&backup?)),
        }
    }

    /// Prints the cluster's status. If no node responds, the exit status is 1, the same as for no
    /// leader. An authentication failure is an error instead, so that a script does not mistake it
    /// for a cluster without a leader.
    fn status(&mut self) -> Result<u8, Failure> {
        match self.client.cluster_status() {
            Ok(nodes) => {
                let cluster = ClusterStatus::of(&nodes, names::of(&nodes));
                ended(if cluster.has_leader() { DONE } else { NO }, self.output.status(&cluster))
            }
            Err(
                error @ (Error::Rejected { reason: Rejection::Invalid, .. }
                | Error::Unauthenticated(_)),
            ) => Err(error.into()),
            Err(error) => {
                self.output.failure(&error.into());
                Ok(NO)
            }
        }
    }

    fn events(&mut self, since_ms: u64) -> Result<u8, Failure> {
        self.check_one_cluster()?;
        self.client.set_timeout(self.options.timeout);
        done(self.output.events(&events::Report::fetch(&self.client, self.options, since_ms)?))
    }

    /// Returns an error if the endpoints belong to different clusters. `bench`, `events` and
    /// `snapshot` need this check because they open separate connections. Other errors are ignored
    /// here, since those commands report them later.
    fn check_one_cluster(&mut self) -> Result<(), Error> {
        if self.options.endpoints.len() == 1 {
            return Ok(());
        }
        self.client.set_timeout(self.options.timeout.min(4 * ENDPOINT_CHECK_TIMEOUT));
        match self.client.status() {
            Err(error @ Error::DifferentClusters { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    fn member(&mut self, command: &MemberCommand) -> Result<u8, Failure> {
        let change = command.change(&self.client)?;
        // Reserve a quarter of the timeout, so that after a failure there is time to find out which
        // members are unreachable.
        let limit = self.options.timeout;
        self.client.set_timeout(limit - limit / 4);
        let ended = match &change {
            None => self.list_members(),
            Some((change, waits)) => self.change_members(change, *waits),
        };
        ended.map_err(|failure| members::explained(&mut self.client, failure, limit / 4))
    }

    fn list_members(&mut self) -> Result<u8, Failure> {
        let reply = self.client.members()?;
        done(self.output.members(&reply))
    }

    /// Requests a membership change. With `--wait`, waits for it to complete, with no time limit
    /// unless `--timeout` is given. A removal is always awaited, because the leader cancels one
    /// that it cannot complete.
    fn change_members(&mut self, change: &MemberChange, waits: bool) -> Result<u8, Failure> {
        let limit = if waits { self.settings.timeout } else { Some(self.options.timeout) };
        let deadline = limit.map_or_else(Deadline::never, Deadline::after);
        let newcomer = Newcomer::of(change, &self.client)?;
        let recorded = self.client.change_members(&change.clone().into())?;
        let mut pending = None;
        let mut reply = recorded.map(|change| pending.insert(change).message().to_owned());
        // Ignore a failure to list the members. The change is already committed, so only the advice
        // is lost.
        if let Some(advice) = newcomer
            .and_then(|newcomer| newcomer.advice(&self.client.members().ok()?.value.members))
        {
            reply.value = format!("{}. {advice}", reply.value);
        }
        // Print the text result before waiting, because it may name a step that the operator must
        // take for the change to complete. JSON output is a single object, printed after the wait.
        if !self.settings.json {
            ignore_broken_pipe(
                self.output.members_changed(&reply).and_then(|()| self.output.flush()),
            )?;
        }
        if let Some(pending) =
            pending.filter(|_| waits || matches!(change, MemberChange::Remove { .. }))
        {
            members::wait_for(&self.client, pending, &deadline)?;
        }
        if self.settings.json { done(self.output.members_changed(&reply)) } else { Ok(DONE) }
    }

    fn put(&mut self, key: &OsString, value: &OsString, lease: &PutLease) -> Result<u8, Failure> {
        let key = self.settings.name(key)?;
        let value = self.value(value)?;
        let writer = self.writer()?;
        let reply = match (lease.lease, lease.ttl) {
            (Some(lease), _) => writer.put_with_lease(key, value, lease)?,
            (None, Some(ttl)) => writer.put_with_ttl(key, value, ttl)?,
            (None, None) => writer.put(key, value)?,
        };
        done(self.output.put(&reply, lease.lease))
    }

    /// Returns the value to write: the argument itself, or standard input if it is `-`.
    fn value(&self, last: &OsString) -> Result<Vec<u8>, Failure> {
        if self.settings.is_stream(last) { read_value() } else { Ok(bytes(last)) }
    }

    fn get(&mut self, key: &OsString, raw: bool, revision: Option<u64>) -> Result<u8, Failure> {
        let key = self.settings.name(key)?;
        let reply = match revision {
            None => self.client.get_pair(key)?,
            Some(revision) => {
                let range = Range::new(KeyRange::key(key)).with_revision(Revision(revision));
                self.client.range(range)?.map(|mut result| result.pairs.pop())
            }
        };
        match &reply.value {
            Some(pair) => done(self.output.value(pair, raw, &reply)),
            None => ended(NO, self.output.not_found(&reply)),
        }
    }

    /// Deletes the keys with the prefix `given`, or every key without one.
    fn delete_prefix(&mut self, given: Option<&OsString>, is_dry_run: bool) -> Result<u8, Failure> {
        let prefix =
            given.map(|prefix| self.settings.name(prefix)).transpose()?.unwrap_or_default();
        let keys = KeyRange::prefix(prefix.clone());
        if is_dry_run {
            let status = self.preview_delete(keys)?;
            ignore_broken_pipe(self.output.flush())?;
            self.warn_of_final_delete(prefix)?;
            return Ok(status);
        }
        let writer = self.writer()?;
        let reply =
            if given.is_some() { writer.delete_range(keys)? } else { writer.delete_all()? };
        let deleted = reply.value;
        let words = format!("OK deleted={deleted}");
        let printed = self.output.print_result(&reply, json!({ "deleted": deleted }), words);
        let printed = printed.and_then(|()| self.output.flush());
        if deleted > 0 {
            // The delete has succeeded, so a failure here costs only the advice.
            _ = self.suggest_revert(reply.revision, &prefix);
        }
        done(printed)
    }

    fn preview_delete(&mut self, keys: KeyRange) -> Result<u8, Failure> {
        for page in self.client.scan(Range::new(keys).with_keys_only(true)) {
            let page = page?;
            if is_closed(self.output.pairs(&page, false))? {
                break;
            } else if !page.value.more {
                let count = page.value.count;
                let words = format!("OK (dry run) count={count}");
                return done(self.output.print_result(&page, json!({ "count": count }), words));
            }
        }
        Ok(DONE)
    }

    fn delete(&mut self, key: &OsString) -> Result<u8, Failure> {
        let key = self.settings.name(key)?;
        let reply = self.writer()?.delete(key)?;
        if reply.value {
            done(self.output.done(&reply))
        } else {
            ended(NO, self.output.not_found(&reply))
        }
    }

    fn compare_and_set(&mut self, cas: &Cas) -> Result<u8, Failure> {
        let (expected, new) = match &cas.third {
            Some(new) => (Some(bytes(&cas.second).into()), new),
            None => (None, &cas.second),
        };
        let operation = Operation::CompareAndSet {
            key: self.settings.name(&cas.key)?.into(),
            expected,
            new: self.value(new)?.into(),
            ttl_ms: cas.ttl.map(ttl_ms),
        };
        let reply = self.writer()?.write(operation)?;
        match &reply.value {
            Outcome::Done => done(self.output.done(&reply)),
            Outcome::Mismatch { current, truncated } => {
                ended(NO, self.output.mismatch(current.as_deref(), *truncated, &reply))
            }
            _ => Err(Error::unexpected_result().into()),
        }
    }

    fn add(&mut self, key: &OsString, amount: i64, ttl: Option<Duration>) -> Result<u8, Failure> {
        let key = self.settings.name(key)?;
        let mut result = match ttl {
            Some(ttl) => self.writer()?.add_with_ttl(&key, amount, ttl),
            None => self.writer()?.add(&key, amount),
        };
        // Show the value, because `get` would hide a stray space or a byte order mark.
        if let Err(Error::Rejected { reason: Rejection::NotANumber, message, .. }) = &mut result
            && let Ok(Reply { value: Some(value), .. }) = self.client.get(&key)
        {
            let shown = &value[..value.len().min(MAX_SHOWN_BYTES)];
            let rest = if shown.len() < value.len() { "..." } else { "" };
            *message += &format!(" (it is now \"{}\"{rest})", shown.escape_ascii());
        }
        let reply = result?;
        done(self.output.print_result(&reply, json!({ "sum": reply.value }), reply.value))
    }

    /// Takes a snapshot on every given node, in parallel and independently. Returns the exit status
    /// of the first node that failed.
    fn snapshots(&mut self) -> Result<u8, Failure> {
        self.check_one_cluster()?;
        let options = self.options;
        let _progress =
            ProgressReporter::begin("kv_client", || "waiting for a snapshot".to_owned());
        let take = |endpoint: &String| {
            let mut options = options.clone();
            options.endpoints = vec![endpoint.clone()];
            Client::connect(options)?.take_snapshot()
        };
        thread::scope(|scope| {
            let begun = |endpoint| (endpoint, scope.spawn(move || take(endpoint)));
            let taken: Vec<_> = options.endpoints.iter().map(begun).collect();
            let mut status = DONE;
            let mut reported = Vec::new();
            for (endpoint, snapshot) in taken {
                match snapshot.join().expect("a snapshot request does not panic") {
                    // Two endpoints lead to the same node, so do not print its snapshot twice.
                    Ok(reply) if reported.contains(&(reply.node, reply.value)) => {}
                    Ok(reply) => {
                        reported.push((reply.node, reply.value));
                        let reply = reply.map(|id| (id.index, id.bytes));
                        ignore_broken_pipe(
                            self.output.snapshot(&reply).and_then(|()| self.output.flush()),
                        )?;
                    }
                    Err(error) => {
                        // These two kinds of error already include the node's address, so do not
                        // prefix it again.
                        let names_it =
                            matches!(error, Error::Unreachable { .. } | Error::Unauthenticated(_));
                        let failure = if names_it || options.endpoints.len() == 1 {
                            Failure::Client(error)
                        } else {
                            Failure::Node { endpoint: endpoint.clone(), error }
                        };
                        let failed = self.output.failure(&failure);
                        if status == DONE {
                            status = failed;
                        }
                    }
                }
            }
            Ok(status)
        })
    }

    /// Prints a scan page by page. All pages come from one revision, and the timeout applies to
    /// each.
    fn scan(&mut self, scan: &Scan) -> Result<u8, Failure> {
        let range = Range::new(KeyRange::prefix(self.settings.name(&scan.prefix)?))
            .with_revision(Revision(scan.revision.unwrap_or(0)))
            .with_limit(scan.limit.unwrap_or(0))
            .with_keys_only(scan.keys_only)
            .with_count_only(scan.count);
        if scan.count {
            let reply = self.client.range(range)?;
            let count = reply.value.count;
            return done(self.output.print_result(&reply, json!({ "count": count }), count));
        }
        for page in self.client.scan(range) {
            if is_closed(self.output.pairs(&page?, !scan.keys_only))? {
                break;
            }
        }
        Ok(DONE)
    }

    /// Prints one level of a scan. All its requests read the revision of the first.
    fn list_level(&mut self, scan: &Scan) -> Result<u8, Failure> {
        let separator = scan.separator.as_deref().unwrap_or("/");
        let mut listing = Listing::new(self.settings.name(&scan.prefix)?, separator.as_bytes());
        let mut revision = scan.revision.filter(|revision| *revision > 0).map(Revision);
        let mut remaining = scan.limit.unwrap_or(u64::MAX);
        while let Some((keys, limit)) = listing.next_page() {
            let range = Range::new(keys).with_limit(limit).with_keys_only(scan.keys_only);
            let mut page = self.client.range(range.with_revision(revision.unwrap_or_default()))?;
            page.revision = *revision.get_or_insert(page.revision);
            for entry in listing.on_page(&page.value.pairs, page.value.more) {
                remaining -= 1;
                if is_closed(self.output.entry(&page, &entry, !scan.keys_only))? || remaining == 0 {
                    return Ok(DONE);
                }
            }
        }
        Ok(DONE)
    }

    /// Returns a client that writes under `--client-id` and `--seq` if they were given, and
    /// otherwise in an ephemeral session.
    fn writer(&self) -> Result<Client, Error> {
        Ok(match self.settings.identity()? {
            Some(identity) => self.client.with_write_id(identity),
            None => self.client.clone(),
        })
    }
}

/// Reads a value from standard input. Fails if it is longer than the maximum value size.
fn read_value() -> Result<Vec<u8>, Failure> {
    if stdin().was_closed() {
        return Err(Failure::Input(io::Error::other(
            "it is closed or is /dev/null; to write an empty value, pass ''",
        )));
    }
    if io::stdin().is_terminal() {
        print_error(
            "kv_client: reading the value from the terminal; press Ctrl-D at the start of a line \
             to finish",
        );
    }
    let mut value = Vec::new();
    let limit = MAX_VALUE_BYTES as u64 + 1;
    stdin().take(limit).read_to_end(&mut value).map_err(Failure::Input)?;
    if MAX_VALUE_BYTES < value.len() {
        let message =
            format!("standard input has more than {MAX_VALUE_BYTES} bytes: split the value");
        return Err(Rejection::TooLarge.error(message).into());
    }
    Ok(value)
}

fn done(printed: io::Result<()>) -> Result<u8, Failure> {
    ended(DONE, printed)
}

/// Returns `status` if printing succeeded or hit a closed pipe. Otherwise returns the error from
/// printing.
fn ended(status: u8, printed: io::Result<()>) -> Result<u8, Failure> {
    ignore_broken_pipe(printed)?;
    Ok(status)
}
