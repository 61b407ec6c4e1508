//! Tests of session expiry, closing and eviction.

use std::assert_matches;

use super::*;

#[test]
fn ephemeral_id_opens_a_session_only_within_the_grace_period() {
    let mut applier = Applier::new();
    applier.at(5000);
    assert_eq!(applier.put(&ephemeral(5000 - GRACE_MS, 1), 1), done(1));
    assert_eq!(applier.put(&ephemeral(5000 - GRACE_MS - 1, 1), 1), expired(5000, true));
    assert_eq!(applier.machine.session_count(), 1);
}

#[test]
fn old_id_is_reported_as_unused_unless_a_newer_id_was_forgotten() {
    let mut applier = Applier::new();
    let used = ephemeral(100, 1);
    applier.at(100).put(&used, 1);
    applier.at(101 + LIFETIME_MS);
    assert_eq!(applier.put(&ephemeral(99, 1), 1), expired(applier.now_ms, true));
    assert_eq!(applier.expire(), 1);
    for (born, unused) in [(99, false), (100, false), (101, true)] {
        assert_eq!(
            applier.put(&ephemeral(born, 2), 1),
            expired(applier.now_ms, unused),
            "born at {born}"
        );
    }
    assert_eq!(
        applier.put(&used, 1),
        expired(applier.now_ms, false),
        "this id had a write applied"
    );
}

#[test]
fn lifetime_of_a_future_id_counts_from_its_creation_time() {
    let mut applier = Applier::new();
    let client = ephemeral(5000 + LIFETIME_MS, 1);
    assert_eq!(applier.at(5000).put(&client, 1), done(1));
    assert_eq!(applier.at(5000 + 2 * LIFETIME_MS).expire(), 0);
    assert_eq!(applier.put(&client, 1), cached(1));
    assert_eq!(applier.at(5001 + 2 * LIFETIME_MS).expire(), 1);
    assert_eq!(
        applier.put(&client, 1),
        expired(5001 + 2 * LIFETIME_MS, false),
        "the write must not be applied again"
    );
}

#[test]
fn id_too_far_in_the_future_is_rejected_with_the_cluster_time() {
    let mut applier = Applier::new();
    for born_ms in [5001 + LIFETIME_MS, u64::MAX] {
        // The id is not reported as unused: cluster time may catch up with it, and a delayed
        // attempt could then still be applied.
        assert_eq!(applier.at(5000).put(&ephemeral(born_ms, 1), 1), expired(5000, false));
    }
    assert_eq!(applier.machine.session_count(), 0);
}

#[test]
fn ephemeral_session_expires_one_lifetime_after_its_last_write() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.at(100).put(&client, 1);
    applier.at(900).put(&client, 2);
    assert_eq!(
        applier.machine.next_expiry(),
        ClusterTime(900 + LIFETIME_MS / 4),
        "the idle proposal is due first"
    );
    assert_eq!(applier.at(900 + LIFETIME_MS).expire(), 0);
    assert_eq!(applier.machine.next_expiry(), ClusterTime(901 + LIFETIME_MS));
    assert_eq!(applier.put(&client, 1), cached(1), "the session outlives its id's grace period");
    assert_eq!(applier.at(901 + LIFETIME_MS).expire(), 1);
    assert_eq!(applier.machine.sessions.kept_bytes(), 0);
}

#[test]
fn overdue_session_keeps_its_results_until_it_is_expired() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    applier.at(9 * LIFETIME_MS);
    assert_eq!(applier.put(&client, 1), cached(1));
    assert_eq!(applier.put(&client, 2), done(2));
    assert_eq!(applier.expire(), 0, "the session was just written to");
}

#[test]
fn write_committed_after_the_eviction_of_its_session_is_not_applied_again() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    applier.at(LIFETIME_MS + 1);
    assert_eq!(applier.expire(), 1);
    assert_eq!(applier.put(&client, 1), expired(LIFETIME_MS + 1, false));
    assert_eq!(applier.put(&client, 2), expired(LIFETIME_MS + 1, false));
}

#[test]
fn id_cannot_reopen_its_session_right_after_expiry() {
    // With a 10 s lifetime, expiry deadlines are rounded up to 10 ms. This exercises the rounding
    // that the standard lifetime has (600 ms).
    let limits = SessionLimits {
        lifetime: Duration::from_secs(10),
        grace: Duration::from_secs(10),
        ..SMALL
    };
    for born in 0..25 {
        let mut applier = Applier { machine: StateMachine::new(limits), now_ms: born };
        let client = ephemeral(born, 1);
        applier.put(&client, 1);
        let expiry =
            (born..).find(|now_ms| applier.at(*now_ms).expire() == 1).expect("the session expires");
        assert!(expiry > born + 10_000, "created at {born}, expired at {expiry}");
        assert_eq!(applier.put(&client, 1), expired(expiry, false), "born at {born}");
    }
}

#[test]
fn one_entry_expires_at_most_a_thousand_sessions() {
    let mut machine = StateMachine::new(SessionLimits::STANDARD);
    let count = sessions::MAX_EXPIRED_PER_ENTRY as u64 + 1;
    for nonce in 1..=count {
        machine.apply(
            LogIndex(nonce),
            ClusterTime::ZERO,
            Command::anonymous(put(&ephemeral(0, nonce), 1)),
        );
    }
    let late = ClusterTime(600_001);
    for (index, expired) in [(count + 1, sessions::MAX_EXPIRED_PER_ENTRY), (count + 2, 1)] {
        assert!(machine.next_expiry() <= late);
        let applied = machine.apply(LogIndex(index), late, Command::ExpireSessions);
        assert_eq!(applied, Applied::Expired { count: expired });
    }
    assert!(machine.next_expiry() > late);
}

#[test]
fn named_session_never_expires() {
    let mut applier = Applier::new();
    let client = named("one");
    applier.put(&client, 1);
    assert_eq!(applier.at(u64::MAX).expire(), 0);
    assert_eq!(applier.put(&client, 1), cached(1));
}

#[test]
fn closed_named_session_is_reopened_by_the_next_write() {
    let mut applier = Applier::new();
    let client = named("one");
    applier.put(&client, 7);
    let closer = ephemeral(0, 1);
    assert_eq!(applier.close(&closer, 1, &client), done(1));
    assert_eq!(applier.close(&closer, 2, &client), not_found(1));
    assert_eq!(applier.machine.sessions(), []);
    assert_eq!(applier.put(&client, 1), done(2));
}

#[test]
fn retried_close_is_cached_and_does_not_close_a_reopened_session() {
    let mut applier = Applier::new();
    let client = named("one");
    applier.put(&client, 1);
    for closer in [ephemeral(0, 1), named("two")] {
        let changes = applier.machine.revision().0 - 1;
        assert_eq!(applier.close(&closer, 1, &client), done(changes));
        assert_eq!(
            applier.close(&closer, 1, &client),
            cached(changes),
            "the retry reports that the session existed"
        );
        assert_eq!(applier.put(&client, 1), done(changes + 1));
        assert_eq!(applier.close(&closer, 1, &client), cached(changes));
        assert_eq!(
            applier.put(&client, 1),
            cached(changes + 1),
            "the reopened session must survive the retry"
        );
        assert_eq!(applier.close(&closer, 1, &named("other")), REUSED);
    }
}

#[test]
fn named_session_cannot_close_itself() {
    let mut applier = Applier::new();
    let client = named("one");
    applier.put(&client, 1);
    assert_matches!(
        applier.close(&client, 2, &client),
        Applied::Rejected(RequestError::Malformed(_))
    );
    assert_eq!(applier.put(&client, 1), cached(1));
}

#[test]
fn closed_ephemeral_session_rejects_late_retries() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    assert_eq!(applier.close(&client, 2, &client), done(1));
    assert_eq!((applier.machine.sessions.kept_bytes(), applier.machine.session_count()), (0, 0));
    assert_eq!(applier.put(&client, 1), expired(0, false));
    assert_eq!(applier.put(&client, 3), expired(0, false));
    assert_eq!(applier.close(&client, 2, &client), expired(0, false));
    assert_eq!(applier.close(&ephemeral(0, 2), 1, &client), not_found(1));
    assert_eq!(applier.at(LIFETIME_MS).expire(), 0);
    assert_eq!(
        applier.at(LIFETIME_MS + 1).expire(),
        2,
        "the closed id and the other session expire"
    );
    assert_eq!(applier.put(&client, 1), expired(LIFETIME_MS + 1, false));
}

#[test]
fn closing_a_session_older_than_the_lifetime_forgets_its_id() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    for now_ms in [0, LIFETIME_MS, 2 * LIFETIME_MS] {
        applier.at(now_ms).put(&client, now_ms + 1);
    }
    applier.close(&client, 9 * LIFETIME_MS, &client);
    assert_eq!(applier.machine.resources()[0].used, 0);
    assert_eq!(applier.put(&client, 1), expired(2 * LIFETIME_MS, false));
}

#[test]
fn session_list_shows_named_sessions_sorted_by_name() {
    let mut applier = Applier::new();
    applier.put(&ephemeral(0, 1), 1);
    applier.put(&named("two"), 9);
    applier.put(&named("one"), 1);
    applier.put(&named("two"), 8);
    let infos = applier.machine.sessions();
    let names: Vec<_> = infos.iter().map(|info| info.name.to_string()).collect();
    assert_eq!(names, ["one", "two"]);
    let last = infos[1].last_sequence;
    let revision = infos[1].last_write;
    assert_eq!((last, revision, infos[1].kept_results), (Sequence(9), Revision(5), 2));
}

// Tests of the session quotas.

#[test]
fn new_session_at_the_limit_is_busy_until_another_can_be_evicted() {
    let mut applier = Applier::new();
    for nonce in 1..=3 {
        applier.at(nonce).put(&ephemeral(0, nonce), 1);
    }
    let late = ephemeral(4, 4);
    assert!(is_at_limit(&applier.put(&late, 1)));
    assert_eq!(
        applier.machine.get(put(&late, 1).operation.key().unwrap()),
        None,
        "a Busy write must not be applied"
    );
    assert_eq!(applier.put(&ephemeral(0, 1), 2), done(4), "open sessions can still write");
    assert_eq!(applier.put(&named("one"), 1), done(5), "named sessions have a separate quota");
    assert!(is_at_limit(&applier.at(2 + GRACE_MS).put(&late, 1)));
    assert_eq!(applier.at(3 + GRACE_MS).put(&late, 1), done(6));
    assert_eq!(
        applier.put(&ephemeral(0, 2), 1),
        expired(3 + GRACE_MS, false),
        "the longest-idle session is evicted"
    );
    assert_eq!(applier.put(&ephemeral(0, 1), 1), cached(1));
}

#[test]
fn closed_id_is_evicted_first_but_only_after_its_grace_period() {
    let mut applier = Applier::new();
    let [idle, closed, other] = [ephemeral(0, 1), ephemeral(1, 2), ephemeral(2, 3)];
    applier.put(&idle, 1);
    for client in [&closed, &other] {
        applier.at(2).put(client, 1);
    }
    applier.close(&closed, 2, &closed);
    let now_ms = 1 + GRACE_MS;
    assert!(
        applier.at(now_ms).machine.resources()[0].used == 3,
        "a closed id counts towards the quota"
    );
    assert_eq!(
        applier.put(&ephemeral(now_ms, 4), 1),
        done(4),
        "only the idle session is past its grace period"
    );
    assert_eq!(applier.put(&idle, 1), expired(now_ms, false));
    let now_ms = 2 + GRACE_MS;
    assert_eq!(applier.at(now_ms).put(&ephemeral(now_ms, 5), 1), done(5));
    assert_eq!(
        applier.put(&closed, 1),
        expired(now_ms, false),
        "the write must not be applied again"
    );
    assert_eq!(applier.put(&other, 1), cached(3));
}

#[test]
fn new_named_session_at_the_limit_fails_without_a_retry_until_one_is_closed() {
    let mut applier = Applier::new();
    applier.put(&named("one"), 1);
    applier.put(&named("two"), 1);
    let Applied::Rejected(RequestError::NoSpace(message)) = applier.put(&named("three"), 1) else {
        panic!()
    };
    assert!(message.contains("close those"), "{message}");
    assert_eq!(applier.close(&ephemeral(0, 1), 1, &named("one")), done(2));
    assert_eq!(applier.put(&named("three"), 1), done(3));
}

#[test]
fn write_at_the_result_limit_is_busy_until_results_are_acknowledged() {
    let mut applier = Applier::new();
    for (nonce, sequences) in [(1, 1..=4), (2, 1..=4), (3, 1..=2)] {
        sequences.for_each(|sequence| drop(applier.put(&ephemeral(0, nonce), sequence)));
    }
    assert_eq!(applier.machine.sessions.kept_bytes(), SMALL.ephemeral.kept_bytes);
    let error = put(&ephemeral(0, 3), 3);
    assert!(is_at_limit(&applier.write(error.clone())));
    assert_eq!(
        applier.machine.get(error.operation.key().unwrap()),
        None,
        "a Busy write must not be applied"
    );
    assert_eq!(
        applier.put(&ephemeral(0, 1), 5),
        done(11),
        "the result replaces an older one in a full window"
    );
    assert_eq!(
        applier.write(acknowledging(put(&ephemeral(0, 2), 4), 4)),
        cached(8),
        "the acknowledgement frees three results"
    );
    assert_eq!(applier.write(error), done(12));
}

#[test]
fn write_at_the_result_limit_evicts_only_other_idle_sessions() {
    let mut applier = Applier::new();
    for (nonce, sequences) in [(1, 1..=4), (2, 1..=4), (3, 1..=2)] {
        sequences.for_each(|sequence| drop(applier.at(nonce).put(&ephemeral(0, nonce), sequence)));
    }
    applier.at(3 + GRACE_MS);
    assert_eq!(applier.put(&ephemeral(0, 1), 5), done(11));
    assert_eq!(applier.put(&ephemeral(0, 1), 2), cached(2));
    assert_eq!(
        applier.put(&ephemeral(0, 2), 1),
        expired(3 + GRACE_MS, false),
        "the longest-idle session other than the writer's is evicted"
    );
    assert_eq!(applier.put(&ephemeral(0, 3), 1), cached(9));
}

/// Simulates an hour of 10,000 new clients per second, with the rate and the quota scaled down
/// by 1000. Half of the clients close their session, a quarter never acknowledge, and first writes
/// are retried after a delay.
#[test]
fn steady_stream_of_new_clients_is_accepted_without_duplicate_writes() {
    const CLIENTS_A_SECOND: u64 = 10;
    let Quota { sessions, kept_bytes } = SessionLimits::STANDARD.ephemeral;
    let ephemeral_quota = Quota { sessions: sessions / 1000, kept_bytes: kept_bytes / 1000 };
    let mut machine =
        StateMachine::new(SessionLimits { ephemeral: ephemeral_quota, ..SessionLimits::STANDARD });
    let mut apply = |now_ms, command| {
        let index = machine.index().next();
        let applied = machine.apply(index, ClusterTime(now_ms), command);
        assert!(machine.resources().iter().all(|resource| resource.used <= resource.limit));
        let expiry = machine.next_expiry();
        (applied, expiry)
    };
    let client = |number: u64| ephemeral(number * 1000 / CLIENTS_A_SECOND, number);
    let first = |number| {
        let delete = Operation::Delete { key: Bytes::from_static(b"none") };
        Command::anonymous(write(&client(number), 1, delete))
    };
    for number in 0..3600 * CLIENTS_A_SECOND {
        let now_ms = number * 1000 / CLIENTS_A_SECOND;
        let (applied, expiry) = apply(now_ms, first(number));
        assert_matches!(
            applied,
            Applied::Written { cached: false, .. },
            "client {number}: {applied:?}"
        );
        let next = match number % 4 {
            0 | 1 => Operation::CloseSession { client: client(number) },
            _ => Operation::Delete { key: Bytes::from_static(b"none") },
        };
        let next = write(&client(number), 2, next);
        let acknowledged = if number % 4 == 3 { 0 } else { 2 };
        apply(now_ms, Command::anonymous(acknowledging(next, acknowledged)));
        // Retry a write from up to 90 s ago, so that some retries are within the grace period and
        // some are not.
        let (late, _) =
            apply(now_ms, first(number.saturating_sub(number * 7 % (90 * CLIENTS_A_SECOND))));
        assert!(
            !matches!(late, Applied::Written { cached: false, .. }),
            "client {number}: {late:?}"
        );
        if expiry <= ClusterTime(now_ms) {
            apply(now_ms, Command::ExpireSessions);
        }
    }
}

#[test]
fn acknowledgement_in_a_rejected_write_takes_effect() {
    let mut applier = Applier::new();
    let client = ephemeral(0, 1);
    applier.put(&client, 1);
    applier.put(&client, 2);
    let reused = acknowledging(write(&client, 2, compare_and_set(None, "value")), 2);
    assert_eq!(applier.write(reused), REUSED);
    assert_eq!(applier.put(&client, 1), FORGOTTEN);
}

#[test]
fn resources_show_usage_and_limit_of_both_session_kinds() {
    let mut applier = Applier::new();
    applier.put(&ephemeral(0, 1), 1);
    applier.put(&ephemeral(0, 2), 1);
    applier.put(&named("one"), 1);
    let resources = applier.machine.resources();
    let shown: Vec<_> =
        resources.iter().map(|resource| (&*resource.name, resource.used, resource.limit)).collect();
    let ephemeral = [("library_sessions", 2, 3), ("library_kept_bytes", 128, 640)];
    let named = [("named_sessions", 1, 2), ("named_kept_bytes", 64, 2000), ("leases", 0, 1 << 18)];
    assert_eq!(shown, [&ephemeral[..], &named].concat());
}

#[test]
fn largest_session_list_fits_in_one_response() {
    use kvstore_protocol::client::{Response, ResponseBody};
    use kvstore_wire::MAX_CLIENT_FRAME_BYTES;
    let name = ClientName::new(&[7; ClientName::MAX_BYTES]).unwrap();
    let info =
        SessionInfo { name, last_sequence: Sequence(1), kept_results: 1, last_write: Revision(1) };
    let body = ResponseBody::Sessions(vec![info; SessionLimits::STANDARD.named.sessions]);
    let mut out = kvstore_wire::Writer::new();
    Response {
        id: 1,
        revision: Revision(1),
        index: LogIndex(50),
        term: kvstore_core::types::Term(3),
        body,
    }
    .encode(&mut out);
    assert!(out.len() <= MAX_CLIENT_FRAME_BYTES as usize, "{}", out.len());
}
