//! Tests the times and users of revisions, the log of changes, and the automatic history.

use std::assert_matches;

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::users::{Access, Grant, ROOT, Secret, UserChange, UserCommand};
use kvstore_protocol::client::{
    Actor, Compare, DeleteRange, KeyRange, LogCursor, LogEntry, Op, Put, RangeEnd, StoreError,
    UsageCursor,
};

use super::backups::through_etcd_snapshot;
use super::driver::{Driver, get};
use super::*;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

fn user(name: &str) -> Author {
    Author::Name(name.into())
}

fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
    Operation::Put { key: key.into(), value: value.into(), ttl_ms: None }
}

fn compacted(oldest: u64) -> StoreError {
    StoreError::Compacted { oldest: Revision(oldest) }
}

/// A store with authentication on, in which `alice` may read and write every key.
struct World {
    driver: Driver,
    /// The time of day of the next write.
    unix_ms: u64,
}

impl World {
    /// Returns a cluster that was created at this cluster `version`.
    fn new(version: u32) -> Self {
        let mut world = Self { driver: Driver::new(), unix_ms: 0 };
        world.configure(version);
        world.apply(Command::Users(UserCommand::SetRoot { hash: Secret::new(ROOT), revision: 1 }));
        let keys = KeyRange { start: "\0".into(), end: RangeEnd::Unbounded };
        let grant = Grant { keys, access: Access::ReadWrite };
        for change in [
            UserChange::AddUser("alice".into(), Some(Secret::new("old"))),
            UserChange::AddRole("all".into()),
            UserChange::Grant("all".into(), grant),
            UserChange::GrantRole { user: "alice".into(), role: "all".into() },
        ] {
            assert_eq!(world.run(ROOT, Operation::ChangeUsers(Box::new(change))), Outcome::Done);
        }
        world
    }

    fn state(&self) -> &StateMachine {
        &self.driver.state
    }

    fn configure(&mut self, version: u32) {
        let state = &mut self.driver.state;
        let (index, time) = (state.index().next(), state.cluster_time());
        state.apply_configuration(index, time, &configuration(1, version));
    }

    fn apply(&mut self, command: Command) -> Applied {
        let state = &mut self.driver.state;
        let applied = state.apply(state.index().next(), state.cluster_time(), command);
        state.resume(u64::MAX).unwrap_or(applied)
    }

    fn pass(&mut self, millis: u64) {
        let state = &mut self.driver.state;
        let time = ClusterTime(state.cluster_time().0 + millis);
        state.apply(state.index().next(), time, Command::Timestamp);
    }

    /// Returns a new write in a session that only the user `name` uses.
    fn next_write(&mut self, name: &str, operation: Operation) -> Write {
        Write { client: named(name), ..self.driver.next_write(operation) }
    }

    fn write(&mut self, name: &str, write: Write) -> Outcome {
        let (account, author, unix_ms) = (Account::ANONYMOUS, user(name), self.unix_ms);
        match self.apply(Command::Write { account, author, write, unix_ms }) {
            Applied::Written { outcome, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, name: &str, operation: Operation) -> Outcome {
        let write = self.next_write(name, operation);
        self.write(name, write)
    }

    /// Returns the entries of all pages, and the number of pages.
    fn log(&self, name: &str, keys: &KeyRange, since_unix_ms: u64) -> (Vec<LogEntry>, usize) {
        let (mut entries, mut pages, mut next) = (Vec::new(), 0, Some(LogCursor::default()));
        while let Some(from) = next {
            let page = self.state().log(&user(name), keys, since_unix_ms, from, &mut 0).unwrap();
            entries.extend(page.entries);
            (next, pages) = (page.next, pages + 1);
        }
        (entries, pages)
    }

    fn revisions(&self, name: &str, since_unix_ms: u64) -> Vec<u64> {
        let (entries, _) = self.log(name, &KeyRange::prefix(""), since_unix_ms);
        entries.iter().map(|entry| entry.revision.0).collect()
    }
}

#[test]
fn revision_keeps_its_time_and_cause_through_a_snapshot_and_the_deletion_of_its_user() {
    let mut world = World::new(5);
    world.run("alice", set("k", "before the upgrade"));
    world.configure(6);
    // The second time is from a clock that is behind.
    for (name, unix_ms) in [("alice", 500), (ROOT, 300), ("alice", 600)] {
        world.unix_ms = unix_ms;
        world.run(name, set("k", ""));
    }
    for id in [LeaseId(1), LeaseId(2)] {
        world.run(ROOT, Operation::grant_lease(id, 1_000));
        let put = Put::new(format!("lock/{id}"), "").with_lease(id);
        world.run(ROOT, Operation::Txn(Txn::default().then(put)));
    }
    world.run(ROOT, Operation::revoke_lease(LeaseId(1)));
    let version = world.state().leases().get(LeaseId(2)).unwrap().version;
    world.apply(Command::ExpireLease { id: LeaseId(2), version, unix_ms: 700 });
    world.run(ROOT, Operation::ChangeUsers(Box::new(UserChange::DeleteUser("alice".into()))));
    world.driver.restart();

    let (entries, _) = world.log(ROOT, &KeyRange::prefix(""), 0);
    let found = entries.into_iter().map(|it| (it.attribution.unix_ms, it.attribution.actor));
    let by = |name: &str| Actor::User(name.into());
    let expected = [
        (0, Actor::Unknown),
        (500, by("alice")),
        (300, by(ROOT)),
        (600, by("alice")),
        (600, by(ROOT)),
        (600, by(ROOT)),
        (600, Actor::LeaseEnd),
        (700, Actor::LeaseEnd),
    ];
    assert_eq!(Vec::from_iter(found), expected);
    assert_eq!(world.revisions(ROOT, 500), [3, 5, 6, 7, 8, 9]);
}

#[test]
fn user_changes_nothing_in_the_history_at_version_5_and_costs_8_bytes_at_version_6() {
    let history_after = |version, name| {
        let mut world = World::new(version);
        world.run(name, set("k", ""));
        (world.state().changes().bytes(), world.state().changes().digest())
    };
    assert_eq!(history_after(5, "alice"), history_after(5, ROOT));
    assert_ne!(history_after(6, "alice"), history_after(6, ROOT));
    assert_eq!(history_after(6, "alice").0, history_after(5, "alice").0 + 8);
}

#[test]
fn log_counts_a_large_revision_over_several_pages_and_finds_one_key_in_one_page() {
    const KEYS: u64 = 20_000;
    let mut world = World::new(6);
    for batch in 0..KEYS / 1_000 {
        let puts = (0..1_000).map(|key| Op::Put(Put::new(format!("{batch:02}/{key:03}"), "")));
        world.run(ROOT, Operation::Txn(Txn::new(Vec::new(), puts.collect(), Vec::new())));
    }
    let delete = DeleteRange::new(KeyRange::prefix(""));
    world.run(ROOT, Operation::Txn(Txn::default().then(delete)));

    let (entries, pages) = world.log(ROOT, &KeyRange::prefix(""), 0);
    let sum = |count: fn(&LogEntry) -> u64| entries.iter().map(count).sum::<u64>();
    assert_eq!((sum(|it| it.puts), sum(|it| it.deletes)), (KEYS, KEYS));
    assert!(pages > 1 && entries.len() < 21 + pages, "{pages} pages");
    let (entries, pages) = world.log(ROOT, &KeyRange::key("07/007"), 0);
    let found = entries.iter().map(|it| (it.revision.0, it.puts, it.deletes));
    assert_eq!((Vec::from_iter(found), pages), (vec![(9, 1, 0), (22, 0, 1)], 1));
}

#[test]
fn history_is_automatic_in_a_new_cluster_but_not_after_an_upgrade_and_a_restore_keeps_that() {
    let restored = |world: &World| {
        let state = through_etcd_snapshot(world.state());
        let history = state.into_restored(&configuration(2, 6), Revision(100)).history();
        (history.is_automatic, history.max_age_ms, history.max_bytes)
    };
    let mut world = World::new(5);
    world.configure(6);
    assert_eq!(restored(&world), (false, 10 * MINUTE_MS, u64::MAX));
    let mut world = World::new(6);
    assert_eq!(restored(&world), (true, 10 * MINUTE_MS, u64::MAX));
    world.run(ROOT, Operation::SetHistoryAge { max_age_ms: 7 });
    world.run(ROOT, Operation::SetHistoryLimit { max_bytes: 9_000 });
    assert_eq!(restored(&world), (false, 7, 9_000));
}

#[test]
fn automatic_history_keeps_30_days() {
    let mut world = World::new(6);
    (0..3).for_each(|_| _ = world.run(ROOT, set("k", "")));
    world.pass(30 * DAY_MS - MINUTE_MS);
    assert_eq!(world.state().oldest_revision(), Revision::FIRST);
    world.pass(2 * MINUTE_MS);
    assert_eq!(world.state().oldest_revision(), Revision(4));
}

#[test]
fn automatic_history_keeps_ten_minutes_of_any_size_and_more_within_an_eighth_of_the_quota() {
    const QUOTA_BYTES: u64 = 800_000;
    let mut world = World::new(6);
    let limits = StorageLimits { quota_bytes: QUOTA_BYTES, ..StorageLimits::NONE };
    world.apply(Command::SetStorageLimits(limits));
    let write_twenty = |world: &mut World| {
        (0..20).for_each(|_| _ = world.run(ROOT, set("k", vec![0_u8; 10_000])));
    };
    write_twenty(&mut world);
    assert_eq!(world.state().oldest_revision(), Revision::FIRST);
    world.pass(11 * MINUTE_MS);
    assert!((QUOTA_BYTES / 16..=QUOTA_BYTES / 8).contains(&world.state().history().bytes));
    write_twenty(&mut world);
    assert_eq!(world.state().oldest_revision(), Revision(21));
}

/// Promise: The older history.
#[test]
fn older_part_is_compacted_for_every_user_but_root_at_version_6() {
    let mut world = World::new(6);
    world.run(ROOT, set("gone", "secret"));
    world.run(ROOT, Operation::Delete { key: "gone".into() });
    world.run(ROOT, set("k", "secret"));
    let replacing = Txn::default().then(Put::new("k", "public").with_previous(true));
    let replacing = world.next_write("alice", Operation::Txn(replacing));
    assert_matches!(world.write("alice", replacing.clone()), Outcome::Txn(_));
    world.pass(11 * MINUTE_MS);
    // The current revision keeps its previous values, as it does after a compaction.
    assert_matches!(world.write("alice", replacing.clone()), Outcome::Txn(_));
    world.run(ROOT, set("other", ""));
    world.pass(11 * MINUTE_MS);
    // A longer age limit must not reveal what has been hidden.
    world.run(ROOT, Operation::SetHistoryAge { max_age_ms: DAY_MS });
    world.driver.restart();

    let past = Txn::default().then(Range { revision: Revision(4), ..get("k") });
    for (name, error) in [("alice", Some(compacted(6))), (ROOT, None)] {
        let (state, author) = (world.state(), user(name));
        assert_eq!(state.check_visible(&author, Revision(4)).err(), error);
        assert_eq!(state.check_visible(&author, Revision(6)), Ok(()));
        let read = state.read_counted(&author, &past, usize::MAX, &mut 0);
        assert_eq!(read.err(), error.map(RequestError::Store));
        let retried = state.recorded(&author, &replacing, &mut 0).unwrap().outcome;
        assert_eq!(matches!(retried, Outcome::Outline(_)), error.is_some());
        let usage = state.usage(&author, b"gone", &UsageCursor::default(), &mut 0);
        assert_eq!(usage.segments.is_empty(), error.is_some());
        assert_eq!(state.history_for(&author).oldest == Revision(6), error.is_some());
    }
    assert_eq!(world.revisions("alice", 0), [0; 0]);
    assert_eq!(world.revisions(ROOT, 0), [2, 3, 4, 5, 6]);
    assert_matches!(world.write("alice", replacing), Outcome::Outline(_));
    let writing = Operation::Txn(past.then(Put::new("copy", "")));
    assert_eq!(world.run("alice", writing.clone()), Outcome::Failed(compacted(6)));
    assert_matches!(world.run(ROOT, writing), Outcome::Txn(_));
}

#[test]
fn node_that_has_loaded_a_snapshot_agrees_on_a_history_that_becomes_automatic() {
    let digests = [false, true].map(|restarts| {
        let mut world = World::new(5);
        world.configure(6);
        world.run(ROOT, set("k", ""));
        world.pass(11 * MINUTE_MS);
        if restarts {
            world.driver.restart();
        }
        world.run(ROOT, Operation::SetAutomaticHistory);
        world.state().digest()
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn forgetting_drops_the_values_that_a_compaction_keeps_even_if_a_reader_holds_them() {
    let mut world = World::new(6);
    world.run(ROOT, set("k", "the secret"));
    world.run(ROOT, set("k", "public"));
    let has_secret = |world: &World| {
        let bytes = SnapshotWriter::new(world.state().clone()).next_slice(usize::MAX).unwrap();
        bytes.windows(10).any(|window| window == b"the secret")
    };
    world.run(ROOT, Operation::Compact { revision: Revision(3) });
    assert!(has_secret(&world));
    assert_eq!(world.run(ROOT, Operation::ForgetHistory), Outcome::Done);
    assert!(!has_secret(&world));

    drop(world.driver.state.release_history(Revision::FIRST));
    let past = Range { revision: Revision(2), ..get("k") };
    assert_eq!(world.state().retained_range(&past, usize::MAX, &mut 0), Err(compacted(3)));
    assert!(!world.state().changes().retains(Revision(3)));
    world.driver.restart();
    assert_eq!(world.state().get(b"k"), Some("public".into()));
}

impl World {
    fn change_users(&mut self, change: UserChange) {
        assert_eq!(self.run(ROOT, Operation::ChangeUsers(Box::new(change))), Outcome::Done);
    }

    /// Returns the permanent pairs under `app/` after `revision`.
    fn past(&self, revision: Revision) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let page = self.state().past_page(&KeyRange::prefix("app/"), revision, false, &mut 0)?;
        let permanent = page.pairs.into_iter().filter(|pair| pair.lease == LeaseId::NONE);
        Ok(permanent.map(|pair| (pair.key, pair.value)).collect())
    }

    /// Counts `calls` on a key with a lease, as a rate limit does, and lets `millis` pass.
    fn limit_rate(&mut self, calls: u64, millis: u64) {
        let id = LeaseId(self.state().revision().0 as i64);
        self.run(ROOT, Operation::grant_lease(id, 60_000));
        for call in 0..calls {
            let put = Put::new("app/calls", call.to_string()).with_lease(id);
            self.run(ROOT, Operation::Txn(Txn::default().then(put)));
        }
        self.run(ROOT, Operation::revoke_lease(id));
        self.pass(millis);
        let oldest = self.state().oldest_revision();
        drop(self.driver.state.release_history(oldest));
    }
}

/// Promise: The older history.
#[test]
fn archive_keeps_the_settings_while_keys_with_leases_fill_the_history() {
    let mut world = World::new(7);
    let limits = StorageLimits { quota_bytes: 800_000, ..StorageLimits::NONE };
    world.apply(Command::SetStorageLimits(limits));
    let mut days = Vec::new();
    for day in 0..7 {
        world.run(ROOT, set("app/day", day.to_string()));
        world.run(ROOT, set(format!("app/long/{}", day % 2), vec![day; 2_000]));
        days.push((world.state().revision(), world.past(world.state().revision())));
        world.limit_rate(1_500, DAY_MS);
        let digest = world.state().digest();
        world.driver.restart();
        assert_eq!(world.state().digest(), digest);
    }
    let first = days[0].0;
    assert!(world.state().oldest_revision() > days[6].0);
    for (revision, expected) in &days {
        assert_eq!(world.past(*revision), *expected);
    }
    assert_eq!(world.revisions("alice", 0)[..3], [2, 3, days[1].0.0 - 1]);
    let past = Txn::default().then(Range { revision: first, ..get("app/day") });
    let read = world.state().read_counted(&user(ROOT), &past, usize::MAX, &mut 0);
    assert_matches!(read, Err(RequestError::Store(StoreError::Compacted { .. })));

    let (state, revision) = (world.state().clone(), world.state().revision());
    for operation in [Operation::ForgetHistory, Operation::Compact { revision }] {
        world.run(ROOT, operation);
        assert_matches!(world.past(days[6].0), Err(StoreError::Compacted { .. }));
        world.driver.state = state.clone();
    }
    world.pass(25 * DAY_MS);
    assert_matches!(world.past(first), Err(StoreError::Compacted { .. }));
    assert_eq!(world.past(days[6].0), days[6].1);
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn first_import_can_be_read_after_a_week_of_a_hundred_calls_a_second() {
    let mut world = World::new(7);
    world.run(ROOT, set("app/day", "before"));
    world.run(ROOT, set("app/day", "first"));
    (0..7 * 24 * 60).for_each(|_| world.limit_rate(6_000, MINUTE_MS));
    assert_eq!(world.past(Revision(2)), Ok(vec![("app/day".into(), "before".into())]));
}

/// Promise: The older history.
#[test]
fn user_reads_the_older_changes_since_its_last_new_password_role_or_grant() {
    let grant = Grant { keys: KeyRange::prefix("more/"), access: Access::Read };
    for change in [
        UserChange::SetPassword("alice".into(), Secret::new("new")),
        UserChange::GrantRole { user: "alice".into(), role: "other".into() },
        UserChange::Grant("all".into(), grant.clone()),
    ] {
        let mut world = World::new(6);
        world.change_users(UserChange::AddRole("other".into()));
        world.run(ROOT, set("k", "before version 7"));
        world.configure(7);
        world.run(ROOT, set("k", "first"));
        world.change_users(UserChange::Grant("other".into(), grant.clone()));
        world.pass(DAY_MS);
        assert_eq!(world.revisions("alice", 0), [3]);
        world.change_users(change);
        world.run(ROOT, set("k", "second"));
        world.pass(DAY_MS);
        world.driver.restart();
        assert_eq!(world.revisions("alice", 0), [4]);
        assert_eq!(world.revisions(ROOT, 0), [2, 3, 4]);
    }
}

/// Promise: The older history.
#[test]
fn new_user_of_a_quiet_store_does_not_see_what_the_last_revision_has_deleted() {
    for days in [1, 60] {
        let mut world = World::new(7);
        world.run(ROOT, set("k", "secret"));
        world.run(ROOT, Operation::Delete { key: "k".into() });
        world.pass(days * DAY_MS);
        world.change_users(UserChange::AddUser("bob".into(), None));
        world.change_users(UserChange::GrantRole { user: "bob".into(), role: "all".into() });
        let all = (LogCursor::default(), Revision(3));
        let page =
            world.state().change_page(&user("bob"), &KeyRange::key("k"), all, &mut 0).unwrap();
        assert_eq!((page.events, page.is_limited), (Vec::new(), true), "after {days} days");
    }
}

#[test]
fn unchanged_range_ignores_only_other_keys_and_those_that_keep_a_lease() {
    let leased =
        |key| Operation::Txn(Txn::default().then(Put::new(key, "").with_lease(LeaseId(1))));
    for (operation, holds) in [
        (set("web/a", ""), true),
        (leased("app/lock"), true),
        (leased("app/new"), true),
        (Operation::revoke_lease(LeaseId(1)), true),
        (leased("app/a"), false),
        (set("app/lock", ""), false),
        (set("app/new", ""), false),
        (Operation::Delete { key: "app/a".into() }, false),
    ] {
        let mut world = World::new(7);
        world.run(ROOT, Operation::grant_lease(LeaseId(1), 1_000));
        world.run(ROOT, leased("app/lock"));
        world.run(ROOT, set("app/a", ""));
        let unchanged = Compare::unchanged(KeyRange::prefix("app/"), world.state().revision());
        world.run(ROOT, operation.clone());
        let txn = Txn::default().when(unchanged).then(Put::new("done", ""));
        let Outcome::Txn(result) = world.run("alice", Operation::Txn(txn)) else { panic!() };
        assert_eq!(result.succeeded, holds, "{operation:?}");
    }
}
