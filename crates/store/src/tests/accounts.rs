//! Tests that one client identity cannot exhaust the session limits for other identities.

use super::*;

const MALLORY: Account = Account(1);
const ALICE: Account = Account(2);
const QUOTA: Quota = Quota { sessions: 64, kept_bytes: 64 * 64 };

fn applier(quota: Quota) -> Applier {
    Applier {
        machine: StateMachine::new(SessionLimits { ephemeral: quota, named: quota, ..SMALL }),
        now_ms: 0,
    }
}

fn put_as(applier: &mut Applier, account: Account, client: &ClientId, sequence: u64) -> Applied {
    applier.apply(sent_by(account, put(client, sequence)))
}

/// Opens sessions until one is rejected, and returns how many were opened.
fn flood(applier: &mut Applier, account: Account, client: impl Fn(u64) -> ClientId) -> u64 {
    (0..1000)
        .find(|number| is_at_limit(&put_as(applier, account, &client(*number), 1)))
        .expect("a limit is reached within 1000 sessions")
}

fn is_new(applied: &Applied) -> bool {
    matches!(applied, Applied::Written { cached: false, .. })
}

#[test]
fn identity_at_its_share_of_any_session_limit_leaves_capacity_for_another() {
    let kinds: [fn(u64) -> ClientId; 2] =
        [|nonce| ephemeral(0, nonce), |number| named(&number.to_string())];
    for quota in [Quota { sessions: 1000, ..QUOTA }, Quota { kept_bytes: 1 << 20, ..QUOTA }] {
        for client in kinds {
            let mut applier = applier(quota);
            assert_eq!(flood(&mut applier, MALLORY, client), 60);
            assert_eq!(flood(&mut applier, ALICE, |number| client(100 + number)), 3);
            assert_eq!(put_as(&mut applier, MALLORY, &client(0), 1), cached(1));
            let next = sent_by(MALLORY, acknowledging(put(&client(0), 2), 2));
            assert!(
                is_new(&applier.apply(next)),
                "a write that needs no extra space must be applied"
            );
        }
    }
}

#[test]
fn closed_ids_count_towards_the_share() {
    let mut applier = applier(QUOTA);
    for nonce in 0..64 {
        let client = ephemeral(0, nonce);
        let close = write(&client, 1, Operation::CloseSession { client: client.clone() });
        assert_eq!(is_at_limit(&applier.apply(sent_by(MALLORY, close))), nonce >= 60);
    }
    assert!(is_new(&put_as(&mut applier, ALICE, &ephemeral(0, 100), 1)));
}

#[test]
fn identity_above_its_share_replaces_its_idle_sessions() {
    let mut applier = applier(Quota { sessions: 640, kept_bytes: 1 << 20 });
    flood(&mut applier, MALLORY, |nonce| ephemeral(0, nonce));
    flood(applier.at(GRACE_MS), ALICE, |nonce| ephemeral(GRACE_MS, nonce));
    let before = applier.machine.session_count();
    assert!(is_new(&put_as(applier.at(GRACE_MS + 1), MALLORY, &ephemeral(GRACE_MS + 1, 0), 1)));
    assert_eq!(applier.machine.session_count(), before);
}

#[test]
fn ids_born_in_the_future_block_even_their_own_identity_only_for_the_grace_period() {
    for quota in [Quota { sessions: 1000, ..QUOTA }, Quota { kept_bytes: 1 << 20, ..QUOTA }] {
        for account in [Account::ANONYMOUS, MALLORY] {
            let mut applier = applier(quota);
            assert_eq!(flood(&mut applier, account, |nonce| ephemeral(LIFETIME_MS, nonce)), 32);
            let rest = flood(&mut applier, account, |nonce| ephemeral(0, nonce));
            assert!(rest >= 28, "{rest}");
            let now_ms = GRACE_MS + 1;
            assert_eq!(flood(applier.at(now_ms), account, |nonce| ephemeral(now_ms, nonce)), rest);
            assert_eq!(put_as(&mut applier, account, &ephemeral(LIFETIME_MS, 0), 1), cached(1));
        }
    }
}

#[test]
fn shared_name_is_charged_to_its_last_writer() {
    let mut applier = applier(QUOTA);
    let name = |number: u64| named(&number.to_string());
    (0..20).for_each(|number| drop(put_as(&mut applier, ALICE, &name(number), 1)));
    for (number, sequence) in
        (0..20).flat_map(|number| [2, 3, 4].map(|sequence| (number, sequence)))
    {
        put_as(&mut applier, MALLORY, &name(number), sequence);
    }
    assert!(is_at_limit(&put_as(&mut applier, MALLORY, &name(100), 1)));
    assert!(is_new(&put_as(&mut applier, ALICE, &name(100), 1)));
}

#[test]
fn replica_that_starts_from_a_snapshot_enforces_the_same_shares() {
    let mut original = applier(QUOTA);
    let closed = ephemeral(0, 1000);
    let close = write(&closed, 1, Operation::CloseSession { client: closed.clone() });
    original.apply(sent_by(MALLORY, close));
    flood(&mut original, MALLORY, |nonce| ephemeral(LIFETIME_MS, nonce));
    let mut reader = SnapshotReader::new(original.machine.sessions.limits);
    reader
        .feed(&SnapshotWriter::new(original.machine.clone()).next_slice(usize::MAX).unwrap())
        .unwrap();
    let mut restored = Applier { machine: reader.finish().unwrap(), now_ms: 0 };
    for applier in [&mut original, &mut restored] {
        assert_eq!(flood(applier, MALLORY, |nonce| ephemeral(LIFETIME_MS, 100 + nonce)), 0);
        assert_eq!(flood(applier, MALLORY, |nonce| ephemeral(0, nonce)), 60 - 32 - 1);
    }
    assert_eq!(original.machine.digest(), restored.machine.digest());
}
