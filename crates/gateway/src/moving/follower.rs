//! `move follow`: copies etcd at one revision, and then applies the changes from a watch of all keys.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Error, KeyRange, KeyValue, LeaseId, Range, Revision, StoreError};
use kvstore_core::wire::client::{
    FollowStage, FollowStep, Following, MAX_FOLLOW_BYTES, MAX_FOLLOW_ITEMS, MAX_SOURCE_ADDRESSES, Operation,
};
use kvstore_support::terminal::{chain_with_hint, print_error, with_hint};

use super::addresses::Addresses;
use super::source::{Pages, Source, check_size, pair_of, quoted};
use super::{ProgressBar, Stores, say};
use crate::api::{Code, Status, WatchResponse};
use crate::service::cluster::short_id;

/// The interval at which the cluster learns etcd's newest and oldest revisions.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// The interval at which leases are compared. Granting one causes no event.
const LEASE_PERIOD: Duration = Duration::from_secs(5);
/// The interval at which `move follow` prints its lag.
const PRINT_PERIOD: Duration = Duration::from_secs(10);
/// How long a call to etcd is retried once etcd has responded. Reading a page of a large store takes seconds.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The usual reason for a step that does not fit the following state.
const TAKEN_OVER: &str = "another `move follow` or `move switch` has taken over";
/// This bit is set in the owner numbers of `move switch`.
const SWITCH_BIT: u64 = 1 << 63;

/// The options of `move follow`.
#[derive(Debug, Args)]
pub struct FollowFlags {
    /// The most revisions of etcd's history to copy. etcd reads them in its memory, which delays its writes
    #[arg(long, value_name = "REVISIONS", default_value_t = 10_000)]
    history: u64,
    /// Discard what the cluster has copied so far
    #[arg(long)]
    copy_again: bool,
}

/// The owner of the cluster's following state.
///
/// Invariant: `pending` has the changes after `revision` that the current watch has delivered, in order and without a
/// gap, except those that the cluster has staged.
pub(super) struct Follower {
    pub(super) cluster: Client,
    pub(super) source: Source,
    /// The owner numbers of this process. Each claim uses the next, so that no late step of an earlier claim succeeds.
    owners: RangeInclusive<u64>,
    /// The cluster's revision.
    pub(super) revision: Revision,
    pending: Vec<KeyValue>,
    /// Whether the last response of the watch was a fragment, so that its last revision may continue.
    is_fragment: bool,
    /// Whether the cluster has staged a part of the next revision.
    is_partial: bool,
    /// etcd's revision when it was last read.
    newest: Revision,
    /// etcd's compacted revision when it was last read.
    pub(super) oldest: Revision,
    /// The leases whose TTL the cluster has.
    pub(super) known_leases: BTreeSet<LeaseId>,
    report_due: Instant,
}

/// Follows until another process takes over, or until an error needs the operator.
pub(super) fn run(stores: Stores, flags: &FollowFlags) -> Result<()> {
    let mut follower = Follower::new(stores, false);
    let mut history = flags.copy_again.then_some(flags.history);
    let mut following = follower.state()?;
    let mut has_claimed = false;
    loop {
        let attempt = (|| -> Result<Infallible> {
            let stage = following.as_ref().map_or(FollowStage::Copying, |following| following.stage);
            ensure!(stage != FollowStage::Ended, "the move has ended, and a cluster follows only once");
            ensure!(stage <= FollowStage::Following, "a switch has begun, and has not ended");
            follower.claim(following.as_ref(), FollowStage::Following, &[])?;
            has_claimed = true;
            if history.is_some() || stage == FollowStage::Copying {
                follower.copy(history.unwrap_or(flags.history))?;
                history = None;
            }
            follower.follow()
        })();
        let Err(error) = attempt;
        if !has_claimed {
            return Err(error);
        }
        // Any error can be the result of a takeover, because a switch also stops etcd.
        following = follower.wait_for_state()?;
        if let Some(Following { owner, .. }) =
            following.as_ref().filter(|state| !follower.owners.contains(&state.owner))
        {
            ensure!(owner & SWITCH_BIT != 0, "another `move follow` has taken over. Keep that one running");
            say("`move switch` has taken over. If it fails, start `move follow` again.");
            return Ok(());
        }
        if error.downcast_ref() == Some(&Status::COMPACTED) {
            say(
                "etcd has compacted revisions that the cluster needs, so the copy starts again. etcd is in charge.",
            );
            // The newest revision is the last that etcd compacts.
            history = Some(0);
        } else if is_transient(&error) {
            pause_after(&error);
        } else {
            return Err(error);
        }
    }
}

fn pause_after(error: &anyhow::Error) {
    print_error(format_args!("kv_gateway: {}; trying again", chain_with_hint(error)));
    thread::sleep(REPORT_PERIOD);
}

fn is_transient(error: &anyhow::Error) -> bool {
    let is_of_cluster = |error: &Error| {
        error.is_transient()
            || !error.is_definite()
            || matches!(error, Error::SessionExpired | Error::Store(StoreError::OutOfStep))
    };
    error.downcast_ref().is_some_and(is_of_cluster)
        || error.downcast_ref::<Status>().is_some_and(|status| status.code == Code::UNAVAILABLE)
}

/// Fails unless the cluster can begin to follow `source`.
pub(super) fn check_destination(cluster: &Client, source: &Source) -> Result<()> {
    let id = cluster.status()?.value.cluster.ok().map(short_id);
    ensure!(id != source.id, "--from names a gateway of this cluster. Give the URL of etcd");
    let keys = cluster.range(Range::new(KeyRange::prefix("")).with_count_only(true))?.value.count;
    let leases = cluster.leases()?.value.len();
    ensure!(
        keys == 0 && leases == 0,
        "the cluster is not empty: it has {keys} keys and {leases} leases. Use a new cluster"
    );
    Ok(())
}

/// Returns how many of the first `pairs` fit into one step.
fn fitting(pairs: &[KeyValue]) -> usize {
    let mut bytes = 0;
    let fits = |pair: &&KeyValue| {
        bytes += pair.key.len() + pair.value.len();
        bytes <= MAX_FOLLOW_BYTES
    };
    pairs.iter().take(MAX_FOLLOW_ITEMS).take_while(fits).count()
}

fn check_pair(pair: &KeyValue) -> Result<()> {
    check_size(pair).map_err(|error| {
        anyhow!("{error}. Delete or shrink it in etcd, and run `move follow --copy-again --history 0`")
    })
}

// The following state.
impl Follower {
    pub(super) fn new(Stores { cluster, source }: Stores, is_switch: bool) -> Self {
        let owner = rand::random::<u64>() >> 2 | if is_switch { SWITCH_BIT } else { 0 };
        Self {
            cluster,
            source,
            owners: owner..=owner,
            revision: Revision::FIRST,
            pending: Vec::new(),
            is_fragment: false,
            is_partial: false,
            newest: Revision::FIRST,
            oldest: Revision::FIRST,
            known_leases: BTreeSet::new(),
            report_due: Instant::now(),
        }
    }

    /// Reads the following state. From then on, only its source is accepted as etcd.
    pub(super) fn state(&mut self) -> Result<Option<Following>> {
        let following = self.cluster.following().context("cannot reach kvstore")?.value;
        self.source.id = following.as_ref().map(|following| following.source).or(self.source.id);
        Ok(following)
    }

    /// Like [`state`](Self::state), but waits for a cluster that is down.
    fn wait_for_state(&mut self) -> Result<Option<Following>> {
        loop {
            match self.state() {
                Err(error) if is_transient(&error) => pause_after(&error),
                result => return result,
            }
        }
    }

    /// Becomes the owner, unless the stage is after `unless_after`. Returns the addresses that etcd advertises,
    /// except the `private` ones.
    pub(super) fn claim(
        &mut self,
        following: Option<&Following>,
        unless_after: FollowStage,
        private: &[String],
    ) -> Result<Addresses> {
        // During a switch, etcd may be stopped or may advertise other addresses.
        let addresses = match following.filter(|following| following.stage > FollowStage::Following) {
            Some(switching) => Addresses::from_stored(&switching.addresses),
            None => Addresses::current(&self.source.members()?, private, following),
        };
        if following.is_none() {
            check_destination(&self.cluster, &self.source)?;
            // The claim ties the cluster to this etcd, so a wrong user must fail before it.
            Pages::new(Revision(0)).next(&mut self.source)?;
        }
        let stored = addresses.to_stored();
        ensure!(!addresses.public.is_empty(), "etcd advertises no TCP address to its clients");
        ensure!(stored.len() <= MAX_SOURCE_ADDRESSES, "etcd has over {MAX_SOURCE_ADDRESSES} addresses");
        self.owners = *self.owners.start()..=self.owners.end() + 1;
        let source = self.source.id.context("etcd has not reported its cluster id")?;
        self.send(FollowStep::Claim { source, addresses: stored, unless_after })?;
        self.source.reset(&addresses.public);
        (self.source.timeout, self.is_partial) = (READ_TIMEOUT, false);
        self.known_leases.clear();
        Ok(addresses)
    }

    /// Writes `step` to the cluster's log.
    pub(super) fn send(&mut self, step: FollowStep) -> Result<()> {
        self.write(step).map_err(explain_write)
    }

    /// Like [`send`](Self::send), but returns the client's error.
    fn write(&mut self, step: FollowStep) -> Result<(), Error> {
        self.revision = self.cluster.write(Operation::Follow { owner: *self.owners.end(), step })?.revision;
        Ok(())
    }
}

fn explain_write(error: Error) -> anyhow::Error {
    match error {
        Error::Store(StoreError::QuotaExceeded { .. }) => anyhow!(
            "{}. Raise --max-data-bytes on the nodes and run `move follow` again, or delete keys in etcd and add \
             `--copy-again --history 0`",
            with_hint(&error)
        ),
        Error::Store(StoreError::OutOfStep) => anyhow!(error).context(TAKEN_OVER),
        // The client's text would suggest a retry under the write's id.
        Error::Unknown { .. } => anyhow!(Error::TimedOut).context("cannot write to kvstore"),
        _ => anyhow!(error).context("cannot write to kvstore"),
    }
}

// Copying and comparing.
impl Follower {
    /// Replaces the cluster's contents with those of etcd `history` revisions ago, or as long ago as possible.
    fn copy(&mut self, history: u64) -> Result<()> {
        self.read_revisions()?;
        let revision = Revision(self.newest.0.saturating_sub(history)).max(self.oldest).max(self.revision);
        self.send(FollowStep::Restart { revision })?;
        say(format_args!("copying revision {revision} of etcd"));
        let (mut pages, bar) = (Pages::new(revision), ProgressBar::begin("copying", "keys"));
        while let Some(mut pairs) = pages.next(&mut self.source)? {
            pairs.iter().try_for_each(check_pair)?;
            while !pairs.is_empty() {
                let step = FollowStep::Copy(pairs.drain(..fitting(&pairs)).collect());
                self.send(step)?;
            }
            bar.show(pages.read_keys, pages.all_keys);
        }
        drop(bar);
        self.send(FollowStep::Enter(FollowStage::Following))?;
        say(format_args!("copied {} keys", pages.read_keys));
        Ok(())
    }

    /// Compares the stores at the cluster's revision, in at most `max_pages` pages, and calls `on_page` after each.
    /// Returns the number of keys that were compared.
    pub(super) fn compare(
        &mut self,
        max_pages: usize,
        mut on_page: impl FnMut(&mut Self, &Pages) -> Result<()>,
    ) -> Result<u64> {
        let (cluster, revision) = (self.cluster.clone(), self.revision);
        let mut scan = cluster.scan(Range::new(KeyRange::prefix("")).with_revision(revision));
        let (mut pages, mut ours) = (Pages::new(revision), Vec::new().into_iter());
        let mut expect = |theirs: Option<KeyValue>| {
            while ours.len() == 0
                && let Some(page) = scan.next()
            {
                ours = page.context("cannot read kvstore's keys")?.value.pairs.into_iter();
            }
            let ours = ours.next();
            let key = ours.iter().chain(&theirs).map(|pair| &pair.key[..]).min().unwrap_or_default();
            ensure!(
                ours == theirs,
                "the stores differ in the key {} at revision {revision}. If etcd was restored or created again, use \
                 a new kvstore cluster; otherwise run `move follow --copy-again`",
                quoted(key)
            );
            Ok(())
        };
        for _ in 0..max_pages {
            let Some(pairs) = pages.next(&mut self.source)? else {
                expect(None)?;
                break;
            };
            pairs.into_iter().try_for_each(|pair| expect(Some(pair)))?;
            on_page(self, &pages)?;
        }
        Ok(pages.read_keys)
    }

    /// Reads etcd's newest and oldest revisions, and returns the newest.
    pub(super) fn read_revisions(&mut self) -> Result<Revision> {
        self.newest = self.source.revision().context("cannot read etcd's revision")?;
        ensure!(
            self.newest >= self.revision,
            "etcd is at revision {}, but the cluster is already at {}. Use a new kvstore cluster",
            self.newest,
            self.revision
        );
        self.oldest = self.source.oldest_revision(self.oldest, self.newest)?;
        Ok(self.newest)
    }
}

// Following.
impl Follower {
    /// Applies etcd's changes until an error occurs.
    fn follow(&mut self) -> Result<Infallible> {
        let (start, target) = (self.revision, self.read_revisions()?);
        let mut bar = Some(ProgressBar::begin("catching up", "revisions"));
        let (mut leases_due, mut print_due) = (Instant::now(), Instant::now() + PRINT_PERIOD);
        loop {
            self.advance(self.report_due.saturating_duration_since(Instant::now()))?;
            if Instant::now() >= leases_due {
                self.copy_leases()?;
                leases_due = Instant::now() + LEASE_PERIOD;
            }
            if let Some(shown) = bar.as_ref().filter(|_| self.revision < target) {
                shown.show(self.revision.0 - start.0, target.0 - start.0);
            } else if bar.take().is_some() {
                say(format_args!("caught up at revision {}; following etcd", self.revision));
            } else if Instant::now() >= print_due {
                let lag = self.newest.0.saturating_sub(self.revision.0);
                say(format_args!("at revision {}, lag: {lag} revisions", self.revision));
                print_due = Instant::now() + PRINT_PERIOD;
            }
        }
    }

    /// Applies changes until the cluster is at `target`. Fails if none arrives within the source's timeout.
    pub(super) fn catch_up(&mut self, target: Revision) -> Result<()> {
        let mut progressed_at = Instant::now();
        while self.revision < target {
            if self.advance(REPORT_PERIOD)? {
                progressed_at = Instant::now();
            }
            ensure!(
                progressed_at.elapsed() < self.source.timeout,
                "etcd's watch has stopped at revision {}, before {target}",
                self.revision
            );
        }
        Ok(())
    }

    /// Waits up to `timeout` for changes, and applies those that have arrived. Returns whether there were any.
    pub(super) fn advance(&mut self, mut timeout: Duration) -> Result<bool> {
        if !self.source.is_watching() {
            // If a switch has stopped etcd, reconnecting would fail only after a long time.
            let is_owner = self.state()?.is_some_and(|following| following.owner == *self.owners.end());
            ensure!(is_owner, anyhow!(Error::Store(StoreError::OutOfStep)).context(TAKEN_OVER));
            // etcd's cluster id depends only on its options, so a new etcd can have the id of the old one.
            self.read_revisions()?;
            self.compare(1, |_, _| Ok(()))?;
            // The watch repeats the last revision, because etcd 3.4 omits the deletes of its compacted revision. If
            // that were the next one, they would be lost unnoticed.
            self.source.watch(self.revision)?;
            self.pending.clear();
        }
        let (kept, mut bytes) = (self.pending.len(), 0);
        while bytes < MAX_FOLLOW_BYTES
            && let Some(response) = self.source.next_changes(timeout)?
        {
            bytes += self.enqueue(response)?;
            timeout = Duration::ZERO;
        }
        let has_changes = self.pending.len() > kept;
        while let Some((count, is_partial)) = next_batch(&self.pending, self.is_partial, self.is_fragment) {
            let changes: Vec<_> = self.pending.drain(..count).collect();
            self.apply(&changes, is_partial)?;
            self.is_partial = is_partial;
        }
        if Instant::now() >= self.report_due {
            self.read_revisions()?;
            self.apply(&[], false)?;
            self.report_due = Instant::now() + REPORT_PERIOD;
        }
        Ok(has_changes)
    }

    /// Adds the changes of `response` to `pending`, and returns their size in bytes.
    fn enqueue(&mut self, response: WatchResponse) -> Result<usize> {
        self.is_fragment = response.fragment;
        let mut bytes = 0;
        // The pair of a delete has version 0, as in a step.
        for change in response.events.into_iter().filter_map(|event| event.kv).map(pair_of) {
            bytes += change.payload_bytes();
            if change.mod_revision > self.revision {
                let last = self.pending.last().map_or(self.revision, |last| last.mod_revision);
                // etcd skips a revision if it is compacted while the watch is behind, and has only deletes.
                ensure!((last..=last.next()).contains(&change.mod_revision), Status::COMPACTED);
                check_pair(&change)?;
                self.newest = self.newest.max(change.mod_revision);
                self.pending.push(change);
            }
        }
        Ok(bytes)
    }

    /// Applies `changes` in one step, or in several if the quota rejects that. The quota counts every put of a step,
    /// even one that a later revision of the step replaces or deletes.
    fn apply(&mut self, changes: &[KeyValue], is_partial: bool) -> Result<()> {
        let (after, newest, oldest) = (self.revision, self.newest, self.oldest);
        let last = changes.last().map_or(after, |last| last.mod_revision);
        match self.write(FollowStep::Apply { after, changes: changes.to_vec(), is_partial, newest, oldest }) {
            Err(Error::Store(StoreError::QuotaExceeded { .. })) if last > after.next() => {
                let half =
                    changes.partition_point(|change| change.mod_revision.0 <= after.0.midpoint(last.0));
                self.apply(&changes[..half], false)?;
                self.apply(&changes[half..], is_partial)
            }
            result => result.map_err(explain_write),
        }
    }

    /// Gives the cluster etcd's leases, and returns them. A revoked lease stays until its keys have been deleted.
    pub(super) fn copy_leases(&mut self) -> Result<BTreeSet<LeaseId>> {
        let theirs = self.source.leases().context("cannot list etcd's leases")?;
        let ours = self.cluster.leases().context("cannot list kvstore's leases")?.value;
        let mut ttls: Vec<_> = ours.into_iter().filter(|id| !theirs.contains(id)).map(|id| (id, 0)).collect();
        let unknown: Vec<_> = theirs.difference(&self.known_leases).copied().collect();
        ttls.extend(self.source.ttls(&unknown).context("cannot read etcd's leases")?);
        for ttls in ttls.chunks(MAX_FOLLOW_ITEMS) {
            self.send(FollowStep::SetLeases(ttls.to_vec()))?;
        }
        self.known_leases.clone_from(&theirs);
        for (id, _) in ttls.iter().filter(|(_, ttl_ms)| *ttl_ms == 0) {
            self.known_leases.remove(id);
        }
        Ok(theirs)
    }
}

/// Returns how many of the `pending` changes the next step has, and whether its last revision continues after them.
/// Returns `None` if the step must wait for more changes.
///
/// `is_partial` says that the first revision has been begun, and `is_fragment` that the last may be incomplete.
fn next_batch(pending: &[KeyValue], is_partial: bool, is_fragment: bool) -> Option<(usize, bool)> {
    let first = pending.first()?.mod_revision;
    let allowed = if is_partial {
        pending.partition_point(|change| change.mod_revision == first)
    } else {
        pending.len()
    };
    let count = fitting(&pending[..allowed]);
    match pending.get(count) {
        Some(next) => Some((count, next.mod_revision == pending[count - 1].mod_revision)),
        None => (!is_fragment).then_some((count, false)),
    }
}
