//! What a user may read of the older part of the history.

use super::*;

/// Returns one node with authentication on, whose revisions 2 to 4 have written `app/k`. The user
/// has got its last role after those.
fn closed_with_history() -> World {
    let disks = vec![Free::default()];
    disks[0].users.replace(options(None));
    let mut world = close(World::bootstrapped_on(disks, SnapshotOptions::default()));
    for value in ["first", "second", "third"] {
        commit(
            &mut world,
            Operation::Put { key: "app/k".into(), value: value.into(), ttl_ms: None },
        );
    }
    commit(&mut world, changing(UserChange::AddRole("later".into())));
    commit(&mut world, grant_role("later"));
    world
}

/// Lets 1,000 seconds pass, which moves all revisions but the newest to the older part of the history.
/// Calls `meanwhile` every ten seconds.
fn age_history(world: &mut World, mut meanwhile: impl FnMut(&mut World)) {
    for _ in 0..100 {
        meanwhile(world);
        world.step(10_000);
    }
}

fn as_app(body: RequestBody) -> Call {
    by(Requester::user(Proof::Certificate(APP.into())), body)
}

/// Returns the response to a read of the older part of [`closed_with_history`].
fn hidden() -> ResponseBody {
    ResponseBody::Error(RequestError::Store(StoreError::Compacted { oldest: Revision(4) }))
}

/// Promise: The older history.
#[test]
fn newer_user_neither_reads_nor_watches_the_older_part_of_the_history() {
    let mut world = closed_with_history();
    age_history(&mut world, |_| {});
    let watch = |from, previous, resumed| RequestBody::Watch {
        keys: KeyRange::prefix("app/"),
        from: Revision(from),
        previous,
        credit: u32::MAX,
        resumed,
        attributed: true,
    };
    let range = Range::new(KeyRange::key("app/k")).with_revision(Revision(3));
    for body in [
        RequestBody::Range { range: range.clone(), stale: false },
        RequestBody::ResultPage { range: range.clone(), stale: true },
        watch(3, false, false),
        watch(3, false, true),
    ] {
        assert_eq!(call(&mut world, 0, as_app(body)), hidden());
    }
    // Events without their previous pairs would make a revert delete the keys.
    let with_previous = call(&mut world, 0, as_app(watch(4, true, false)));
    let compacted = StoreError::Compacted { oldest: Revision(5) };
    assert_eq!(with_previous, ResponseBody::Error(RequestError::Store(compacted)));
    let read = call(&mut world, 0, as_root(RequestBody::Range { range, stale: false }));
    assert_matches!(read, ResponseBody::Range(page) if page.pairs[0].value == "second");

    let watches =
        [(2, as_app(watch(4, false, false)), 4, 1), (3, as_root(watch(2, true, false)), 1, 3)];
    for (id, request, oldest, count) in watches {
        world.ask(0, id, request);
        world.settle();
        let created = ResponseBody::WatchCreated { oldest: Revision(oldest) };
        assert_eq!(body_of(&mut world, id), Some(created));
        let body = body_of(&mut world, id);
        let Some(ResponseBody::AttributedEvents { attributions, .. }) = body else {
            panic!("{body:?}")
        };
        let actors = Vec::from_iter(attributions.into_iter().map(|it| it.actor));
        assert_eq!(actors, vec![Actor::User(ROOT.into()); count]);
    }
}

#[test]
fn scan_without_root_continues_into_the_older_part_until_it_pauses() {
    let range = |revision| Range::new(KeyRange::key("app/k")).with_revision(Revision(revision));
    let page = |revision| RequestBody::ResultPage { range: range(revision), stale: true };
    let mut world = closed_with_history();
    commit(&mut world, changing(UserChange::AddUser("other".into(), None)));
    commit(&mut world, changing(UserChange::GrantRole { user: "other".into(), role: APP.into() }));
    age_history(&mut world, |world| {
        assert_matches!(call(world, 0, as_app(page(3))), ResponseBody::Range(_));
        assert_matches!(call(world, 0, as_root(page(2))), ResponseBody::Range(_));
    });
    // The hold of one user opens nothing for another.
    let other = Requester::user(Proof::Certificate("other".into()));
    assert_eq!(call(&mut world, 0, by(other, page(3))), hidden());
    // Neither a new scan nor the revision that only root is scanning has become readable.
    for body in [RequestBody::Range { range: range(3), stale: false }, page(2)] {
        assert_eq!(call(&mut world, 0, as_app(body)), hidden());
    }
    age_history(&mut world, |_| {});
    assert_eq!(call(&mut world, 0, as_app(page(3))), hidden());
}

#[test]
fn watcher_that_loses_root_keeps_only_the_watch_that_has_left_the_older_part() {
    let mut world = closed_with_history();
    commit(&mut world, grant_role(ROOT));
    age_history(&mut world, |_| {});
    // The first watch runs out of credit after revision 2.
    for (id, credit) in [(1, 1), (2, u32::MAX)] {
        let (keys, from) = (KeyRange::prefix("app/"), Revision(2));
        let (previous, resumed, attributed) = (false, false, false);
        let watch = RequestBody::Watch { keys, from, previous, credit, resumed, attributed };
        world.ask(0, id, as_app(watch));
        world.settle();
        assert_matches!(body_of(&mut world, id), Some(ResponseBody::WatchCreated { .. }));
    }
    world.network.responses.clear();
    for write in [super::ranges::write(1, revoke_role(ROOT)), put(2, "app/k", "fourth")] {
        assert_eq!(call(&mut world, 0, as_root(write)), written(false));
    }
    assert_eq!([1, 1].map(|id| body_of(&mut world, id)), [Some(needs("the role root")), None]);
    assert_matches!(body_of(&mut world, 2), Some(ResponseBody::Events { .. }));
}
