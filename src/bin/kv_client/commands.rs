//! The commands: each asks the cluster and prints what came of it, and returns the exit status.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal, Read};
use std::path::Path;
use std::thread;
use std::time::Instant;

use bytes::Bytes;
use kvstore::client::session::ENDPOINT_CHECK_TIMEOUT;
use kvstore::client::{Client, Comparison, Error, MemberChange, Options, Reply};
use kvstore::storage::BackupError;
use kvstore::terminal::{ProgressReporter, print_error, reader_may_leave, stdin};
use kvstore::types::NodeId;
use kvstore::wire::MAX_VALUE_BYTES;
use kvstore::wire::client::{MAX_SCAN_PAIRS, Operation, Outcome};

use crate::Failure;
use crate::arguments::{Arguments, Cas, ClientCommand, SessionCommand, bytes, parse_client_id};
use crate::backup::{self, Target};
use crate::bench;
use crate::goal;
use crate::members;
use crate::output::Output;
use crate::status::ClusterView;
use crate::view;

/// A definite no.
const NO: u8 = 1;
const DONE: u8 = 0;
const NOT_DONE: u8 = 4;

/// Runs the command that the arguments name.
pub(crate) fn run(arguments: &Arguments, output: &mut Output) -> Result<u8, Failure> {
    if matches!(arguments.command, ClientCommand::View) {
        let Options { endpoints, tls, .. } = arguments.options();
        // A browser would not show why it is refused. Nodes that do not run yet may be watched for.
        if tls.is_some()
            && let Err(unauthenticated @ Error::Unauthenticated(_)) =
                Client::connect(arguments.options())?.cluster_status()
        {
            return Err(unauthenticated.into());
        }
        return view::open(tls, endpoints).map(|never| match never {});
    }
    let mut client = Client::connect(arguments.options())?;
    if io::stderr().is_terminal() {
        client.on_retryable_error(|error| print_error(format_args!("kv_client: {error}; trying on")));
    }
    Runner { arguments, client, output }.run()
}

/// What is asked, by whom, and where the answer goes.
struct Runner<'a> {
    arguments: &'a Arguments,
    client: Client,
    output: &'a mut Output,
}

impl Runner<'_> {
    fn run(&mut self) -> Result<u8, Failure> {
        match &self.arguments.command {
            ClientCommand::Put { key, value } => self.put(key, value),
            ClientCommand::Get { key, stale, raw } => self.get(key, *stale, *raw),
            ClientCommand::Delete { key } => self.delete(key),
            ClientCommand::Cas(cas) => self.compare_and_set(cas),
            ClientCommand::Scan { prefix, limit } => self.scan(prefix, limit.unwrap_or(u64::MAX)),
            ClientCommand::Status => self.status(),
            ClientCommand::Snapshot => self.snapshots(),
            ClientCommand::View => unreachable!("it needs no client"),
            ClientCommand::Backup { file, force } => {
                let target = match self.arguments.is_stream(file) {
                    true => Target::Stdout,
                    false => Target::File { path: Path::new(file), may_replace: *force },
                };
                match backup::make(&mut self.client, &target) {
                    // Its reader has gone, and says why. The status still tells that there is no backup.
                    Err(Failure::Backup(BackupError::File { cause, .. }))
                        if cause.kind() == ErrorKind::BrokenPipe =>
                    {
                        Ok(NOT_DONE)
                    }
                    backup => done(self.output.backup(&backup?)),
                }
            }
            ClientCommand::Transfer { id } => {
                let reply = self.client.transfer(NodeId(*id))?;
                done(self.output.done(&reply))
            }
            ClientCommand::Session(SessionCommand::List) => {
                let reply = self.client.sessions()?;
                done(self.output.sessions(&reply))
            }
            ClientCommand::Session(SessionCommand::Close { id }) => {
                let client = parse_client_id(&self.arguments.name(id)?)?;
                let reply = self.write(Operation::CloseSession { client })?;
                done(self.output.session_closed(&reply))
            }
            ClientCommand::Member(command) => {
                let change = command.change()?;
                // What is left serves to find out why it failed.
                let limit = self.arguments.options().timeout;
                self.client.set_timeout(limit - limit / 4);
                let ended = match &change {
                    None => self.list_members(),
                    Some((change, waits)) => self.change_members(change, *waits),
                };
                ended.map_err(|failure| members::explained(&mut self.client, failure, limit / 4))
            }
            ClientCommand::Bench(load) => {
                self.check_one_cluster()?;
                let all_answered = bench::run(load, &self.arguments.options(), self.arguments.json)?;
                Ok(if all_answered { DONE } else { NO })
            }
        }
    }

    /// Where nobody answers no leader is known either: a definite no, and no request that failed. But whoever is kept
    /// out learns nothing about a leader, and a script must not take that for a cluster without one.
    fn status(&mut self) -> Result<u8, Failure> {
        match self.client.cluster_status() {
            Ok(nodes) => {
                let cluster = ClusterView::of(&nodes);
                ended(if cluster.has_leader() { DONE } else { NO }, self.output.status(&cluster))
            }
            Err(error @ (Error::Invalid(_) | Error::Unauthenticated(_))) => Err(error.into()),
            Err(error) => {
                self.output.failure(&error.into());
                Ok(NO)
            }
        }
    }

    /// Fails if the endpoints belong to different clusters. For commands that make connections of their own; these report
    /// all other errors themselves.
    fn check_one_cluster(&mut self) -> Result<(), Error> {
        let Options { endpoints, timeout, .. } = self.arguments.options();
        if endpoints.len() == 1 {
            return Ok(());
        }
        self.client.set_timeout(timeout.min(4 * ENDPOINT_CHECK_TIMEOUT));
        match self.client.status() {
            Err(error @ Error::DifferentClusters(_)) => Err(error),
            _ => Ok(()),
        }
    }

    fn list_members(&mut self) -> Result<u8, Failure> {
        let reply = self.client.members()?;
        done(self.output.members(&reply))
    }

    /// With `--wait` there is no limit but one that was given.
    fn change_members(&mut self, change: &MemberChange, waits: bool) -> Result<u8, Failure> {
        let deadline = self.arguments.limit().map(|limit| Instant::now() + limit);
        let mut reply = self.client.change_members(change)?;
        if self.arguments.options().tls.is_some()
            && let Some(advice) = members::revocation_advice(change)
        {
            reply.value = format!("{}\n{advice}", reply.value);
        }
        // People have something to do before the goal can be reached; programs want one object, of the end.
        if !self.arguments.json {
            reader_may_leave(self.output.members_changed(&reply).and_then(|()| self.output.flush()))?;
        }
        if waits {
            goal::wait_for(&mut self.client, change, reply.revision, deadline)?;
        }
        if self.arguments.json { done(self.output.members_changed(&reply)) } else { Ok(DONE) }
    }

    fn put(&mut self, key: &OsString, value: &OsString) -> Result<u8, Failure> {
        let key = self.arguments.name(key)?;
        let value = self.value(value)?;
        let reply = self.write(Operation::Put { key: key.into(), value: value.into() })?;
        done(self.output.put(&reply))
    }

    /// What the last argument of a write stands for.
    fn value(&self, last: &OsString) -> Result<Vec<u8>, Failure> {
        if self.arguments.is_stream(last) { read_value() } else { Ok(bytes(last)) }
    }

    fn get(&mut self, key: &OsString, stale: bool, raw: bool) -> Result<u8, Failure> {
        let key = self.arguments.name(key)?;
        let reply = if stale { self.client.get_stale(key)? } else { self.client.get(key)? };
        match &reply.value {
            Some(value) => done(self.output.value(value, raw, &reply)),
            None => no(self.output.not_found(&reply)),
        }
    }

    fn delete(&mut self, key: &OsString) -> Result<u8, Failure> {
        let reply = self.write(Operation::Delete { key: self.arguments.name(key)?.into() })?;
        match reply.value {
            Outcome::Done => done(self.output.done(&reply)),
            Outcome::NotFound | Outcome::Mismatch { .. } => no(self.output.not_found(&reply)),
        }
    }

    fn compare_and_set(&mut self, cas: &Cas) -> Result<u8, Failure> {
        let (key, expected, new) = cas.operands();
        let reply = self.write(Operation::CompareAndSet {
            key: self.arguments.name(key)?.into(),
            expected: expected.map(|expected| bytes(expected).into()),
            new: self.value(new)?.into(),
        })?;
        match Comparison::of(reply.value.clone()) {
            Comparison::Set => done(self.output.done(&reply)),
            Comparison::Mismatch { current, truncated } => {
                no(self.output.mismatch(current.as_deref(), truncated, &reply))
            }
        }
    }

    /// One snapshot on each of the nodes that are named, whatever becomes of the others. The status is that of the first
    /// that failed.
    fn snapshots(&mut self) -> Result<u8, Failure> {
        self.check_one_cluster()?;
        let options = self.arguments.options();
        let _progress = ProgressReporter::begin("kv_client", || "waiting for a snapshot".to_owned());
        let take = |endpoint: &String| {
            let options = Options { endpoints: vec![endpoint.clone()], ..options.clone() };
            Client::connect(options)?.take_snapshot()
        };
        thread::scope(|scope| {
            let begun = |endpoint| (endpoint, scope.spawn(move || take(endpoint)));
            let taken: Vec<_> = options.endpoints.iter().map(begun).collect();
            let (mut status, mut reported) = (DONE, Vec::new());
            for (endpoint, snapshot) in taken {
                match snapshot.join().expect("asking does not panic") {
                    Ok(reply) if reported.contains(&(reply.node, reply.value)) => {} // a node of two names
                    Ok(reply) => {
                        reported.push((reply.node, reply.value));
                        reader_may_leave(self.output.snapshot(&reply).and_then(|()| self.output.flush()))?;
                    }
                    Err(error) => {
                        // Some errors name the node already.
                        let names_it = matches!(error, Error::Unreachable(_) | Error::Unauthenticated(_));
                        let failed = self.output.failure(&match names_it || options.endpoints.len() == 1 {
                            true => Failure::Client(error),
                            false => Failure::Node { endpoint: endpoint.clone(), error },
                        });
                        status = if status == DONE { failed } else { status };
                    }
                }
            }
            Ok(status)
        })
    }

    /// Page by page, each within the timeout: whoever reads them may take as long as he likes.
    fn scan(&mut self, prefix: &OsString, mut limit: u64) -> Result<u8, Failure> {
        let prefix = self.arguments.name(prefix)?;
        let mut after: Option<Bytes> = None;
        let mut revisions = None;
        loop {
            let pairs = u32::try_from(limit).unwrap_or(u32::MAX).min(MAX_SCAN_PAIRS);
            let page = self.client.scan(&prefix, after.as_deref(), pairs)?;
            match self.output.pairs(&page) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(DONE), // seen enough
                printed => printed?,
            }
            let (first, _) = *revisions.get_or_insert((page.revision, page.revision));
            revisions = Some((first, page.revision));
            limit = limit.saturating_sub(page.value.pairs.len() as u64);
            match page.value.pairs.last() {
                Some((key, _)) if page.value.more && limit != 0 => after = Some(key.clone()),
                _ => break,
            }
        }
        if let Some((first, last)) = revisions.filter(|(first, last)| first != last) {
            print_error(format_args!(
                "kv_client: note: the rows come from several pages, between revisions {first} and {last}: \
                 together they are no single moment's state"
            ));
        }
        Ok(DONE)
    }

    /// Writes under the caller's name for it, or under a fresh session's.
    fn write(&mut self, operation: Operation) -> Result<Reply<Outcome>, Failure> {
        Ok(match self.arguments.identity()? {
            Some(identity) => self.client.write_as(identity, operation)?,
            None => self.client.write(operation)?,
        })
    }
}

/// Standard input to its end, but never more than a value can hold.
fn read_value() -> Result<Vec<u8>, Failure> {
    if stdin().was_closed() {
        return Err(Failure::Input(io::Error::other(
            "it is closed, or /dev/null; an empty value is written as ''",
        )));
    }
    if io::stdin().is_terminal() {
        print_error(
            "kv_client: reading the value from the terminal; Ctrl-D at the beginning of a line ends it",
        );
    }
    let mut value = Vec::new();
    let limit = MAX_VALUE_BYTES as u64 + 1;
    stdin().take(limit).read_to_end(&mut value).map_err(Failure::Input)?;
    if MAX_VALUE_BYTES < value.len() {
        let message = format!("standard input has more than {MAX_VALUE_BYTES} bytes: split the value");
        return Err(Error::TooLarge(message).into());
    }
    Ok(value)
}

fn done(printed: io::Result<()>) -> Result<u8, Failure> {
    ended(DONE, printed)
}

fn no(printed: io::Result<()>) -> Result<u8, Failure> {
    ended(NO, printed)
}

fn ended(status: u8, printed: io::Result<()>) -> Result<u8, Failure> {
    reader_may_leave(printed)?;
    Ok(status)
}
