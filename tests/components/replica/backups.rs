//! Tests backups and exports: what they contain, how many may run concurrently, and when they end.

use kvstore_core::wire::client::ExportStep;
use kvstore_core::wire::entry::SnapshotId;
use kvstore_storage::SnapshotCheck;

use super::taking_snapshots::TINY;
use super::*;

const CHUNK: u64 = TINY.slice_bytes as u64;

/// Sends a backup request with the id `client` on the connection `client`.
fn send(world: &mut World, client: u64, snapshot: Option<SnapshotId>, offset: u64) {
    let body = RequestBody::Backup { snapshot, offset };
    let request = Request { id: client, time_left_ms: 5_000, unresponsive_leader: None, body };
    let now = world.now;
    world.node(0).on_request(now, ClientConnection(client), request);
}

/// Returns the response to a backup request.
fn ask_on(world: &mut World, client: u64, snapshot: Option<SnapshotId>, offset: u64) -> ResponseBody {
    send(world, client, snapshot, offset);
    world.settle();
    world.response(client).expect("the request gets an immediate response").1.body
}

/// Starts a backup, and returns its id.
fn begin(world: &mut World, client: u64) -> SnapshotId {
    match ask_on(world, client, None, 0) {
        ResponseBody::BackupChunk { snapshot, offset: 0, .. } => snapshot,
        body => panic!("{body:?}"),
    }
}

/// Returns whether the node sends the chunk of `id` at `at`.
fn continues(world: &mut World, client: u64, id: SnapshotId, at: u64) -> bool {
    let body = ask_on(world, client, Some(id), at);
    matches!(body, ResponseBody::BackupChunk { snapshot, offset, .. } if (snapshot, offset) == (id, at))
}

fn is_busy(body: &ResponseBody) -> bool {
    matches!(body, ResponseBody::Error(RequestError::Busy(_)))
}

fn running(world: &mut World) -> u64 {
    let resources = world.node(0).status().resources;
    resources.iter().find(|resource| resource.name == "backups").expect("backups have a limit").used
}

#[test]
fn backup_needs_no_disk_space_and_holds_the_state_at_its_start() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let (digest, on_disk) = (world.node(0).state().digest(), world.snapshot_index(0));
    world.free[0].set(0);
    let id = begin(&mut world, 10);
    assert_eq!(world.snapshot_index(0), on_disk);
    world.free[0].set(1 << 30);
    world.put_numbers(40..120);

    let (mut check, mut slices) = (SnapshotCheck::begin(Some(id)), Vec::new());
    while check.fed_bytes() < id.bytes {
        match ask_on(&mut world, 10, Some(id), check.fed_bytes()) {
            ResponseBody::BackupChunk { chunk, .. } => slices.extend(check.feed(&chunk).unwrap()),
            body => panic!("{body:?}"),
        }
    }
    let (snapshot, _) = check.finish().unwrap();
    let state = kvstore::replica::state_of(&snapshot, slices, kvstore::kv::SessionLimits::STANDARD);
    assert_eq!(state.unwrap().digest(), digest);
    assert_eq!(running(&mut world), 0, "the last chunk releases the slot");

    let last = (id.bytes - 1) / CHUNK * CHUNK;
    assert!(continues(&mut world, 11, id, last), "the last chunk is repeated");
    assert!(!continues(&mut world, 11, id, id.bytes));
    world.pass(3_000);
    assert!(!continues(&mut world, 11, id, last));
}

#[test]
fn backup_is_measured_in_steps_that_let_others_continue_and_stop_when_it_ends() {
    let mut world = World::with_max_data_mib(&[64]);
    for number in 1..=20 {
        assert_eq!(world.put_kib(number, &format!("key{number}"), 1_500), written(false));
    }
    let id = begin(&mut world, 10);
    send(&mut world, 11, None, 0);
    while running(&mut world) < 2 {
        world.turn(0);
    }
    send(&mut world, 10, Some(id), SnapshotOptions::default().slice_bytes as u64);
    (0..3).for_each(|_| world.turn(0));
    let body = world.response(10).expect("the chunk does not wait for the other backup").1.body;
    assert!(matches!(body, ResponseBody::BackupChunk { .. }), "{body:?}");
    assert!(world.response(11).is_none());
    world.node(0).on_client_gone(ClientConnection(11));
    world.turn(0);
    assert_eq!(running(&mut world), 1);
}

#[test]
fn newest_backup_is_cancelled_and_kept_out_when_clones_exceed_the_quota() {
    let mut world = World::with_max_data_mib(&[2]);
    let mut ids = Vec::new();
    for number in 1..=20 {
        assert_eq!(world.put_kib(number, &format!("key{}", number % 4), 400), written(false));
        world.pass(10);
        if number == 4 || number == 5 {
            ids.push(begin(&mut world, 100 + number));
        }
        assert!(number != 6 || running(&mut world) == 2);
    }
    assert!(continues(&mut world, 104, ids[0], 0) && !continues(&mut world, 105, ids[1], 0));
    assert!(is_busy(&ask_on(&mut world, 105, None, 0)));
}

#[test]
fn one_backup_runs_while_memory_is_low_and_an_idle_one_gives_way() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let [id, ..] = [10, 11, 12].map(|client| begin(&mut world, client));
    world.set_memory_percent(0, 99);
    assert_eq!(running(&mut world), 1);
    assert!(continues(&mut world, 10, id, CHUNK));
    assert!(is_busy(&ask_on(&mut world, 11, None, 0)));
    world.pass(1_000);
    begin(&mut world, 11);
    assert!(!continues(&mut world, 10, id, 2 * CHUNK));
}

#[test]
fn backups_are_limited_and_resume_on_another_connection_for_a_short_time() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let ids = [10, 11, 12, 13].map(|client| begin(&mut world, client));
    assert!(is_busy(&ask_on(&mut world, 14, None, 0)));
    assert_eq!(begin(&mut world, 13), ids[0], "a connection replaces its backup");
    // The backups have the same id, and one of them runs ahead.
    assert!((1..4).all(|chunks| continues(&mut world, 10, ids[0], chunks * CHUNK)));
    assert!(continues(&mut world, 11, ids[0], CHUNK));

    world.pass(5_000);
    (10..=11).for_each(|client| world.node(0).on_client_gone(ClientConnection(client)));
    world.pass(2_000);
    assert!(continues(&mut world, 20, ids[0], 3 * CHUNK), "the previous chunk is repeated");
    world.pass(2_000);
    assert_eq!(running(&mut world), 3);
    assert!(continues(&mut world, 20, ids[0], 4 * CHUNK));
}

#[test]
fn idle_backup_expires_and_slow_backup_continues() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let [id, _] = [10, 11].map(|client| begin(&mut world, client));
    for chunks in 1..=2 {
        world.pass(29_000);
        assert!(continues(&mut world, 10, id, chunks * CHUNK));
    }
    assert_eq!(running(&mut world), 1);
    let again = ask_on(&mut world, 11, Some(id), CHUNK);
    assert!(matches!(again, ResponseBody::Error(RequestError::Malformed(_))), "{again:?}");
    assert_eq!(running(&mut world), 1, "no new backup begins");
}

#[test]
fn abandoned_backups_queue_a_limited_number_of_jobs() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.free[0].set_stalled(true);
    for client in 100..110 {
        send(&mut world, client, None, 0);
        world.settle();
        assert_eq!(
            world.response(client).is_some_and(|(_, response)| is_busy(&response.body)),
            client >= 104
        );
        world.node(0).on_client_gone(ClientConnection(client));
    }
    world.free[0].set_stalled(false);
    world.pass(10);
    assert_eq!(running(&mut world), 0);
}

#[test]
fn exports_are_limited_repeat_a_chunk_and_are_released_on_request_or_when_idle() {
    let mut world = World::bootstrapped_with(1, TINY);
    let ask = |world: &mut World, step| {
        world.ask(0, 7_000, RequestBody::Export(step));
        world.settle();
        world.response(7_000).expect("the request gets an immediate response").1.body
    };
    let firsts = [(); 4].map(|()| ask(&mut world, ExportStep::Begin));
    let [(kept, offset), (ended, _), (idle, _), _] = firsts.each_ref().map(|first| match first {
        ResponseBody::ExportChunk { export, chunk, .. } => (*export, chunk.len() as u64),
        body => panic!("{body:?}"),
    });
    assert!(matches!(ask(&mut world, ExportStep::Begin), ResponseBody::Error(RequestError::Busy(_))));
    assert_eq!(ask(&mut world, ExportStep::End { export: ended }), ResponseBody::ExportEnded);
    assert!(matches!(ask(&mut world, ExportStep::Begin), ResponseBody::ExportChunk { .. }));

    world.pass(29_000);
    assert_eq!(ask(&mut world, ExportStep::Read { export: kept, offset: 0 }), firsts[0]);
    world.pass(29_000);
    for (export, offset) in [(ended, 0), (idle, 0), (kept, 1), (kept, u64::MAX)] {
        let response = ask(&mut world, ExportStep::Read { export, offset });
        assert!(matches!(response, ResponseBody::Error(RequestError::Malformed(_))), "{response:?}");
    }
    let last = ask(&mut world, ExportStep::Read { export: kept, offset });
    assert!(matches!(last, ResponseBody::ExportChunk { remaining_bytes: 0, chunk, .. } if chunk.len() == 32));
}
