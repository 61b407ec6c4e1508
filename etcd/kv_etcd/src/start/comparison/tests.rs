use super::*;

const DIFFERENT: &str = "no majority confirms";
const INCOMPLETE: &str = "may lack acknowledged writes";

/// Returns healthy voters, with ids from 0, that have stopped cleanly at `indexes`. Every entry is
/// a put.
fn members(indexes: &[u64]) -> Vec<Summary> {
    let member = |(id, &applied): (u64, &u64)| Summary {
        id: NodeId(id),
        address: format!("m{id}"),
        is_voter: true,
        log: LogPositions {
            applied,
            last_change: applied,
            last_committed_change: applied,
            ..LogPositions::default()
        },
        revision: Revision(applied),
        key_digests: indexes
            .iter()
            .map(|at| (Revision(*at), (*at <= applied).then_some(*at)))
            .collect(),
        digest: applied,
        needed_bytes: applied,
        quota_bytes: 100,
        ..Summary::default()
    };
    (0..).zip(indexes).map(member).collect()
}

/// Checks that the list of importers, or the error, contains `expected` after `change`.
#[track_caller]
fn check(indexes: &[u64], change: impl FnOnce(&mut [Summary]), expected: &str) {
    let mut all = members(indexes);
    change(&mut all);
    let found = match compare(&Vec::from_iter(&all)) {
        Ok(Some(choice)) => {
            format!("{:?}", Vec::from_iter(choice.importers.iter().map(|id| id.0)))
        }
        Ok(None) => "waiting".to_owned(),
        Err(error) => format!("{error:#}"),
    };
    assert!(found.contains(expected), "{found}");
}

/// Damages the value that was put at `revision`.
fn damage(member: &mut Summary, revision: u64) {
    let digests = member.key_digests.range_mut(Revision(revision)..).flat_map(|(_, digest)| digest);
    digests.chain([&mut member.digest]).for_each(|digest| *digest += 1000 << member.id.0);
}

#[test]
fn voters_with_the_latest_data_import_it() {
    check(&[5], |_| (), "[0]");
    check(&[5, 9, 9], |_| (), "[1, 2]");
    check(&[5, 7, 9], |_| (), "[2]");
    check(&[9, 9], |all| all[0].is_voter = false, "[1]");
    check(&[9, 8], |all| all[0].is_voter = false, "[0]");
    check(&[5, 9], |all| _ = all[1].key_digests.pop_first(), "waiting");
}

#[test]
fn majority_overrules_wrong_pairs_and_leases() {
    check(&[9, 9, 9], |all| damage(&mut all[0], 3), "[1, 2]");
    check(&[9, 9, 5], |all| damage(&mut all[0], 3), "[1]");
    // A damaged hash of a password shows only in the digest of the whole copy.
    check(&[9, 9, 9], |all| all[0].digest = 1, "[1, 2]");
    check(&[5, 7, 9], |all| damage(&mut all[0], 3), "[2]");
    check(&[9, 9, 9], |all| (all[0].table_digest, all[0].digest) = (1, 1), "[1, 2]");
}

#[test]
fn member_that_has_skipped_the_last_write_is_overruled() {
    check(&[8, 9, 9], |all| all[0].log = LogPositions { applied: 10, ..all[1].log }, "[1, 2]");
}

#[test]
fn dispute_without_a_majority_is_an_error() {
    check(&[9, 9], |all| damage(&mut all[0], 3), DIFFERENT);
    check(&[9, 9, 9], |all| all[..2].iter_mut().for_each(|one| damage(one, 3)), DIFFERENT);
    // The member that lags agrees with both sides.
    check(&[9, 9, 5], |all| damage(&mut all[0], 7), DIFFERENT);
    // The healthy members lack the latest writes.
    check(&[9, 5, 5], |all| damage(&mut all[0], 3), DIFFERENT);
    // The alarm may be about a write that only one member has.
    check(&[5, 7, 9], |all| all[0].has_corrupt_alarm = true, DIFFERENT);
    // A compaction has removed the only common revision.
    check(&[9, 5], |all| _ = all[0].key_digests.insert(Revision(5), None), DIFFERENT);
}

#[test]
fn leases_may_differ_only_by_an_entry_that_one_member_lacks() {
    check(&[9, 5], |all| (all[0].table_digest, all[0].log.last_table_change) = (1, 6), "[0]");
    check(&[9, 5], |all| (all[0].table_digest, all[0].log.last_table_change) = (1, 5), DIFFERENT);
}

#[test]
fn unapplied_entry_matters_only_if_it_may_be_committed() {
    // The first `holders` members have the entry in their logs.
    for (size, holders, killed, expected) in [
        (1, 0, 0..1, "[0]"),
        (1, 1, 0..1, INCOMPLETE),
        (2, 1, 0..2, INCOMPLETE),
        (3, 1, 0..3, "[0, 1, 2]"),
        (3, 3, 0..0, "[0, 1, 2]"),
        (3, 2, 2..3, "[0, 1, 2]"),
        (3, 2, 1..2, INCOMPLETE),
    ] {
        let change = |all: &mut [Summary]| {
            all[..holders].iter_mut().for_each(|one| one.log.last_change = 10);
            all[killed].iter_mut().for_each(|one| one.log.was_killed = true);
        };
        check(&vec![9; size], change, expected);
    }
    check(&[9, 9, 9], |all| all[2].log.last_committed_change = 10, INCOMPLETE);
    check(&[10, 9, 9], |all| all[2].log.last_committed_change = 10, "[0]");
}

#[test]
fn member_that_lags_must_have_the_memory_for_the_chosen_data() {
    check(&[9, 9, 5], |all| all[2].quota_bytes = 8, "on the member at m2: the data needs");
}
