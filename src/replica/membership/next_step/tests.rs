use std::sync::Arc;

use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterId, Incarnation};
use kvstore_protocol::client::MemberChange;
use kvstore_wire::cluster_version::VersionRange;
use litemap::LiteMap;

use super::*;
use crate::replica::membership::facts::{MemberFacts, Program, Upgrade};
use crate::replica::membership::goals::{ChangePlan, plan};

mod addresses;
mod advice;
mod invitations;

fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id) }
}

fn cluster(voters: &[u64]) -> Configuration {
    let voters = voters.iter().map(|id| (member(*id), format!("db{id}:9001")));
    Configuration::bootstrap(ClusterId(1), 1, voters).unwrap()
}

/// Returns the view of leader 1, in which the given nodes are responsive, up to date and fully
/// connected.
fn facts(now: &Configuration, answering: &[u64]) -> ClusterFacts {
    let links: Vec<Member> = now.members().collect();
    let fact = |id: &u64| {
        let fact = MemberFacts {
            is_responsive: true,
            is_current: true,
            is_ready: true,
            links: links.clone(),
            ..MemberFacts::default()
        };
        (member(*id), fact)
    };
    let members = answering.iter().map(fact).collect();
    let program =
        Program { versions: VersionRange { lowest: 1, highest: 1 }, runs_for: Duration::ZERO };
    let upgrade = Upgrade { local: program, next: None, after: Duration::ZERO };
    ClusterFacts {
        local: member(1),
        local_address: None,
        members,
        too_small: LiteMap::new(),
        join_requests: LiteMap::new(),
        needs_addresses: false,
        join_advice: None,
        upgrade,
        names: Arc::default(),
    }
}

fn wish(
    now: &Configuration,
    answering: &[u64],
    change: &MemberChange,
) -> Result<Configuration, String> {
    match plan(now, &facts(now, answering), change)? {
        ChangePlan::Change(next) => Ok(next),
        ChangePlan::Nothing => Ok(now.clone()),
    }
}

fn remove(ids: &[u64], force: bool) -> MemberChange {
    MemberChange::Remove { ids: ids.iter().copied().map(NodeId).collect(), force }
}

fn replace(old: u64, new: Option<u64>) -> MemberChange {
    MemberChange::replace(NodeId(old), new.map(NodeId))
}

/// Returns the leader's view when the given nodes are responsive, and every invited node asks to
/// join and then keeps up.
fn come(now: &Configuration, answering: &[u64]) -> ClusterFacts {
    let mut known = facts(now, answering);
    let awaited = now.records().iter().filter(|record| record.is_awaited());
    known.join_requests = awaited
        .map(|record| {
            let member = Member { id: record.id, incarnation: Incarnation(record.id.0 + 100) };
            // A new directory under an old id runs on the old machine.
            let host = if record.directory.is_some() { "db" } else { "new" };
            (record.id, JoinRequest { member, address: format!("{host}{}:9001", record.id) })
        })
        .collect();
    // Nodes that joined during the test are responsive and up to date.
    let links: Vec<Member> = now.members().collect();
    for member in now.members().filter(|member| member.incarnation.0 > 100) {
        let fact = MemberFacts {
            is_responsive: true,
            is_current: true,
            is_ready: true,
            links: links.clone(),
            ..MemberFacts::default()
        };
        known.members.insert(member, fact);
    }
    known
}

/// Takes steps until none is left, with invited nodes joining as early as possible. Returns each
/// successive set of voters, and whether the leader finally transfers leadership.
fn run(mut now: Configuration, answering: &[u64]) -> (Vec<Vec<u64>>, bool) {
    let voters = |all: &Configuration| all.voters().map(|voter| voter.id.0).collect::<Vec<_>>();
    let mut seen = vec![voters(&now)];
    for _ in 0..100 {
        let known = come(&now, answering);
        match next_step(&now, &known) {
            Some(MembershipStep::Change(next)) => now = next,
            Some(MembershipStep::LeadershipTransfer) => return (seen, true),
            None => return (seen, false),
        }
        if seen.last() != Some(&voters(&now)) {
            seen.push(voters(&now));
        }
    }
    panic!("the steps did not converge: {now:?}");
}

#[test]
fn cluster_grows_and_shrinks_by_one_voter_at_a_time() {
    let one = cluster(&[1]);
    let two = wish(&one, &[], &MemberChange::add(NodeId(2), false)).unwrap();
    let three = wish(&two, &[], &MemberChange::add(NodeId(3), false)).unwrap();
    assert_eq!(run(three, &[]).0, [vec![1], vec![1, 2], vec![1, 2, 3]]);
    let five = cluster(&[1, 2, 3, 4, 5]);
    let shrinking = wish(&five, &[2, 3, 4, 5], &remove(&[4, 5], true)).unwrap();
    let steps = [vec![1, 2, 3, 4, 5], vec![1, 2, 3, 5], vec![1, 2, 3]];
    assert_eq!(run(shrinking, &[2, 3, 4, 5]), (steps.to_vec(), false));
}

#[test]
fn leaving_leader_removes_the_others_first_and_then_transfers_leadership() {
    let five = cluster(&[1, 2, 3, 4, 5]);
    let shrinking = wish(&five, &[2, 3, 4, 5], &remove(&[1, 5], true)).unwrap();
    assert_eq!(run(shrinking, &[2, 3, 4, 5]), (vec![vec![1, 2, 3, 4, 5], vec![1, 2, 3, 4]], true));
}

#[test]
fn leaving_leader_completes_a_pending_replacement_first() {
    let two = wish(&cluster(&[1, 2]), &[2], &remove(&[1], true)).unwrap();
    let goal = wish(&two, &[2], &replace(2, Some(3))).unwrap();
    assert_eq!(run(goal, &[2]), (vec![vec![1, 2], vec![1, 2, 3], vec![1, 3]], true));
}

#[test]
fn removal_of_the_last_voter_is_cancelled() {
    let leaving =
        with_record(&cluster(&[1]), NodeId(1), |record| record.goal = Some(Goal::Leave)).unwrap();
    assert_eq!(next_step(&leaving, &facts(&leaving, &[])), None);
    assert_eq!(cancel_removals(&leaving), Some(MembershipStep::Change(cluster(&[1]))));
}

#[test]
fn successor_whose_directory_is_lost_is_replaced_under_its_id() {
    let goal = wish(&cluster(&[1, 2]), &[2], &replace(2, Some(3))).unwrap();
    let come =
        with_record(&goal, NodeId(3), |record| record.directory = Some(Incarnation(3))).unwrap();
    let again = wish(&come, &[2], &replace(3, None)).unwrap();
    assert_eq!(run(again, &[2]).0, [vec![1, 2], vec![1, 2, 3], vec![1, 3]]);
}

#[test]
fn replaced_reader_is_not_promoted_and_leaves_once_its_successor_is_ready() {
    let with_reader = wish(&cluster(&[1]), &[], &MemberChange::add(NodeId(2), true)).unwrap();
    let goal = wish(&with_reader, &[], &replace(2, Some(3))).unwrap();
    let promoted = wish(&goal, &[], &MemberChange::Promote { id: NodeId(2) });
    assert_eq!(
        promoted,
        Err("node 3 is replacing node 2. Promote the new node instead: member promote 3".to_owned())
    );
    // `member promote` is rejected for a node that is being replaced, but an existing log could
    // still contain such a promotion, so test both roles.
    for role in [MemberRole::Reader, MemberRole::Joining] {
        let mut now = with_record(&goal, NodeId(2), |record| record.role = role).unwrap();
        while let Some(MembershipStep::Change(next)) = next_step(&now, &come(&now, &[])) {
            now = next;
        }
        assert_eq!(now.records().iter().map(|record| record.id.0).collect::<Vec<_>>(), [1, 3]);
    }
}

#[test]
fn lost_directory_is_replaced_under_its_id_and_votes_again() {
    let three = cluster(&[1, 2, 3]);
    let goal = wish(&three, &[2], &replace(3, None)).unwrap();
    assert_eq!(run(goal.clone(), &[2]).0, [vec![1, 2, 3], vec![1, 2], vec![1, 2, 3]]);
    // If node 3 responds again with its old data directory, the replacement is cancelled.
    assert_eq!(run(goal, &[2, 3]).0, [vec![1, 2, 3]]);
}

#[test]
fn replaced_voter_leaves_before_the_promotion_only_if_unresponsive() {
    let three = cluster(&[1, 2, 3]);
    let goal = wish(&three, &[2, 3], &replace(3, Some(4))).unwrap();
    assert_eq!(run(goal.clone(), &[2, 3]).0, [vec![1, 2, 3], vec![1, 2, 3, 4], vec![1, 2, 4]]);
    assert_eq!(run(goal, &[2]).0, [vec![1, 2, 3], vec![1, 2], vec![1, 2, 4]]);
}

#[test]
fn replacements_can_be_chained_but_cannot_form_a_cycle() {
    let third = wish(&cluster(&[1, 2]), &[2], &replace(2, Some(3))).unwrap();
    let circle = wish(&third, &[2], &replace(3, Some(2)));
    assert_eq!(
        circle,
        Err("node 2 is already a voter. To remove node 3, run: member remove 3".to_owned())
    );
    let fourth = wish(&third, &[2], &replace(3, Some(4))).unwrap();
    assert_eq!(run(fourth, &[2]), (vec![vec![1, 2], vec![1, 2, 4], vec![1, 4]], false));
    // A cycle between two nodes that are not voters yet is rejected too.
    let two = wish(&cluster(&[1]), &[], &MemberChange::add(NodeId(2), false)).unwrap();
    let third = wish(&two, &[], &replace(2, Some(3))).unwrap();
    let circle = wish(&third, &[], &replace(3, Some(2)));
    assert_eq!(
        circle,
        Err("node 2 is itself being replaced by node 3. Use a free id: member replace 3 4"
            .to_owned())
    );
}

#[test]
fn successor_inherits_the_role_of_the_replaced_member() {
    let add = MemberChange::add(NodeId(4), true);
    let with_reader = |directory: bool| {
        let invited = wish(&cluster(&[1, 2, 3]), &[2, 3], &add).unwrap();
        let come = with_record(&invited, NodeId(4), |record| {
            record.directory = directory.then_some(Incarnation(4))
        });
        come.unwrap()
    };
    for replaced in [replace(4, None), replace(4, Some(5))] {
        let next = wish(&with_reader(true), &[2, 3], &replaced).unwrap();
        assert_eq!(run(next, &[2, 3]), (vec![vec![1, 2, 3]], false), "{replaced:?}");
    }
    let next = wish(&with_reader(true), &[2, 3, 4], &replace(3, Some(4))).unwrap();
    assert_eq!(run(next, &[2, 3, 4]).0, [vec![1, 2, 3], vec![1, 2, 3, 4], vec![1, 2, 4]]);
    assert!(
        wish(&cluster(&[1, 2, 3]), &[2, 3], &replace(3, Some(2)))
            .unwrap_err()
            .contains("is already a voter")
    );
}

#[test]
fn verified_addresses_are_recorded_and_duplicates_are_cleared() {
    let now = cluster(&[1, 2, 3]);
    let noted = |local: Option<&str>, others: &[(u64, &str)]| {
        let mut known = facts(&now, &[2, 3]);
        known.local_address = local.map(str::to_owned);
        for (id, address) in others {
            known.members.get_mut(&member(*id)).unwrap().address = Some((*address).to_owned());
        }
        let next = match next_step(&now, &known) {
            Some(MembershipStep::Change(next)) => next,
            None => now.clone(),
            other => panic!("{other:?}"),
        };
        next.records().iter().map(|record| record.address.clone()).collect::<Vec<_>>()
    };
    assert_eq!(noted(Some("db9:9001"), &[(2, "db2:9001")]), ["db9:9001", "db2:9001", "db3:9001"]);
    let rotated = noted(Some("db2:9001"), &[(2, "db3:9001"), (3, "db1:9001")]);
    assert_eq!(rotated, ["db2:9001", "db3:9001", "db1:9001"], "all addresses change in one step");
    assert_eq!(
        noted(None, &[(2, "db3:9001")]),
        ["db1:9001", "db3:9001", ""],
        "node 3 has moved or is dead"
    );
}

#[test]
fn new_node_takes_the_address_of_a_member_only_once_it_is_verified() {
    let goal = wish(&cluster(&[1, 2, 3]), &[2], &replace(3, Some(4))).unwrap();
    let mut known = come(&goal, &[2]);
    known.join_requests.get_mut(&NodeId(4)).unwrap().address = "db3:9001".to_owned();
    let Some(MembershipStep::Change(filled)) = next_step(&goal, &known) else {
        panic!("the new node was not accepted")
    };
    let addresses =
        |all: &Configuration| [3, 4].map(|id| all.record(NodeId(id)).unwrap().address.clone());
    assert_eq!(addresses(&filled), ["db3:9001", "db3:9001"], "without a key, it needs an address");
    let mut known = facts(&filled, &[2]);
    let found = MemberFacts {
        is_responsive: true,
        address: Some("db3:9001".to_owned()),
        ..MemberFacts::default()
    };
    known.members.insert(filled.member(NodeId(4)).unwrap(), found);
    let Some(MembershipStep::Change(noted)) = next_step(&filled, &known) else {
        panic!("the address was not recorded")
    };
    assert_eq!(addresses(&noted), ["", "db3:9001"]);
}

#[test]
fn leaving_members_do_not_count_as_remaining_voters() {
    let leaving = wish(&cluster(&[1, 2, 3]), &[2, 3], &remove(&[2, 3], true)).unwrap();
    let rejected = wish(&leaving, &[2, 3], &remove(&[1], true)).unwrap_err();
    assert!(rejected.contains("the last voter cannot be removed"), "{rejected}");
}

#[test]
fn lost_directory_can_be_replaced_or_removed_while_the_others_leave_and_one_joins() {
    let four = wish(&cluster(&[1, 2, 3]), &[2, 3], &MemberChange::add(NodeId(4), false));
    let four =
        with_record(&four.unwrap(), NodeId(4), |record| record.directory = Some(Incarnation(4)))
            .unwrap();
    let leaving = wish(&four, &[2, 3, 4], &remove(&[1, 3], true)).unwrap();
    for (change, last) in
        [(replace(2, None), vec![1, 2, 4]), (remove(&[2, 1, 3], true), vec![1, 4])]
    {
        let (voters, gives_way) = run(wish(&leaving, &[3, 4], &change).unwrap(), &[3, 4]);
        assert_eq!((voters.last().unwrap(), gives_way), (&last, true), "{change:?}: {voters:?}");
    }
}

#[test]
fn removal_check_ignores_joining_and_leaving_members() {
    let three = cluster(&[1, 2, 3]);
    let come = |now: &Configuration, role| {
        with_record(now, NodeId(4), |record| {
            (record.directory, record.role) = (Some(Incarnation(4)), role)
        })
        .unwrap()
    };
    let added = wish(&three, &[2, 3], &MemberChange::add(NodeId(4), false)).unwrap();
    let replaced = wish(&three, &[2, 3], &replace(3, Some(4))).unwrap();
    let rejected = |now: &Configuration| {
        wish(now, &[2, 3, 4], &remove(&[2], false)).expect_err("the change is rejected")
    };
    for catching_up in [&added, &replaced] {
        let reported = rejected(&come(catching_up, MemberRole::Joining));
        assert_eq!(
            reported,
            "one of 3 voters may fail now, but none could with 2 voters: force the removal to proceed"
        );
    }
    // Node 4 is a voter now, but node 3 has not been removed yet.
    let reported = rejected(&come(&replaced, MemberRole::Voter));
    assert_eq!(
        reported,
        "one of 4 voters may fail now, but none could with 2 voters: force the removal to proceed"
    );
    let voting = come(&added, MemberRole::Voter);
    let shrinking = wish(&voting, &[2, 3, 4], &remove(&[2], false)).unwrap();
    assert_eq!(run(shrinking, &[2, 3, 4]).0, [vec![1, 2, 3, 4], vec![1, 3, 4]]);
}

#[test]
fn forced_removal_names_all_voters_that_leave() {
    let reader = MemberChange::add(NodeId(4), true);
    let four = wish(&cluster(&[1, 2, 3]), &[2, 3], &reader).unwrap();
    let leaving = wish(&four, &[2, 3], &remove(&[1], true)).unwrap();
    let reported = wish(&leaving, &[2, 3], &remove(&[3], true))
        .expect_err("the earlier --force only agreed to two voters");
    assert_eq!(
        reported,
        "other voters are already being removed. To keep node 1, add it again first. To remove \
         them all, force the removal of 3 1"
    );
    assert!(wish(&leaving, &[2, 3], &remove(&[1, 3], true)).is_ok());
    assert!(
        wish(&leaving, &[2, 3], &remove(&[4], false)).is_ok(),
        "removing a read-only member needs no --force"
    );
}

#[test]
fn promotion_waits_until_every_voter_reaches_the_new_node() {
    let now = wish(&cluster(&[1, 2]), &[2], &MemberChange::add(NodeId(3), false)).unwrap();
    let now =
        with_record(&now, NodeId(3), |record| record.directory = Some(Incarnation(3))).unwrap();
    let mut known = facts(&now, &[2, 3]);
    assert!(next_step(&now, &known).is_some());
    known.members.get_mut(&member(2)).unwrap().links.clear();
    assert_eq!(next_step(&now, &known), None);
    assert_eq!(known.cut_off(&now, member(3)), [NodeId(2)]);
}

#[test]
fn change_is_rejected_if_it_leaves_no_majority_that_can_hold_the_data() {
    let with_small_3 = |now: &Configuration, answering: &[u64]| {
        let mut known = facts(now, answering);
        known.too_small.insert(member(3), 1 << 20);
        known
    };
    let three = cluster(&[1, 2, 3]);
    let known = with_small_3(&three, &[2, 3]);
    let error = plan(&three, &known, &remove(&[2], true)).unwrap_err();
    assert!(error.starts_with("node 3 is too small for the data"), "{error}");
    assert!(plan(&three, &known, &remove(&[3], true)).is_ok());
    let without_2 = with_small_3(&three, &[3]);
    assert!(plan(&three, &without_2, &remove(&[2], true)).is_ok(), "a dead voter holds nothing");

    for (voters, may_vote) in [(&[1, 3][..], false), (&[1, 2, 3], true)] {
        let with_role =
            |role| with_record(&cluster(voters), NodeId(3), |record| record.role = role).unwrap();
        let (reader, joining) = (with_role(MemberRole::Reader), with_role(MemberRole::Joining));
        let known = with_small_3(&reader, &voters[1..]);
        let promotion = MemberChange::Promote { id: NodeId(3) };
        assert_eq!(plan(&reader, &known, &promotion).is_ok(), may_vote);
        assert_eq!(next_step(&joining, &known).is_some(), may_vote);
    }
}

#[test]
fn reader_never_votes_unless_it_is_promoted() {
    let now = wish(&cluster(&[1]), &[], &MemberChange::add(NodeId(2), true)).unwrap();
    assert_eq!(run(now.clone(), &[]).0, [vec![1]]);
    let promoted = wish(&now, &[], &MemberChange::Promote { id: NodeId(2) }).unwrap();
    assert_eq!(run(promoted, &[]).0, [vec![1], vec![1, 2]]);
}

#[test]
fn unsafe_membership_change_is_rejected_with_a_hint() {
    let two = cluster(&[1, 2]);
    let three = cluster(&[1, 2, 3]);
    let rejected = |now: &Configuration, answering: &[u64], change: &MemberChange| {
        wish(now, answering, change).expect_err("the change is rejected")
    };
    assert_eq!(
        rejected(&three, &[2], &remove(&[2], true)),
        "removal would leave voters 1 and 3, and 3 is unresponsive: the cluster would stop. Remove \
         node 3 first"
    );
    assert_eq!(
        rejected(&three, &[2, 3], &remove(&[3], false)),
        "one of 3 voters may fail now, but none could with 2 voters: force the removal to proceed"
    );
    assert_eq!(
        rejected(&three, &[2, 3], &remove(&[2, 3], false)),
        "one of 3 voters may fail now, but none could with 1 voter: force the removal to proceed"
    );
    assert_eq!(
        rejected(&cluster(&[1, 2, 3, 4, 5]), &[2, 3, 4], &remove(&[4], false)),
        "one of 5 voters may fail now, but none could with 4 voters: force the removal to proceed"
    );
    assert_eq!(
        rejected(&three, &[2, 3], &replace(3, None)),
        "node 3 is responding, so it may already have been replaced. If not, stop it first, or \
         replace it with a new id: member replace 3 4"
    );
    let elsewhere = MemberChange::Move { id: NodeId(2), address: "db9:9001".to_owned() };
    assert_eq!(
        rejected(&three, &[2, 3], &elsewhere),
        "node 2 is still responding at db2:9001: it cannot be moved, because a wrong address would \
         lock it out"
    );
    let taken = MemberChange::Move { id: NodeId(3), address: "db2:9001".to_owned() };
    assert_eq!(
        rejected(&three, &[2], &taken),
        "node 2 is already running at db2:9001: give the address at which other nodes reach node 3"
    );
    assert_eq!(
        rejected(&two, &[2], &remove(&[1, 2], true)),
        "the last voter cannot be removed: stop it instead"
    );
    for address in ["db9", "0.0.0.0:9001", "db9:9001\n", "\u{1b}[2J:9001"] {
        let nowhere = MemberChange::Move { id: NodeId(3), address: address.to_owned() };
        assert!(
            rejected(&three, &[2], &nowhere)
                .ends_with("is not a HOST:PORT address that other nodes can connect to")
        );
    }
    for unused in [replace(3, Some(0)), MemberChange::add(NodeId(0), true)] {
        assert_eq!(rejected(&three, &[2], &unused), "a node id must be at least 1");
    }
    for mistyped in [replace(7, None), replace(7, Some(2))] {
        assert!(rejected(&two, &[2], &mistyped).starts_with("there is no node 7 in this cluster"));
    }
}

#[test]
fn conflicting_membership_change_is_rejected_with_a_hint() {
    let three = cluster(&[1, 2, 3]);
    let add = |id, read_only| MemberChange::add(NodeId(id), read_only);
    let rejected = |now: &Configuration, change| {
        wish(now, &[2, 3], &change).expect_err("the change is rejected")
    };
    let replaced = wish(&three, &[2, 3], &replace(3, Some(4))).unwrap();
    assert_eq!(
        rejected(&replaced, replace(2, Some(4))),
        "node 4 is already replacing node 3. Use a free id: member replace 2 5"
    );
    let other = "node 4 is already replacing node 3. To cancel that first, run: member remove 4";
    assert_eq!(rejected(&replaced, replace(3, Some(5))), other);
    assert_eq!(rejected(&replaced, replace(3, None)), other);
    let keep = "node 4 is replacing node 3. To keep node 3, run: member remove 4";
    assert_eq!(rejected(&replaced, add(3, false)), keep);
    let undone = wish(&replaced, &[2, 3], &remove(&[4], false)).unwrap();
    assert_eq!(plan(&undone, &facts(&undone, &[2, 3]), &add(3, false)), Ok(ChangePlan::Nothing));
    assert_eq!(run(undone, &[2, 3]).0, [vec![1, 2, 3]]);
    // A replacement can also be cancelled after the successor became a voter, as long as the old
    // node is still a member.
    let votes = |record: &mut MemberRecord| {
        (record.directory, record.role) = (Some(Incarnation(4)), MemberRole::Voter)
    };
    let both = with_record(&replaced, NodeId(4), votes).unwrap();
    let undone = wish(&both, &[2, 3, 4], &remove(&[4], true)).unwrap();
    assert_eq!(run(undone, &[2, 3, 4]).0, [vec![1, 2, 3, 4], vec![1, 2, 3]]);

    let with_reader = wish(&three, &[2, 3], &add(4, true)).unwrap();
    assert_eq!(
        rejected(&with_reader, add(4, false)),
        "node 4 is read-only. To make it a voter, run: member promote 4"
    );
    assert!(
        rejected(&with_reader, add(3, true))
            .starts_with("node 3 was added as a voter. To make it read-only, run: member remove 3")
    );

    let leaving = wish(&three, &[2, 3], &remove(&[3], true)).unwrap();
    assert_eq!(
        rejected(&leaving, replace(2, Some(3))),
        "node 3 is being removed. To keep it, run: member add 3"
    );
    for stays in [add(3, false), MemberChange::Promote { id: NodeId(3) }] {
        assert_eq!(wish(&leaving, &[2, 3], &stays), Ok(three.clone()));
    }
    let leaving = wish(&with_reader, &[2, 3], &remove(&[4], false)).unwrap();
    assert!(
        rejected(&leaving, add(4, false)).contains("To make it a voter, run: member promote 4")
    );
    let promoted = wish(&leaving, &[2, 3], &MemberChange::Promote { id: NodeId(4) }).unwrap();
    assert_eq!(run(promoted, &[2, 3]).0, [vec![1, 2, 3], vec![1, 2, 3, 4]]);
}

#[test]
fn invitation_at_an_address_can_be_repeated_but_not_moved() {
    let invite = |address: &str| MemberChange::Add {
        id: NodeId(2),
        read_only: false,
        address: Some(address.to_owned()),
        metadata: "".into(),
    };
    let invited = wish(&cluster(&[1]), &[], &invite("db2:9001")).unwrap();
    assert_eq!(plan(&invited, &facts(&invited, &[]), &invite("db2:9001")), Ok(ChangePlan::Nothing));
    assert!(wish(&invited, &[], &invite("db3:9001")).unwrap_err().contains("already listed"));
}

#[test]
fn already_satisfied_command_changes_nothing() {
    let three = cluster(&[1, 2, 3]);
    let known = facts(&three, &[2]);
    let add = MemberChange::add(NodeId(2), false);
    for change in [add, remove(&[9], false), MemberChange::Promote { id: NodeId(2) }] {
        assert_eq!(plan(&three, &known, &change), Ok(ChangePlan::Nothing), "{change:?}");
    }
    let goal = wish(&three, &[2], &replace(3, None)).unwrap();
    assert_eq!(plan(&goal, &known, &replace(3, None)), Ok(ChangePlan::Nothing));
    // Node 3 has rejoined with a new data directory and is responsive, so repeating
    // `member replace` must not replace it again.
    let come = with_record(&three, NodeId(3), |record| record.role = MemberRole::Joining).unwrap();
    assert_eq!(plan(&come, &facts(&come, &[2, 3]), &replace(3, None)), Ok(ChangePlan::Nothing));
}

/// For any combination of pending removals and replacements, a step changes at most one voter and
/// leaves a responsive majority.
#[test]
fn every_step_from_every_state_of_five_nodes_leaves_a_majority() {
    let goals = [None, Some(Goal::Leave), Some(Goal::ReplacedBy(NodeId(5)))];
    for code in 0..4_usize.pow(4) * 3_usize.pow(4) {
        let digit = |place: u32, base: usize, shift: usize| code / shift / base.pow(place) % base;
        let records = (1..=5_u64).map(|id| {
            let place = (id as u32).saturating_sub(2);
            let kind = if id == 1 { 0 } else { digit(place, 4, 1) };
            let role =
                [MemberRole::Voter, MemberRole::Voter, MemberRole::Joining, MemberRole::Reader]
                    [kind];
            let goal = if id == 1 { None } else { goals[digit(place, 3, 256)] };
            MemberRecord { role, goal, ..cluster(&[id]).records()[0].clone() }
        });
        let now = Configuration::new(ClusterId(1), 1, records.collect()).unwrap();
        let answering: Vec<u64> = (2..=5).filter(|id| (code >> id) % 3 != 0).collect();
        let known = facts(&now, &answering);
        if let Some(MembershipStep::Change(next)) = next_step(&now, &known) {
            let differing = now
                .voters()
                .filter(|voter| !next.voters().any(|other| other == *voter))
                .count()
                + next.voters().filter(|voter| !now.voters().any(|other| other == *voter)).count();
            assert!(differing <= 1, "{now:?} to {next:?}");
            assert!(differing == 0 || known.has_majority(&next), "{now:?} to {next:?}");
        }
    }
}

#[test]
fn blocked_removal_does_not_delay_other_removals() {
    let now = wish(&cluster(&[1, 2, 3, 4]), &[2, 3, 4], &remove(&[2, 3], true)).unwrap();
    let mut known = facts(&now, &[2, 3, 4]);
    for behind in [3, 4] {
        known.members.get_mut(&member(behind)).unwrap().is_current = false;
    }
    let Some(MembershipStep::Change(next)) = next_step(&now, &known) else {
        panic!("no member was removed")
    };
    assert_eq!(next.voters().map(|voter| voter.id.0).collect::<Vec<_>>(), [1, 2, 4]);
}

fn with_goal(now: &Configuration, id: u64, goal: Goal) -> Configuration {
    with_record(now, NodeId(id), |record| record.goal = Some(goal)).unwrap()
}

fn with_joining(ids: &[u64], id: u64) -> Configuration {
    with_record(&cluster(ids), NodeId(id), |record| record.role = MemberRole::Joining).unwrap()
}

#[test]
fn voter_is_removed_only_if_a_majority_of_the_rest_responds() {
    let now = with_goal(&cluster(&[1, 2, 3, 4, 5]), 5, Goal::Leave);
    assert_eq!(run(now.clone(), &[2]).0, [vec![1, 2, 3, 4, 5]]);
    assert_eq!(run(now, &[2, 3]).0, [vec![1, 2, 3, 4, 5], vec![1, 2, 3, 4]]);
}

#[test]
fn unresponsive_voter_is_removed_before_a_responsive_one() {
    let now = with_goal(&with_goal(&cluster(&[1, 2, 3, 4, 5]), 2, Goal::Leave), 5, Goal::Leave);
    assert_eq!(run(now, &[2, 3, 4]).0[1..], [vec![1, 2, 3, 4], vec![1, 3, 4]]);
}

#[test]
fn learner_is_promoted_while_a_voter_is_down_only_if_a_majority_responds_afterwards() {
    assert_eq!(run(with_joining(&[1, 2, 3, 4], 4), &[4]).0, [vec![1, 2, 3]]);
    assert_eq!(run(with_joining(&[1, 2, 3, 4], 4), &[2, 4]).0[1..], [vec![1, 2, 3, 4]]);
    assert_eq!(run(with_joining(&[1, 2, 3, 4, 5], 5), &[2, 3, 5]).0[1..], [vec![1, 2, 3, 4, 5]]);
}

#[test]
fn responsive_voter_stays_until_the_learner_has_its_vote() {
    for goal in [Goal::Leave, Goal::ReplacedBy(NodeId(4))] {
        let now = with_goal(&with_joining(&[1, 2, 3, 4], 4), 3, goal);
        let mut known = facts(&now, &[2, 3, 4]);
        known.members.get_mut(&member(2)).unwrap().links.clear();
        assert_eq!(next_step(&now, &known), None, "node 2 cannot reach the learner");
    }
}

#[test]
fn new_directory_takes_the_id_of_a_member_only_after_a_replace_command() {
    let now = cluster(&[1, 2, 3]);
    let mut known = facts(&now, &[2]);
    let newcomer = Member { id: NodeId(3), incarnation: Incarnation(103) };
    known
        .join_requests
        .insert(NodeId(3), JoinRequest { member: newcomer, address: "db3:9001".to_owned() });
    assert_eq!(next_step(&now, &known), None);
    let step = next_step(&with_goal(&now, 3, Goal::ReplacedBy(NodeId(3))), &known);
    let Some(MembershipStep::Change(next)) = step else { panic!("{step:?}") };
    let record = next.record(NodeId(3)).unwrap();
    assert_eq!((record.member(), record.address.as_str()), (Some(newcomer), "db3:9001"));
}

#[test]
fn removal_of_a_dead_voter_must_name_a_healthy_one_that_would_leave_with_it() {
    let pending = wish(&cluster(&[1, 2, 3]), &[2, 3], &remove(&[2], true)).unwrap();
    let error = wish(&pending, &[2], &remove(&[3], true)).unwrap_err();
    assert!(
        error.contains("To keep node 2") && error.ends_with("force the removal of 3 2"),
        "{error}"
    );
    assert!(wish(&pending, &[2], &remove(&[3, 2], true)).is_ok());
    let kept = wish(&pending, &[2], &MemberChange::add(NodeId(2), false)).unwrap();
    assert!(wish(&kept, &[2], &remove(&[3], false)).is_ok());
}

#[test]
fn renewed_member_keeps_its_key_and_votes_again_once_it_has_caught_up() {
    let mut records = cluster(&[1, 2, 3]).records().to_vec();
    records[2].key = Some(PublicKey([3; 32]));
    let now = Configuration::new(ClusterId(1), 1, records).unwrap();
    let step = renew(&now, &facts(&now, &[1, 2]), member(3), Incarnation(103));
    let Some(MembershipStep::Change(next)) = step else { panic!("the member was not renewed") };
    let directory = Some(Incarnation(103));
    let joining = MemberRecord { directory, role: MemberRole::Joining, ..now.records()[2].clone() };
    assert_eq!(next.records()[2], joining);
    assert_eq!(run(next, &[1, 2]).0, [vec![1, 2], vec![1, 2, 3]]);
}

#[test]
fn renewal_needs_a_listed_and_unresponsive_directory_and_a_majority() {
    let now = cluster(&[1, 2, 3]);
    let is_renewed = |responsive: &[u64], member| {
        renew(&now, &facts(&now, responsive), member, Incarnation(103)).is_some()
    };
    assert!(is_renewed(&[1, 2], member(3)));
    assert!(!is_renewed(&[1, 2, 3], member(3)));
    assert!(!is_renewed(&[1], member(3)));
    assert!(!is_renewed(&[1, 2], member(4)));
    assert!(!is_renewed(&[1, 2], Member { incarnation: Incarnation(99), ..member(3) }));
}
