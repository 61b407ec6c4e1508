//! Tests that the advice in membership messages is correct and can be followed.

use kvstore_protocol::client::MemberNames;

use super::*;
use crate::replica::membership::member_list::describe_next_steps;

#[test]
fn removal_message_says_to_keep_the_nodes_running() {
    let three = cluster(&[1, 2, 3]);
    for (ids, nodes) in [(&[2, 9, 2][..], "node 2"), (&[2, 3], "nodes 2 and 3")] {
        let reported =
            describe_next_steps(&three, &three, &MemberNames::default(), &remove(ids, true));
        assert_eq!(
            reported,
            format!("removing {nodes}. Each node exits once it is removed: do not stop it earlier")
        );
    }
}

#[test]
fn removing_a_successor_lists_the_cancelled_replacements() {
    let first = wish(&cluster(&[1, 2, 3]), &[2, 3], &replace(2, Some(4))).unwrap();
    let second = wish(&first, &[2, 3], &replace(4, Some(6))).unwrap();
    let undone = wish(&second, &[2, 3], &remove(&[6], false)).unwrap();
    let reported =
        describe_next_steps(&second, &undone, &MemberNames::default(), &remove(&[6], false));
    assert!(reported.ends_with("No longer being replaced: nodes 2 and 4"), "{reported}");
}

/// Parses the first `member` command that a message suggests.
fn advised(text: &str) -> Option<MemberChange> {
    let mut words = text.split_once("member ")?.1.split(' ');
    let what = words.next()?;
    let ids: Vec<NodeId> = words.map_while(|id| id.parse().ok()).map(NodeId).collect();
    let id = *ids.first()?;
    Some(match what {
        "add" => MemberChange::add(id, false),
        "promote" => MemberChange::Promote { id },
        "replace" => MemberChange::replace(id, ids.get(1).copied()),
        "remove" => MemberChange::Remove { ids, force: true },
        _ => return None,
    })
}

/// Checks that every command suggested by a message is accepted, in every configuration that two
/// `member` commands can produce.
#[test]
fn suggested_command_is_accepted() {
    let of = |id| {
        let add = |read_only| MemberChange::add(NodeId(id), read_only);
        let others = (2..=5).filter(move |new| *new != id).map(move |new| replace(id, Some(new)));
        let promote = MemberChange::Promote { id: NodeId(id) };
        [add(false), add(true), promote, remove(&[id], true), replace(id, None)]
            .into_iter()
            .chain(others)
    };
    let changes: Vec<MemberChange> = (2..=5).flat_map(of).collect();
    let reader = MemberChange::add(NodeId(4), true);
    let mut advice = 0;
    for answering in [&[2, 3, 4, 5][..], &[2, 4, 5]] {
        // Assume that every invited node joins.
        let after = |now: &Configuration, change: &MemberChange| {
            let next = wish(now, answering, change).ok()?;
            with_records(&next, |records| {
                records
                    .iter_mut()
                    .for_each(|record| record.directory = Some(Incarnation(record.id.0)))
            })
        };
        let start = after(&cluster(&[1, 2, 3]), &reader).unwrap();
        let once = changes.iter().filter_map(|change| after(&start, change));
        let twice =
            once.flat_map(|now| changes.iter().filter_map(move |change| after(&now, change)));
        for now in twice {
            let known = facts(&now, answering);
            let rejected = changes.iter().filter_map(|change| plan(&now, &known, change).err());
            for text in rejected {
                let Some(next) = advised(&text) else { continue };
                let why = plan(&now, &known, &next).err();
                // The suggested command may fail with the two errors below, because they apply
                // equally to the original command.
                let is_known = |why: &String| {
                    why.contains("the cluster would stop")
                        || why.starts_with("other voters are already being removed")
                };
                let why = why.filter(|why| !is_known(why));
                assert_eq!(why, None, "{text}: {now:?}");
                advice += 1;
            }
        }
    }
    assert!(advice > 1000, "{advice}");
}

#[test]
fn removing_the_last_voter_suggests_a_replacement() {
    let one = cluster(&[1]);
    let rejected = |now: &Configuration| {
        wish(now, &[], &remove(&[1], true)).expect_err("the change is rejected")
    };
    assert!(rejected(&one).starts_with("the last voter cannot be removed"));
    for read_only in [false, true] {
        let invited = wish(&one, &[], &MemberChange::add(NodeId(2), read_only)).unwrap();
        let reported =
            "no voter would be left. To replace node 1 with node 2, run: member replace 1 2";
        assert_eq!(rejected(&invited), reported);
    }
}

#[test]
fn removal_and_replacement_of_one_member_never_undo_each_other() {
    let three = cluster(&[1, 2, 3]);
    let rejected = |now: &Configuration, change| {
        wish(now, &[2, 3], &change).expect_err("the change is rejected")
    };
    let leaving = wish(&three, &[2, 3], &remove(&[2], true)).unwrap();
    for replaced in [replace(2, Some(4)), replace(2, None)] {
        assert_eq!(
            rejected(&leaving, replaced),
            "node 2 is being removed. To keep it, run: member add 2"
        );
    }
    let replaced = wish(&three, &[2, 3], &replace(2, Some(4))).unwrap();
    let reported = "node 4 is already replacing node 2, which will then be removed. To cancel \
         that, run: member remove 4";
    assert_eq!(rejected(&replaced, remove(&[2], true)), reported);
    assert_eq!(
        run(wish(&replaced, &[2, 3], &remove(&[2, 4], true)).unwrap(), &[2, 3]).0.last(),
        Some(&vec![1, 3])
    );
}

#[test]
fn replacement_by_an_invited_node_does_not_invite_it_again() {
    let three = cluster(&[1, 2, 3]);
    for read_only in [false, true] {
        let invited = wish(&three, &[2, 3], &MemberChange::add(NodeId(4), read_only)).unwrap();
        let known = facts(&invited, &[2, 3]);
        assert_eq!(plan(&invited, &known, &replace(4, None)), Ok(ChangePlan::Nothing));
        let change = replace(2, Some(4));
        let next = wish(&invited, &[2, 3], &change).unwrap();
        assert_eq!(
            describe_next_steps(&invited, &next, &MemberNames::default(), &change),
            "node 4 will replace node 2"
        );
    }
}

#[test]
fn removal_error_lists_the_remaining_voters_grammatically() {
    let five = cluster(&[1, 2, 3, 4, 5]);
    let rejected =
        |ids: &[u64]| wish(&five, &[2, 3], &remove(ids, true)).expect_err("the change is rejected");
    let stops = "the cluster would stop. Remove";
    assert_eq!(
        rejected(&[1, 2, 3, 4]),
        format!("removal would leave voter 5, and 5 is unresponsive: {stops} node 5 first")
    );
    assert_eq!(
        rejected(&[2]),
        format!(
            "removal would leave voters 1, 3, 4 and 5, and 4 and 5 are unresponsive: {stops} nodes \
             4 and 5 first"
        )
    );
}
