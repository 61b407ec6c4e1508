//! Backups: how many at once, of which snapshot, and for how long.

use kvstore::wire::entry::SnapshotId;

use super::taking_snapshots::TINY;
use super::*;

/// Writes some numbers, and has them saved.
fn snapshot_of_numbers(world: &mut World) -> SnapshotId {
    world.put_numbers(1..40);
    world.ask(0, 1, RequestBody::Snapshot);
    world.settle();
    match world.response(1).unwrap().1.body {
        ResponseBody::SnapshotSaved(snapshot) => snapshot,
        body => panic!("{body:?}"),
    }
}

/// Asks for bytes of a backup on a connection of its own.
fn ask_bytes(world: &mut World, client: u64, id: u64, snapshot: Option<SnapshotId>) {
    let body = RequestBody::Backup { snapshot, offset: 0 };
    let request = Request { id, time_left_ms: 5_000, unresponsive_leader: None, body };
    let now = world.now;
    world.node(0).on_request(now, ClientConnection(client), request);
}

#[test]
fn backups_that_name_a_snapshot_at_once_count_against_the_cap_and_get_one_chunk_a_turn() {
    let mut world = World::bootstrapped_with(1, TINY);
    let snapshot = snapshot_of_numbers(&mut world);
    assert!(snapshot.bytes > 700, "more than one chunk");
    for client in 10..20 {
        ask_bytes(&mut world, client, client, Some(snapshot));
        ask_bytes(&mut world, client, 100 + client, Some(snapshot));
    }
    world.settle();
    let mut chunks = Vec::new();
    for client in 10..20 {
        let busy = |body: &ResponseBody| matches!(body, ResponseBody::Error(RequestError::Busy(_)));
        assert!(busy(&world.response(100 + client).unwrap().1.body), "a second request of one turn");
        match world.response(client).unwrap().1.body {
            ResponseBody::BackupChunk { chunk, .. } => chunks.push((client, chunk.len())),
            body => assert!(busy(&body), "{body:?}"),
        }
    }
    assert_eq!(chunks, [(10, 700), (11, 700), (12, 700), (13, 700)]);
    // One of them goes; its place is free.
    world.node(0).on_client_gone(ClientConnection(11));
    ask_bytes(&mut world, 15, 200, None);
    world.settle();
    assert!(matches!(world.response(200).unwrap().1.body, ResponseBody::BackupChunk { .. }));
}

#[test]
fn backups_that_wait_for_their_snapshot_count_against_the_cap_until_their_clients_go() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..10);
    let ask = |world: &mut World, clients: std::ops::Range<u64>| {
        clients.for_each(|client| ask_bytes(world, client, client, None));
        world.turn(0);
    };
    ask(&mut world, 10..14);
    world.node(0).on_client_gone(ClientConnection(11));
    ask(&mut world, 14..16);
    world.settle();
    let mut served = Vec::new();
    while let Some(place) = world.network.responses.iter().position(|(_, response)| response.id < 100) {
        let (_, response) = world.network.responses.remove(place);
        if matches!(response.body, ResponseBody::BackupChunk { .. }) {
            served.push(response.id);
        }
    }
    served.sort_unstable();
    assert_eq!(served, [10, 12, 13, 14]);
}

/// Asks for the bytes from `offset` on, and gives what is answered at once.
fn ask_on(world: &mut World, client: u64, snapshot: Option<SnapshotId>, offset: u64) -> ResponseBody {
    let body = RequestBody::Backup { snapshot, offset };
    let request = Request { id: 7_000, time_left_ms: 5_000, unresponsive_leader: None, body };
    let now = world.now;
    world.node(0).on_request(now, ClientConnection(client), request);
    world.settle();
    world.response(7_000).expect("it is answered at once").1.body
}

#[test]
fn backup_that_pauses_for_long_gives_its_place_up_and_one_that_is_slow_keeps_its_snapshot() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let ResponseBody::BackupChunk { snapshot, chunk, .. } = ask_on(&mut world, 10, None, 0) else { panic!() };
    let slice = chunk.len() as u64;
    for client in 11..14 {
        ask_on(&mut world, client, Some(snapshot), 0);
    }
    let is_busy = |body: ResponseBody| matches!(body, ResponseBody::Error(RequestError::Busy(_)));
    assert!(is_busy(ask_on(&mut world, 20, None, 0)), "all four places are taken");
    // A younger one takes its place on disk, which a backup under way does not notice.
    world.put_numbers(40..80);
    assert!(world.snapshot_index(0) > snapshot.index);
    for chunks in 1..=3 {
        world.pass(29_000);
        let next = ask_on(&mut world, 10, Some(snapshot), chunks * slice);
        let goes_on = |id, offset| id == snapshot && offset == chunks * slice;
        assert!(
            matches!(next, ResponseBody::BackupChunk { snapshot, offset, .. } if goes_on(snapshot, offset))
        );
    }
    let used = |world: &mut World| {
        let resources = world.status(0).resources;
        resources.iter().find(|resource| resource.name == "backups").expect("it is bounded").used
    };
    assert_eq!(used(&mut world), 1, "the others asked for nothing for half a minute");
    let ResponseBody::BackupChunk { snapshot: fresh, offset: 0, .. } =
        ask_on(&mut world, 11, Some(snapshot), slice)
    else {
        panic!("it does not begin anew, though its snapshot is gone")
    };
    assert!(fresh.index > snapshot.index);
    world.pass(31_000);
    assert_eq!(used(&mut world), 0);
    let next = ask_on(&mut world, 11, Some(fresh), slice);
    assert!(
        matches!(next, ResponseBody::BackupChunk { snapshot, offset, .. } if snapshot == fresh && offset == slice)
    );
}

#[test]
fn backup_that_begins_while_a_snapshot_is_written_waits_for_one_with_all_that_was_acknowledged() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..10);
    world.ask(0, 1, RequestBody::Snapshot);
    world.turn(0);
    world.ask(0, 2, put(10, "late", "value"));
    world.turn(0);
    let late = world.response(2).expect("it is acknowledged").1;
    assert_eq!(late.body, written(false));
    assert!(world.response(1).is_none(), "the snapshot without it is still being written");
    ask_bytes(&mut world, 10, 3, None);
    world.ask(0, 4, RequestBody::Snapshot);
    world.settle();
    let ResponseBody::BackupChunk { snapshot, .. } = world.response(3).unwrap().1.body else {
        panic!("no backup");
    };
    assert!(snapshot.index.0 >= late.revision.0, "{snapshot:?} lacks revision {}", late.revision);
    let [begun, same] = [1, 4].map(|id| world.response(id).unwrap().1.body);
    assert_eq!(begun, same, "for a snapshot alone the one that is being written will do");
}

#[test]
fn backups_begun_faster_than_a_slow_disk_reads_queue_only_so_much_for_it() {
    let mut world = World::bootstrapped_with(1, TINY);
    let snapshot = snapshot_of_numbers(&mut world);
    // Some ask again and again for the beginning, others leave before the disk has read it. It ends one job in a turn.
    for client in (100..1_000).step_by(3) {
        ask_bytes(&mut world, 10, client, None);
        for client in [client, client + 1, client + 2] {
            ask_bytes(&mut world, client, client, Some(snapshot));
        }
        world.turn(0);
        for client in [client, client + 1, client + 2] {
            world.node(0).on_client_gone(ClientConnection(client));
        }
    }
    assert!((60..100).contains(&world.free[0].jobs()), "{} jobs wait", world.free[0].jobs());
    let next = ask_on(&mut world, 2_000, None, 0);
    assert!(matches!(next, ResponseBody::BackupChunk { .. }), "{next:?}");
}
