//! Tests of every response that a session can give, and property tests over random command
//! sequences.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Duration;
use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, ClientName, Incarnation, NodeId, Sequence};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{Command, Operation};
use kvstore_wire::entry::Member;
use kvstore_wire::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use proptest::prelude::*;

use super::*;

mod accounts;
mod backups;
mod bounds;
mod driver;
mod history;
mod inspection;
mod key_leases;
mod leases;
mod life;
mod model;
mod numbers;
mod quota;
mod scenarios;
mod users;

const ANYONE: &Author = &Author::Anonymous;
const LIFETIME_MS: u64 = 1000;
const GRACE_MS: u64 = 250;

/// Limits that are small enough for tests to reach.
const SMALL: SessionLimits = SessionLimits {
    lifetime: Duration::from_millis(LIFETIME_MS),
    grace: Duration::from_millis(GRACE_MS),
    window: 4,
    ephemeral: Quota { sessions: 3, kept_bytes: 10 * 64 },
    named: Quota { sessions: 2, kept_bytes: 2000 },
};

/// Returns a configuration of the cluster with this `id` and `version`.
pub(crate) fn configuration(id: u128, version: u32) -> Configuration {
    let member = Member { id: NodeId(1), incarnation: Incarnation(1) };
    Configuration::bootstrap(ClusterId(id), version, [(member, "node:1".to_owned())]).unwrap()
}

/// A test driver that applies each command at the next log index and the cluster time `now_ms`.
struct Applier {
    machine: StateMachine,
    now_ms: u64,
}

impl Applier {
    fn new() -> Self {
        Self { machine: StateMachine::new(SMALL), now_ms: 0 }
    }

    fn at(&mut self, now_ms: u64) -> &mut Self {
        self.now_ms = now_ms;
        self
    }

    fn apply(&mut self, command: Command) -> Applied {
        let index = self.machine.index().next();
        let applied = self.machine.apply(index, ClusterTime(self.now_ms), command);
        assert_eq!(
            self.machine.keyspace.store.digest(),
            self.machine.keyspace.store.recomputed_digest()
        );
        assert_eq!(self.machine.sessions.digest(), self.machine.sessions.recomputed_digest());
        applied
    }

    fn write(&mut self, write: Write) -> Applied {
        self.apply(Command::anonymous(write))
    }

    /// Applies a put to a key that is unique to `client` and `sequence`.
    fn put(&mut self, client: &ClientId, sequence: u64) -> Applied {
        self.write(put(client, sequence))
    }

    /// Applies a write from `closer` that closes the session of `client`.
    fn close(&mut self, closer: &ClientId, sequence: u64, client: &ClientId) -> Applied {
        self.write(write(closer, sequence, Operation::CloseSession { client: client.clone() }))
    }

    fn expire(&mut self) -> usize {
        match self.apply(Command::ExpireSessions) {
            Applied::Expired { count } => count,
            other => panic!("{other:?}"),
        }
    }
}

fn ephemeral(born_ms: u64, nonce: u64) -> ClientId {
    ClientId::Ephemeral { born: ClusterTime(born_ms), nonce }
}

fn named(name: &str) -> ClientId {
    ClientId::Named(ClientName::new(name.as_bytes()).unwrap())
}

fn write(client: &ClientId, sequence: u64, operation: Operation) -> Write {
    Write {
        client: client.clone(),
        sequence: Sequence(sequence),
        acknowledged: Sequence(0),
        operation,
    }
}

/// Returns a put to a key that is unique to `client` and `sequence`.
fn put(client: &ClientId, sequence: u64) -> Write {
    let key = Bytes::from(format!("{client} {sequence}"));
    write(
        client,
        sequence,
        Operation::Put { key, value: Bytes::from_static(b"value"), ttl_ms: None },
    )
}

fn put_of(client: &ClientId, key: Bytes, value: Bytes) -> Write {
    write(client, 1, Operation::Put { key, value, ttl_ms: None })
}

/// Returns the command for a write that `account` sent without naming a user.
fn sent_by(account: Account, write: Write) -> Command {
    Command::Write { account, author: Author::Anonymous, write, unix_ms: 0 }
}

fn acknowledging(write: Write, acknowledged: u64) -> Write {
    Write { acknowledged: Sequence(acknowledged), ..write }
}

fn compare_and_set(expected: Option<&'static str>, new: &'static str) -> Operation {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    Operation::CompareAndSet {
        key: bytes("key"),
        expected: expected.map(bytes),
        new: bytes(new),
        ttl_ms: None,
    }
}

/// Returns the result of a write after which the store has seen `changes` changes. So do the next
/// two.
fn done(changes: u64) -> Applied {
    Applied::Written { revision: Revision(1 + changes), outcome: Outcome::Done, cached: false }
}

fn not_found(changes: u64) -> Applied {
    Applied::Written { revision: Revision(1 + changes), outcome: Outcome::NotFound, cached: false }
}

fn cached(changes: u64) -> Applied {
    Applied::Written { revision: Revision(1 + changes), outcome: Outcome::Done, cached: true }
}

fn is_at_limit(applied: &Applied) -> bool {
    matches!(applied, Applied::Rejected(RequestError::Busy { .. } | RequestError::NoSpace(_)))
}

fn is_malformed(applied: &Applied) -> bool {
    matches!(applied, Applied::Rejected(RequestError::Malformed(_)))
}

const REUSED: Applied = Applied::Rejected(RequestError::SequenceReused);
const FORGOTTEN: Applied = Applied::Rejected(RequestError::OutcomeForgotten);

fn expired(now_ms: u64, unused: bool) -> Applied {
    Applied::Rejected(RequestError::SessionExpired { cluster_time: ClusterTime(now_ms), unused })
}

// Tests of retried writes.

/// Promise: Exactly-once writes.
#[test]
fn retried_write_is_applied_once_and_gets_the_same_result() {
    for client in [ephemeral(0, 1), named("one")] {
        let mut applier = Applier::new();
        let write = put(&client, 1);
        let key = write.operation.key().unwrap();
        assert_eq!(applier.write(write.clone()), done(1));
        applier.write(put_of(&named("other"), key.clone(), Bytes::new()));
        assert_eq!(applier.write(write.clone()), cached(1));
        assert_eq!(
            applier.machine.get(key),
            Some(Bytes::new()),
            "the retry must not overwrite the other client's value"
        );
    }
}

#[test]
fn sequence_number_reused_for_another_write_is_rejected() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.write(write(&client, 1, compare_and_set(None, "value")));
    let key = Bytes::from_static(b"key");
    let value = Bytes::from_static(b"value");
    assert_eq!(applier.write(write(&client, 1, compare_and_set(Some(""), "value"))), REUSED);
    assert_eq!(
        applier.write(write(&client, 1, Operation::Put { key: key.clone(), value, ttl_ms: None })),
        REUSED
    );
    assert_eq!(applier.write(write(&client, 1, Operation::Delete { key })), REUSED);
    assert_eq!(applier.write(write(&client, 1, compare_and_set(None, "value"))), cached(1));
}

#[test]
fn retried_delete_of_a_missing_key_gets_the_recorded_result() {
    let mut applier = Applier::new();
    let client = named("one");
    let delete = write(&client, 1, Operation::Delete { key: Bytes::from_static(b"key") });
    let not_found =
        |cached| Applied::Written { revision: Revision(1), outcome: Outcome::NotFound, cached };
    assert_eq!(applier.write(delete.clone()), not_found(false));
    applier.write(write(&client, 2, compare_and_set(None, "value")));
    assert_eq!(applier.write(delete), not_found(true));
    assert!(applier.machine.get(b"key").is_some());
    assert_eq!(
        applier.write(write(&client, 3, Operation::Delete { key: Bytes::from_static(b"key") })),
        done(2)
    );
    assert_eq!(applier.machine.get(b"key"), None);
}

#[test]
fn retried_compare_and_set_gets_the_recorded_mismatch() {
    let mut applier = Applier::new();
    let client = named("one");
    let failing = write(&client, 1, compare_and_set(Some("old"), "new"));
    let absent = Outcome::Mismatch { current: None, truncated: false };
    let response =
        |cached| Applied::Written { revision: Revision(1), outcome: absent.clone(), cached };
    assert_eq!(applier.write(failing.clone()), response(false));
    applier.write(write(&client, 2, compare_and_set(None, "old")));
    assert_eq!(applier.write(failing), response(true));
    assert_eq!(applier.machine.get(b"key").unwrap(), "old");
}

#[test]
fn value_in_a_mismatch_is_truncated_and_charged() {
    for (length, kept) in [(0, 0), (1024, 1024), (1025, 1024)] {
        let mut applier = Applier::new();
        let client = named("one");
        applier.write(put_of(&client, Bytes::from_static(b"key"), Bytes::from(vec![7; length])));
        let applied = applier.write(write(&client, 2, compare_and_set(None, "new")));
        let current = Some(Bytes::from(vec![7; kept]));
        let outcome = Outcome::Mismatch { current, truncated: length > kept };
        assert_eq!(applied, Applied::Written { revision: Revision(2), outcome, cached: false });
        assert_eq!(applier.machine.sessions.kept_bytes(), 2 * 64 + kept as u64);
    }
}

#[test]
fn competing_compare_and_sets_have_one_winner() {
    let mut applier = Applier::new();
    let clients = [ephemeral(0, 1), ephemeral(0, 2), ephemeral(0, 3), named("one"), named("two")];
    let winners = clients.iter().filter(|client| {
        let applied = applier.write(write(client, 1, compare_and_set(None, "mine")));
        matches!(applied, Applied::Written { outcome: Outcome::Done, .. })
    });
    assert_eq!(winners.count(), 1);
}

#[test]
fn name_that_looks_like_an_ephemeral_id_is_a_separate_session() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    let name = named(&client.to_string());
    let key = Bytes::from_static(b"key");
    let delete = Operation::Delete { key };
    applier.write(write(&client, 1, compare_and_set(None, "value")));
    assert_eq!(applier.write(write(&name, 1, delete)), done(2));
    assert_eq!(applier.machine.sessions().len(), 1);
    assert_eq!(applier.machine.session_count(), 2);
}

#[test]
fn recorded_returns_results_but_never_rejections() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    assert_eq!(applier.machine.recorded(ANYONE, &put(&client, 1), &mut 0), None);
    applier.put(&client, 1);
    let recorded = Recorded { revision: Revision(2), outcome: Outcome::Done };
    assert_eq!(applier.machine.recorded(ANYONE, &put(&client, 1), &mut 0), Some(recorded));
    let other = write(&client, 1, compare_and_set(None, "value"));
    assert_eq!(applier.machine.recorded(ANYONE, &other, &mut 0), None, "reused");
    applier.write(acknowledging(put(&client, 2), 2));
    assert_eq!(applier.machine.recorded(ANYONE, &put(&client, 1), &mut 0), None, "forgotten");
    applier.close(&client, 3, &client);
    assert_eq!(applier.machine.recorded(ANYONE, &put(&client, 2), &mut 0), None, "closed");
}

// Tests of the window: the limited number of results that a session keeps for retries.

#[test]
fn numbers_within_the_window_are_applied_in_any_order() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    for (changes, sequence) in [(1, 3), (2, 1), (3, 4), (4, 2)] {
        assert_eq!(applier.put(&client, sequence), done(changes));
    }
    for (changes, sequence) in [(4, 2), (3, 4), (2, 1), (1, 3)] {
        assert_eq!(applier.put(&client, sequence), cached(changes));
    }
}

#[test]
fn results_beyond_the_window_are_forgotten_lowest_first() {
    let mut applier = Applier::new();
    let client = named("one");
    for sequence in 1..=5 {
        applier.put(&client, sequence);
    }
    assert_eq!(applier.put(&client, 1), FORGOTTEN);
    assert_eq!(applier.put(&client, 2), cached(2));
    assert_eq!(applier.machine.sessions()[0].kept_results, 4);
}

#[test]
fn standard_window_keeps_256_results_without_acknowledgements() {
    let mut machine = StateMachine::new(SessionLimits::STANDARD);
    let client = named("one");
    let mut apply = |sequence| {
        let index = machine.index().next();
        machine.apply(index, ClusterTime::ZERO, Command::anonymous(put(&client, sequence)))
    };
    for sequence in 1..=257 {
        assert_eq!(apply(sequence), done(sequence));
    }
    assert_eq!(apply(1), FORGOTTEN);
    assert_eq!(apply(2), cached(2));
    assert_eq!(apply(257), cached(257));
}

#[test]
fn new_number_below_a_full_window_is_applied_once_and_not_kept() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    for sequence in [10, 11, 12, 13] {
        applier.put(&client, sequence);
    }
    assert_eq!(applier.put(&client, 5), done(5));
    assert_eq!(applier.put(&client, 5), FORGOTTEN);
    assert_eq!(applier.put(&client, 10), cached(1));
    assert_eq!(applier.put(&client, 6), done(6), "6 is above the floor and was never applied");
}

#[test]
fn acknowledgement_raises_the_floor_permanently() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    applier.put(&client, 3);
    assert_eq!(applier.write(acknowledging(put(&client, 4), 3)), done(3));
    assert_eq!(applier.put(&client, 1), FORGOTTEN, "applied and acknowledged");
    assert_eq!(
        applier.put(&client, 2),
        FORGOTTEN,
        "the client abandoned this write, so a late first attempt is rejected"
    );
    assert_eq!(applier.put(&client, 3), cached(2), "the lowest result that is still kept");
    assert_eq!(
        applier.write(acknowledging(put(&client, 5), 1)),
        done(4),
        "an older acknowledgement"
    );
    assert_eq!(applier.put(&client, 2), FORGOTTEN);
}

#[test]
fn acknowledgement_up_to_the_write_itself_does_not_forget_it() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    assert_eq!(applier.write(acknowledging(put(&client, 7), 7)), done(1));
    assert_eq!(applier.put(&client, 7), cached(1));
}

#[test]
fn acknowledgement_of_the_write_itself_is_malformed_and_changes_nothing() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    assert!(is_malformed(&applier.write(acknowledging(put(&client, 2), 3))));
    assert_eq!(applier.put(&client, 1), cached(1));
    assert_eq!(applier.put(&client, 2), done(2));
}

#[test]
fn maximum_sequence_number_is_applied_once() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    assert_eq!(applier.write(acknowledging(put(&client, u64::MAX), u64::MAX)), done(1));
    assert_eq!(applier.put(&client, u64::MAX), cached(1));
    assert_eq!(applier.put(&client, u64::MAX - 1), FORGOTTEN);
}

#[test]
fn invalid_write_is_rejected_without_consulting_the_state() {
    let client = named("one");
    let bytes = |length: usize| Bytes::from(vec![7; length]);
    let sized = |key, value| put_of(&client, bytes(key), bytes(value));
    assert_eq!(check_write(&sized(MAX_KEY_BYTES, MAX_VALUE_BYTES)), Ok(()));
    assert_matches!(check_write(&sized(0, 0)), Err(RequestError::Malformed(_)));
    assert_matches!(check_write(&sized(MAX_KEY_BYTES + 1, 0)), Err(RequestError::TooLarge(_)));
    assert_matches!(check_write(&sized(1, MAX_VALUE_BYTES + 1)), Err(RequestError::TooLarge(_)));
    let key = bytes(1);
    let expected = Some(bytes(MAX_VALUE_BYTES + 1));
    let compare = Operation::CompareAndSet { key, expected, new: bytes(1), ttl_ms: None };
    assert_matches!(check_write(&write(&client, 1, compare)), Err(RequestError::TooLarge(_)));
    let mut applier = Applier::new();
    assert!(is_malformed(&applier.put(&client, 0)));
    assert_eq!(applier.machine.session_count(), 0);
}

// Tests of entry order, timestamps and determinism.

#[test]
fn entry_without_a_command_moves_index_and_time_but_not_the_revision() {
    let mut machine = StateMachine::new(SMALL);
    machine.advance(LogIndex(1), ClusterTime(5));
    assert_eq!((machine.index(), machine.cluster_time()), (LogIndex(1), ClusterTime(5)));
    assert_eq!(machine.revision(), Revision::FIRST);
    assert_eq!(machine.next_expiry(), ClusterTime(5 + LIFETIME_MS / 4));
}

#[test]
#[should_panic(expected = "must be applied in order")]
fn entry_applied_twice_panics() {
    let mut machine = StateMachine::new(SMALL);
    machine.advance(LogIndex(1), ClusterTime(0));
    machine.advance(LogIndex(1), ClusterTime(0));
}

#[test]
#[should_panic(expected = "must be applied in order")]
fn entry_skipped_panics() {
    StateMachine::new(SMALL).advance(LogIndex(2), ClusterTime(0));
}

#[test]
fn cluster_time_never_decreases() {
    let mut machine = StateMachine::new(SMALL);
    machine.advance(LogIndex(1), ClusterTime(5));
    machine.advance(LogIndex(2), ClusterTime(4));
    assert_eq!(machine.cluster_time(), ClusterTime(5));
}

#[test]
fn digest_covers_data_sessions_index_and_time() {
    let mut base = Applier::new();
    base.put(&ephemeral(0, 1), 1);
    base.put(&ephemeral(0, 1), 2);
    let after = |command: Option<Command>, timestamp: u64| {
        let mut machine = base.machine.clone();
        match command {
            Some(command) => drop(machine.apply(LogIndex(3), ClusterTime(timestamp), command)),
            None => machine.advance(LogIndex(3), ClusterTime(timestamp)),
        }
        machine.digest()
    };
    let put = |client, sequence| Some(Command::anonymous(put(client, sequence)));
    let close = |client: &ClientId, sequence| {
        write(&ephemeral(0, 1), sequence, Operation::CloseSession { client: client.clone() })
    };
    let acknowledged = acknowledging(super::tests::put(&ephemeral(0, 1), 2), 2);
    let digests = [
        base.machine.digest(),
        after(None, 0),
        after(None, 1),
        after(put(&ephemeral(0, 1), 3), 0),
        after(put(&ephemeral(0, 2), 3), 0),
        after(put(&named("one"), 3), 0),
        after(Some(Command::anonymous(acknowledged)), 0),
        after(Some(Command::anonymous(close(&ephemeral(0, 1), 3))), 0),
        after(Some(Command::anonymous(close(&ephemeral(0, 2), 3))), 0),
    ];
    assert_eq!(BTreeSet::from(digests).len(), digests.len());
    assert_eq!(
        after(Some(Command::ExpireSessions), 0),
        after(None, 0),
        "an expiry that removes nothing acts like a no-op"
    );
}

#[test]
fn clone_does_not_see_later_data_or_session_changes() {
    let mut applier = Applier::new();
    let client = named("one");
    applier.put(&client, 1);
    let mut clone = applier.machine.clone();
    let digest = clone.digest();
    applier.put(&client, 2);
    applier.close(&ephemeral(0, 1), 1, &client);
    assert_eq!((clone.digest(), clone.sessions().len()), (digest, 1));
    assert_eq!(clone.sessions.digest(), clone.sessions.recomputed_digest());
    let applied = clone.apply(LogIndex(2), ClusterTime(0), Command::anonymous(put(&client, 1)));
    assert_eq!(applied, cached(1));
}

/// Generates a delay and a command, using few clients and sequence numbers so that they repeat.
/// Each ephemeral id holds an age in its creation time field; `dated` later converts the age to a
/// real creation time.
fn step() -> impl Strategy<Value = (u64, Command)> {
    let client = prop_oneof![
        2 => (0..10_u64, 0..2_u64).prop_map(|(age, nonce)| ephemeral(age, nonce)),
        1 => (0..3_u64).prop_map(|name| named(&name.to_string())),
    ];
    let operation = prop_oneof![
        client.clone().prop_map(|client| Operation::CloseSession { client }),
        Just(compare_and_set(None, "a")),
        Just(compare_and_set(Some("a"), "b")),
        Just(Operation::Delete { key: Bytes::from_static(b"key") }),
        Just(Operation::Put {
            key: Bytes::from_static(b"key"),
            value: Bytes::from(vec![7; 1500]),
            ttl_ms: None
        }),
    ];
    let numbers = (0..9_u64, 0..5_u64);
    let write = (0..3_u64, client.clone(), numbers, operation).prop_map(
        |(account, client, (sequence, ahead), operation)| {
            let write =
                acknowledging(write(&client, sequence, operation), sequence.saturating_sub(ahead));
            sent_by(Account(account), write)
        },
    );
    let command = prop_oneof![
        12 => write,
        1 => Just(Command::ExpireSessions),
    ];
    (prop_oneof![4 => Just(0), 2 => 0..GRACE_MS, 1 => 0..LIFETIME_MS], command)
}

/// Converts each step's delay to a timestamp, and each id's age (in thirds of a grace period) to a
/// creation time. The smallest ages give creation times in the future.
fn dated(steps: Vec<(u64, Command)>) -> Vec<(u64, Command)> {
    const AGE_MS: u64 = GRACE_MS / 3;
    let mut now_ms = 0;
    let born = |client: &mut ClientId, now_ms: u64| {
        if let ClientId::Ephemeral { born: ClusterTime(age), .. } = client {
            *age = (now_ms / AGE_MS + 2).saturating_sub(*age) * AGE_MS;
        }
    };
    let date = |(elapsed_ms, mut command)| {
        now_ms += elapsed_ms;
        if let Command::Write { write, .. } = &mut command {
            let Write { client, operation, .. } = write;
            born(client, now_ms);
            if let Operation::CloseSession { client } = operation {
                born(client, now_ms);
            }
        }
        (now_ms, command)
    };
    steps.into_iter().map(date).collect()
}

proptest! {
    #[test]
    fn write_of_any_history_is_applied_at_most_once(
        steps in prop::collection::vec(step(), 0..200)
    ) {
        let mut applier = Applier::new();
        let mut first_responses = BTreeMap::new();
        let mut wrote = BTreeSet::new();
        let mut unused = BTreeSet::new();
        for (now_ms, command) in dated(steps) {
            let before = applier.machine.clone();
            let applied = applier.at(now_ms).apply(command.clone());
            let data_changed =
                applier.machine.keyspace.store.digest() != before.keyspace.store.digest();
            match (command.as_write(), applied) {
                (Some(write), Applied::Written { revision, outcome, cached }) => {
                    let response = (write.operation.clone(), revision, outcome);
                    let key = (write.client.clone(), write.sequence);
                    prop_assert_eq!(cached, before.recorded(ANYONE, write, &mut 0).is_some());
                    let changed_key = !cached && write.operation.changed_key(&response.2);
                    prop_assert_eq!(
                        applier.machine.revision().0,
                        before.revision().0 + u64::from(changed_key)
                    );
                    prop_assert!(
                        !unused.contains(&write.client),
                        "applied a write whose id was reported as unused"
                    );
                    wrote.insert(write.client.clone());
                    if cached {
                        prop_assert_eq!(first_responses.get(&key), Some(&response));
                        prop_assert!(!data_changed);
                    } else {
                        prop_assert!(
                            first_responses.insert(key, response).is_none(),
                            "applied twice"
                        );
                        if let Operation::CloseSession { client: closed @ ClientId::Named(_) } =
                            &write.operation
                        {
                            // Closing a named session is the only way to reuse a sequence number.
                            first_responses.retain(|(client, _), _| client != closed);
                        }
                    }
                }
                (
                    Some(write),
                    Applied::Rejected(RequestError::SessionExpired { unused: true, .. }),
                ) => {
                    prop_assert!(
                        !wrote.contains(&write.client),
                        "an id that has written was reported as unused"
                    );
                    unused.insert(write.client.clone());
                    prop_assert!(!data_changed);
                }
                _ => prop_assert!(!data_changed),
            }
        }
    }

    #[test]
    fn replay_of_any_history_gives_the_same_digest_at_every_entry(
        steps in prop::collection::vec(step(), 0..100)
    ) {
        let steps = dated(steps);
        let mut original = Applier::new();
        let mut digests = Vec::new();
        for (now_ms, command) in &steps {
            let applied = original.at(*now_ms).apply(command.clone());
            digests.push((applied, original.machine.digest()));
        }
        let mut replay = Applier::new();
        for ((now_ms, command), (applied, digest)) in steps.iter().zip(digests) {
            prop_assert_eq!(replay.at(*now_ms).apply(command.clone()), applied);
            prop_assert_eq!(replay.machine.digest(), digest);
        }
    }
}
