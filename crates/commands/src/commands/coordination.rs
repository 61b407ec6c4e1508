//! The commands for transactions, TTLs, watches, leases, registrations, locks and elections.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};
use std::{process, thread};

use kvstore_cli::ignore_broken_pipe;
use kvstore_client::unstable::{Admin, MIN_RENEWAL_INTERVAL, RENEWALS_PER_TTL};
use kvstore_client::{Client, Error, WatchOptions};
use kvstore_core::time::millis;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_process::stdout;
use kvstore_protocol::client::{KeyRange, LeaseInfo, Operation, Outcome, StoreError};
use serde_json::json;

use super::contact::{CHECK_INTERVAL, Contact, REPORT_AFTER};
use super::{DONE, NO, Runner, done, ended};
use crate::Failure;
use crate::arguments::bytes;
use crate::arguments::coordination::{
    ElectArguments, LeaseCommand, LockArguments, RegisterArguments, TtlArguments, TxnArguments,
    WatchArguments,
};
use crate::lock::{self, Claim, Leftovers, Role};

impl Runner<'_> {
    pub(super) fn txn(&mut self, arguments: &TxnArguments) -> Result<u8, Failure> {
        let txn = self.settings.transaction(arguments).map_err(Failure::Usage)?;
        let reply = self.writer()?.txn(txn)?;
        ended(if reply.value.succeeded { DONE } else { NO }, self.output.txn(&reply))
    }

    pub(super) fn ttl(&mut self, arguments: &TtlArguments) -> Result<u8, Failure> {
        let key = self.settings.name(&arguments.key)?;
        if arguments.is_write() {
            let reply = self.writer()?.set_ttl(key, arguments.ttl)?;
            let printed =
                if reply.value { self.output.done(&reply) } else { self.output.not_found(&reply) };
            return ended(if reply.value { DONE } else { NO }, printed);
        }
        let reply = self.client.ttl(key)?;
        let Some(left) = reply.value else { return ended(NO, self.output.not_found(&reply)) };
        let left_ms = (left != Duration::MAX).then(|| millis(left));
        let words = left_ms.map_or("permanent".to_owned(), |ms| ms.div_ceil(1_000).to_string());
        done(self.output.print_result(&reply, json!({ "remaining_ms": left_ms }), words))
    }

    pub(super) fn watch(&mut self, arguments: &WatchArguments) -> Result<u8, Failure> {
        let key = self.settings.name(&arguments.key)?;
        let keys = if arguments.prefix { KeyRange::prefix(key) } else { KeyRange::key(key) };
        let from = Revision(arguments.from.unwrap_or(0));
        let mut remaining = arguments.count.unwrap_or(u64::MAX);
        let options = WatchOptions::default().with_from(from).with_previous(self.settings.json);
        exit_with_reader()?;
        let mut watcher =
            self.await_cluster("start the watch", |client| client.watch(keys.clone(), options))?;
        let mut contact = Contact::default();
        loop {
            let changes = watcher.next_timeout(CHECK_INTERVAL)?;
            contact.update(Instant::now(), watcher.is_connected());
            for event in changes.into_iter().flat_map(|changes| changes.events) {
                remaining -= 1;
                if is_closed(self.output.event(&event))? || remaining == 0 {
                    return Ok(DONE);
                }
            }
        }
    }

    pub(super) fn lease(&mut self, command: &LeaseCommand) -> Result<u8, Failure> {
        match self.lease_request(command) {
            Err(failure @ Failure::Client(Error::Store(StoreError::LeaseNotFound(_)))) => {
                self.output.failure(&failure);
                Ok(NO)
            }
            result => result,
        }
    }

    fn lease_request(&mut self, command: &LeaseCommand) -> Result<u8, Failure> {
        match *command {
            LeaseCommand::Grant { ttl } => {
                let ttl_ms = millis(ttl);
                let reply = self.writer()?.write(Operation::grant_lease(LeaseId::NONE, ttl_ms))?;
                let Outcome::LeaseGranted { id, ttl_ms } = reply.value else {
                    return Err(Error::unexpected_result().into());
                };
                let more = json!({ "lease": id.to_string(), "ttl_ms": ttl_ms });
                done(self.output.print_result(&reply, more, id))
            }
            LeaseCommand::KeepAlive { id, once } => self.keep_alive(id, once),
            LeaseCommand::Ttl { id } => {
                let reply = self.client.lease_info(id, false)?;
                let LeaseInfo { ttl_ms, remaining_ms, .. } =
                    reply.value.as_ref().ok_or(Error::Store(StoreError::LeaseNotFound(id)))?;
                let more = json!({
                    "lease": id.to_string(),
                    "ttl_ms": ttl_ms,
                    "remaining_ms": remaining_ms,
                });
                let words = format!("ttl_ms={ttl_ms} remaining_ms={remaining_ms}");
                done(self.output.print_result(&reply, more, words))
            }
            LeaseCommand::Revoke { id } => {
                done(self.output.done(&self.writer()?.revoke_lease(id)?))
            }
            LeaseCommand::Limit { max_leases } => {
                let reply = self.writer()?.write(Operation::SetLeaseLimit { max_leases })?;
                done(self.output.done(&reply))
            }
            LeaseCommand::List => done(self.output.leases(&self.client.leases()?)),
        }
    }

    /// Renews a lease until it is gone. Prints only the first renewal, so that a full pipe cannot
    /// delay the later ones.
    fn keep_alive(&mut self, id: LeaseId, once: bool) -> Result<u8, Failure> {
        let mut sent = Instant::now();
        let mut renew = |client: &Client| {
            sent = Instant::now();
            client.renew_lease(id)
        };
        let reply =
            if once { renew(&self.client) } else { self.await_cluster("renew the lease", renew) }?;
        let ttl_ms = millis(reply.value);
        let more = json!({ "lease": id.to_string(), "ttl_ms": ttl_ms });
        let printed = self.output.print_result(&reply, more, format!("OK ttl_ms={ttl_ms}"));
        ignore_broken_pipe(printed.and_then(|()| self.output.flush()))?;
        if once {
            return Ok(DONE);
        }
        // Shorten the timeout: a failed renewal is repeated anyway, so a long timeout only delays
        // the report of an outage. But allow at least half of the TTL, because slow disks can delay
        // every renewal that long without harm.
        self.client.set_timeout(self.options.timeout.min(REPORT_AFTER.max(reply.value / 2)));
        // Report an outage once, not once per renewal.
        self.client.on_retryable_error(|_| {});
        let mut contact = Contact::default();
        loop {
            let due_in = (reply.value / RENEWALS_PER_TTL).saturating_sub(sent.elapsed());
            thread::sleep(due_in.max(MIN_RENEWAL_INTERVAL));
            let now = Instant::now();
            match self.client.renew_lease(id) {
                Ok(_) => {
                    sent = now;
                    contact.update(now, true);
                }
                Err(error) if error.is_transient() => contact.update(now, false),
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub(super) fn register(&mut self, arguments: &RegisterArguments) -> Result<u8, Failure> {
        let RegisterArguments { key, value, ttl, check, check_interval, program } = arguments;
        let (key, value) = (self.settings.name(key)?.into(), bytes(value).into());
        let registration = self.client.begin_registration(key, value, *ttl, check.is_none())?;
        let check = check.clone().map(|script| lock::Check::new(script, *check_interval));
        lock::run_registered(registration, check, program).map_err(Failure::Supervision)
    }

    pub(super) fn lock(&mut self, arguments: &LockArguments) -> Result<u8, Failure> {
        let LockArguments { name, ttl, wait, close, program, .. } = arguments;
        let claim = Claim {
            name: self.settings.name(name)?,
            role: Role::Holder(arguments.mode()),
            ttl: *ttl,
            wait: wait.limit(),
            conflict_status: wait.conflict_exit_code,
            timeout: self.settings.timeout,
            leftovers: if *close { Leftovers::Released } else { Leftovers::Awaited },
        };
        lock::run(&self.client, &claim, program)
    }

    pub(super) fn elect(&mut self, arguments: &ElectArguments) -> Result<u8, Failure> {
        let ElectArguments { name, value, ttl, wait, program, .. } = arguments;
        let Some(value) = value else { return self.observe(name) };
        let claim = Claim {
            name: self.settings.name(name)?,
            role: Role::Leader(bytes(value)),
            ttl: *ttl,
            wait: wait.limit(),
            conflict_status: wait.conflict_exit_code,
            timeout: None,
            leftovers: Leftovers::Ended,
        };
        lock::run(&self.client, &claim, program)
    }

    fn observe(&mut self, name: &OsString) -> Result<u8, Failure> {
        let name = self.settings.name(name)?;
        exit_with_reader()?;
        for leader in self.await_cluster("read the election", |client| client.observe(&name))? {
            if is_closed(self.output.leader(&leader?))? {
                break;
            }
        }
        Ok(DONE)
    }
}

/// Makes this process exit once the program that reads its output has closed the pipe. A command
/// that waits for changes would otherwise notice that only at its next line, which may never come.
fn exit_with_reader() -> Result<(), Error> {
    let started = thread::Builder::new().name("reader".into()).spawn(|| {
        if stdout().wait_for_hang_up() {
            process::exit(DONE.into());
        }
    });
    started.map(drop).map_err(|error| Error::out_of_resources("start a thread", &error))
}

/// Returns whether a write failed because the program that reads the output has closed the pipe.
pub(super) fn is_closed(printed: io::Result<()>) -> io::Result<bool> {
    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(true),
        printed => printed.map(|()| false),
    }
}
