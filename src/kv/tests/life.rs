//! The life of a session, and how many there may be.

use super::*;

#[test]
fn library_id_as_old_as_the_grace_opens_a_session_and_an_older_one_does_not() {
    let mut applier = Applier::new();
    applier.at(5000);
    assert_eq!(applier.put(&ephemeral(5000 - GRACE_MS, 1), 1), done(1));
    assert_eq!(applier.put(&ephemeral(5000 - GRACE_MS - 1, 1), 1), expired(5000, true));
    assert_eq!(applier.machine.session_count(), 1);
}

#[test]
fn id_too_old_to_begin_with_is_known_for_unused_unless_a_younger_one_was_forgotten() {
    let (mut applier, used) = (Applier::new(), ephemeral(100, 1));
    applier.at(100).put(&used, 1);
    applier.at(101 + LIFETIME_MS);
    assert_eq!(applier.put(&ephemeral(99, 1), 1), expired(applier.now_ms, true));
    assert_eq!(applier.expire(), 1);
    for (born, unused) in [(99, false), (100, false), (101, true)] {
        assert_eq!(applier.put(&ephemeral(born, 2), 1), expired(applier.now_ms, unused), "born at {born}");
    }
    assert_eq!(applier.put(&used, 1), expired(applier.now_ms, false), "it was applied");
}

#[test]
fn library_id_born_ahead_of_the_log_lives_until_its_birth_has_aged() {
    let (mut applier, client) = (Applier::new(), ephemeral(5000 + LIFETIME_MS, 1));
    assert_eq!(applier.at(5000).put(&client, 1), done(1));
    assert_eq!(applier.at(5000 + 2 * LIFETIME_MS).expire(), 0);
    assert_eq!(applier.put(&client, 1), cached(1));
    assert_eq!(applier.at(5001 + 2 * LIFETIME_MS).expire(), 1);
    assert_eq!(applier.put(&client, 1), expired(5001 + 2 * LIFETIME_MS, false), "never applied again");
}

#[test]
fn library_id_born_too_far_ahead_is_refused_with_the_time() {
    let mut applier = Applier::new();
    for born_ms in [5001 + LIFETIME_MS, u64::MAX] {
        // A copy that is under way for long may yet be applied.
        assert_eq!(applier.at(5000).put(&ephemeral(born_ms, 1), 1), expired(5000, false));
    }
    assert_eq!(applier.machine.session_count(), 0);
}

#[test]
fn library_session_lives_a_lifetime_after_its_last_write() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    applier.at(100).put(&client, 1);
    applier.at(900).put(&client, 2);
    assert_eq!(applier.machine.next_expiry(), ClusterTime(900 + LIFETIME_MS / 4), "idle comes first");
    assert_eq!(applier.at(900 + LIFETIME_MS).expire(), 0);
    assert_eq!(applier.machine.next_expiry(), ClusterTime(901 + LIFETIME_MS));
    assert_eq!(applier.put(&client, 1), cached(1), "long after the id itself has aged");
    assert_eq!(applier.at(901 + LIFETIME_MS).expire(), 1);
    assert_eq!(applier.machine.kept_bytes(), 0);
}

#[test]
fn library_session_overdue_but_not_yet_expired_still_knows_its_writes() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    applier.put(&client, 1);
    applier.at(9 * LIFETIME_MS);
    assert_eq!(applier.put(&client, 1), cached(1));
    assert_eq!(applier.put(&client, 2), done(3));
    assert_eq!(applier.expire(), 0, "it was written to just now");
}

#[test]
fn write_committed_after_the_eviction_of_its_session_is_not_applied_again() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    applier.put(&client, 1);
    applier.at(LIFETIME_MS + 1);
    assert_eq!(applier.expire(), 1);
    assert_eq!(applier.put(&client, 1), expired(LIFETIME_MS + 1, false));
    assert_eq!(applier.put(&client, 2), expired(LIFETIME_MS + 1, false));
}

#[test]
fn library_id_whose_session_expired_at_the_first_moment_is_known_as_old() {
    // Of a lifetime of a thousandth that is no whole step, as the standard one's 600 ms.
    let limits = SessionLimits { lifetime: Duration::from_secs(10), grace: Duration::from_secs(10), ..SMALL };
    for born in 0..25 {
        let mut applier = Applier { machine: StateMachine::new(limits), now_ms: born };
        let client = ephemeral(born, 1);
        applier.put(&client, 1);
        let expiry = (born..).find(|now_ms| applier.at(*now_ms).expire() == 1).expect("it expires");
        assert!(expiry > born + 10_000, "born at {born}, gone at {expiry}");
        assert_eq!(applier.put(&client, 1), expired(expiry, false), "born at {born}");
    }
}

#[test]
fn sessions_expire_at_most_a_thousand_an_entry() {
    let mut machine = StateMachine::new(SessionLimits::STANDARD);
    let count = sessions::MAX_EXPIRED_PER_ENTRY as u64 + 1;
    for nonce in 1..=count {
        machine.apply(Revision(nonce), ClusterTime::ZERO, Command::Write(put(&ephemeral(0, nonce), 1)));
    }
    let late = ClusterTime(600_001);
    for (revision, expired) in [(count + 1, sessions::MAX_EXPIRED_PER_ENTRY), (count + 2, 1)] {
        assert!(machine.next_expiry() <= late);
        let applied = machine.apply(Revision(revision), late, Command::ExpireSessions);
        assert_eq!(applied, Applied::Expired { count: expired });
    }
    assert!(machine.next_expiry() > late);
}

#[test]
fn named_session_never_expires() {
    let (mut applier, client) = (Applier::new(), named("one"));
    applier.put(&client, 1);
    assert_eq!(applier.at(u64::MAX).expire(), 0);
    assert_eq!(applier.put(&client, 1), cached(1));
}

#[test]
fn named_session_closed_is_opened_anew_by_the_next_write() {
    let (mut applier, client) = (Applier::new(), named("one"));
    applier.put(&client, 7);
    let closer = ephemeral(0, 1);
    assert_eq!(applier.close(&closer, 1, &client), done(2));
    assert_eq!(applier.close(&closer, 2, &client), not_found(3));
    assert_eq!(applier.machine.sessions(), []);
    assert_eq!(applier.put(&client, 1), done(4));
}

#[test]
fn close_sent_again_is_answered_alike_and_spares_a_session_opened_between() {
    let (mut applier, client) = (Applier::new(), named("one"));
    applier.put(&client, 1);
    for closer in [ephemeral(0, 1), named("two")] {
        let revision = applier.machine.revision().0 + 1;
        assert_eq!(applier.close(&closer, 1, &client), done(revision));
        assert_eq!(applier.close(&closer, 1, &client), cached(revision), "it did exist");
        assert_eq!(applier.put(&client, 1), done(revision + 2));
        assert_eq!(applier.close(&closer, 1, &client), cached(revision));
        assert_eq!(applier.put(&client, 1), cached(revision + 2), "the one opened between is still there");
        assert_eq!(applier.close(&closer, 1, &named("other")), REUSED);
    }
}

#[test]
fn name_cannot_close_itself() {
    let (mut applier, client) = (Applier::new(), named("one"));
    applier.put(&client, 1);
    assert!(matches!(applier.close(&client, 2, &client), Applied::Rejected(RequestError::Malformed(_))));
    assert_eq!(applier.put(&client, 1), cached(1));
}

#[test]
fn library_session_closed_does_not_apply_a_late_copy_of_its_writes() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    applier.put(&client, 1);
    assert_eq!(applier.close(&client, 2, &client), done(2));
    assert_eq!((applier.machine.kept_bytes(), applier.machine.session_count()), (0, 0));
    assert_eq!(applier.put(&client, 1), expired(0, false));
    assert_eq!(applier.put(&client, 3), expired(0, false));
    assert_eq!(applier.close(&client, 2, &client), expired(0, false));
    assert_eq!(applier.close(&ephemeral(0, 2), 1, &client), not_found(6));
    assert_eq!(applier.at(LIFETIME_MS).expire(), 0);
    assert_eq!(applier.at(LIFETIME_MS + 1).expire(), 2, "the closed one, and the other");
    assert_eq!(applier.put(&client, 1), expired(LIFETIME_MS + 1, false));
}

#[test]
fn session_closed_after_a_long_life_leaves_nothing_behind() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    for now_ms in [0, LIFETIME_MS, 2 * LIFETIME_MS] {
        applier.at(now_ms).put(&client, now_ms + 1);
    }
    applier.close(&client, 9 * LIFETIME_MS, &client);
    assert_eq!(applier.machine.resources()[0].used, 0);
    assert_eq!(applier.put(&client, 1), expired(2 * LIFETIME_MS, false));
}

#[test]
fn list_of_sessions_shows_the_named_ones_by_name() {
    let mut applier = Applier::new();
    applier.put(&ephemeral(0, 1), 1);
    applier.put(&named("two"), 9);
    applier.put(&named("one"), 1);
    applier.put(&named("two"), 8);
    let infos = applier.machine.sessions();
    let names: Vec<_> = infos.iter().map(|info| info.name.to_string()).collect();
    assert_eq!(names, ["one", "two"]);
    let (last, revision) = (infos[1].last_sequence, infos[1].last_write);
    assert_eq!((last, revision, infos[1].kept_results), (Sequence(9), Revision(4), 2));
}

// The caps.

#[test]
fn session_beyond_the_cap_is_busy_until_another_was_idle_for_the_grace() {
    let mut applier = Applier::new();
    for nonce in 1..=3 {
        applier.at(nonce).put(&ephemeral(0, nonce), 1);
    }
    let late = ephemeral(4, 4);
    assert!(is_busy(&applier.put(&late, 1)));
    assert_eq!(applier.machine.get(put(&late, 1).operation.key().unwrap()), None, "busy is definite");
    assert_eq!(applier.put(&ephemeral(0, 1), 2), done(5), "those that are open go on");
    assert_eq!(applier.put(&named("one"), 1), done(6), "the other kind has its own cap");
    assert!(is_busy(&applier.at(2 + GRACE_MS).put(&late, 1)));
    assert_eq!(applier.at(3 + GRACE_MS).put(&late, 1), done(8));
    assert_eq!(applier.put(&ephemeral(0, 2), 1), expired(3 + GRACE_MS, false), "it was idle for longest");
    assert_eq!(applier.put(&ephemeral(0, 1), 1), cached(1));
}

#[test]
fn closed_session_makes_room_before_one_that_is_idle_and_not_within_the_grace() {
    let mut applier = Applier::new();
    let [idle, closed, other] = [ephemeral(0, 1), ephemeral(1, 2), ephemeral(2, 3)];
    applier.put(&idle, 1);
    for client in [&closed, &other] {
        applier.at(2).put(client, 1);
    }
    applier.close(&closed, 2, &closed);
    let now_ms = 1 + GRACE_MS;
    assert!(applier.at(now_ms).machine.resources()[0].used == 3, "a closed one counts");
    assert_eq!(applier.put(&ephemeral(now_ms, 4), 1), done(5), "the idle one is older than the closed one");
    assert_eq!(applier.put(&idle, 1), expired(now_ms, false));
    let now_ms = 2 + GRACE_MS;
    assert_eq!(applier.at(now_ms).put(&ephemeral(now_ms, 5), 1), done(7));
    assert_eq!(applier.put(&closed, 1), expired(now_ms, false), "never applied again");
    assert_eq!(applier.put(&other, 1), cached(3));
}

#[test]
fn named_session_beyond_the_cap_is_busy_until_one_is_closed() {
    let mut applier = Applier::new();
    applier.put(&named("one"), 1);
    applier.put(&named("two"), 1);
    let Applied::Rejected(RequestError::Busy(message)) = applier.put(&named("three"), 1) else { panic!() };
    assert!(message.contains("kv_client session close"), "{message}");
    assert_eq!(applier.close(&ephemeral(0, 1), 1, &named("one")), done(4));
    assert_eq!(applier.put(&named("three"), 1), done(5));
}

#[test]
fn result_beyond_the_cap_of_kept_bytes_is_busy_until_others_are_acknowledged() {
    let mut applier = Applier::new();
    for (nonce, sequences) in [(1, 1..=4), (2, 1..=4), (3, 1..=2)] {
        sequences.for_each(|sequence| drop(applier.put(&ephemeral(0, nonce), sequence)));
    }
    assert_eq!(applier.machine.kept_bytes(), SMALL.ephemeral.kept_bytes);
    let error = put(&ephemeral(0, 3), 3);
    assert!(is_busy(&applier.write(error.clone())));
    assert_eq!(applier.machine.get(error.operation.key().unwrap()), None, "busy is definite");
    assert_eq!(applier.put(&ephemeral(0, 1), 5), done(12), "it takes the place of an older result");
    assert_eq!(applier.write(acknowledging(put(&ephemeral(0, 2), 4), 4)), cached(8), "frees three");
    assert_eq!(applier.write(error), done(14));
}

#[test]
fn result_beyond_the_cap_of_kept_bytes_ends_others_that_are_idle_and_never_the_writers_own_session() {
    let mut applier = Applier::new();
    for (nonce, sequences) in [(1, 1..=4), (2, 1..=4), (3, 1..=2)] {
        sequences.for_each(|sequence| drop(applier.at(nonce).put(&ephemeral(0, nonce), sequence)));
    }
    applier.at(3 + GRACE_MS);
    assert_eq!(applier.put(&ephemeral(0, 1), 5), done(11));
    assert_eq!(applier.put(&ephemeral(0, 1), 2), cached(2));
    assert_eq!(applier.put(&ephemeral(0, 2), 1), expired(3 + GRACE_MS, false), "the idlest but the writer");
    assert_eq!(applier.put(&ephemeral(0, 3), 1), cached(9));
}

/// A thousandth of the standard room and of 10,000 new clients a second, for an hour. Half of them close their
/// session, a quarter acknowledges nothing, and a copy of each first write comes once more, some time later.
#[test]
fn new_clients_find_room_for_ever_and_none_of_their_writes_is_applied_twice() {
    const CLIENTS_A_SECOND: u64 = 10;
    let Quota { sessions, kept_bytes } = SessionLimits::STANDARD.ephemeral;
    let ephemeral_quota = Quota { sessions: sessions / 1000, kept_bytes: kept_bytes / 1000 };
    let mut machine =
        StateMachine::new(SessionLimits { ephemeral: ephemeral_quota, ..SessionLimits::STANDARD });
    let mut apply = |now_ms, command| {
        let revision = Revision(machine.revision().0 + 1);
        let applied = machine.apply(revision, ClusterTime(now_ms), command);
        assert!(machine.resources().iter().all(|resource| resource.used <= resource.limit));
        let expiry = machine.next_expiry();
        (applied, expiry)
    };
    let client = |number: u64| ephemeral(number * 1000 / CLIENTS_A_SECOND, number);
    let first = |number| {
        let delete = Operation::Delete { key: Bytes::from_static(b"none") };
        Command::Write(write(&client(number), 1, delete))
    };
    for number in 0..3600 * CLIENTS_A_SECOND {
        let now_ms = number * 1000 / CLIENTS_A_SECOND;
        let (applied, expiry) = apply(now_ms, first(number));
        assert!(matches!(applied, Applied::Written { cached: false, .. }), "client {number}: {applied:?}");
        let next = match number % 4 {
            0 | 1 => Operation::CloseSession { client: client(number) },
            _ => Operation::Delete { key: Bytes::from_static(b"none") },
        };
        let next = write(&client(number), 2, next);
        let acknowledged = if number % 4 == 3 { 0 } else { 2 };
        apply(now_ms, Command::Write(acknowledging(next, acknowledged)));
        // Up to a minute and a half later: in time for the grace, and too late for it.
        let (late, _) = apply(now_ms, first(number.saturating_sub(number * 7 % (90 * CLIENTS_A_SECOND))));
        assert!(!matches!(late, Applied::Written { cached: false, .. }), "client {number}: {late:?}");
        if expiry <= ClusterTime(now_ms) {
            apply(now_ms, Command::ExpireSessions);
        }
    }
}

#[test]
fn acknowledgement_in_a_refused_write_counts() {
    let (mut applier, client) = (Applier::new(), ephemeral(0, 1));
    applier.put(&client, 1);
    applier.put(&client, 2);
    let reused = acknowledging(write(&client, 2, compare_and_set(None, "value")), 2);
    assert_eq!(applier.write(reused), REUSED);
    assert_eq!(applier.put(&client, 1), FORGOTTEN);
}

#[test]
fn bounds_show_use_and_cap_of_both_kinds() {
    let mut applier = Applier::new();
    applier.put(&ephemeral(0, 1), 1);
    applier.put(&ephemeral(0, 2), 1);
    applier.put(&named("one"), 1);
    let resources = applier.machine.resources();
    let shown: Vec<_> =
        resources.iter().map(|resource| (&*resource.name, resource.used, resource.limit)).collect();
    let ephemeral = [("library_sessions", 2, 3), ("library_kept_bytes", 128, 640)];
    let named = [("named_sessions", 1, 2), ("named_kept_bytes", 64, 2000)];
    assert_eq!(shown, [ephemeral, named].concat());
}

#[test]
fn list_of_as_many_sessions_as_there_can_be_fits_one_answer() {
    use crate::wire::MAX_CLIENT_FRAME_BYTES;
    use crate::wire::client::{Response, ResponseBody};
    let name = ClientName::new(&[7; ClientName::MAX_BYTES]).unwrap();
    let info = SessionInfo { name, last_sequence: Sequence(1), kept_results: 1, last_write: Revision(1) };
    let body = ResponseBody::Sessions(vec![info; SessionLimits::STANDARD.named.sessions]);
    let mut out = crate::wire::Writer::new();
    Response { id: 1, revision: Revision(1), body }.encode(&mut out);
    assert!(out.len() <= MAX_CLIENT_FRAME_BYTES as usize, "{}", out.len());
}
