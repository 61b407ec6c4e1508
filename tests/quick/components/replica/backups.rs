//! Tests backups: what they contain, how many may run concurrently, and when they end.

use std::io::Cursor;

use kvstore_core::types::Revision;
use kvstore_protocol::client::{ExportId, ExportStep};
use kvstore_store::EtcdSnapshot;

use super::taking_snapshots::TINY;
use super::*;

const CHUNK: u64 = TINY.slice_bytes as u64;

/// Sends a step of an export with the request id `client` on the connection `client`.
fn send(world: &mut World, client: u64, step: ExportStep) {
    let body = RequestBody::Export(step);
    let request = Request { id: client, time_left_ms: 5_000, options: Default::default(), body };
    let now = world.now;
    world.node(0).on_request(now, ClientConnection(client), request);
}

/// Returns the response to a step of an export.
fn ask_on(world: &mut World, client: u64, step: ExportStep) -> ResponseBody {
    send(world, client, step);
    world.settle();
    world.response(client).expect("the request gets an immediate response").1.body
}

/// Starts a backup, and returns its id.
fn begin(world: &mut World, client: u64) -> ExportId {
    match ask_on(world, client, ExportStep::Begin) {
        ResponseBody::ExportChunk { export, .. } => export,
        body => panic!("{body:?}"),
    }
}

/// Returns whether the node sends the chunk of `export` at `offset`.
fn continues(world: &mut World, client: u64, export: ExportId, offset: u64) -> bool {
    match ask_on(world, client, ExportStep::Read { export, offset }) {
        ResponseBody::ExportChunk { .. } => true,
        ResponseBody::Error(RequestError::Malformed(_)) => false,
        body => panic!("{body:?}"),
    }
}

fn is_busy(body: &ResponseBody) -> bool {
    matches!(body, ResponseBody::Error(RequestError::Busy { .. }))
}

fn running(world: &mut World) -> u64 {
    let resources = world.peek_status(0).resources;
    resources.iter().find(|resource| resource.name == "exports").expect("exports have a limit").used
}

#[test]
fn backup_needs_no_disk_space_and_holds_the_state_at_its_start() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let hash = world.node(0).state().hash_at(Revision(0), &mut 0);
    let revision = world.node(0).state().revision();
    let on_disk = world.snapshot_index(0);
    world.free[0].set(0);
    let id = begin(&mut world, 10);
    assert_eq!(world.snapshot_index(0), on_disk);
    world.free[0].set(1 << 30);
    world.put_numbers(40..120);

    let mut file = Vec::new();
    loop {
        let step = ExportStep::Read { export: id, offset: file.len() as u64 };
        let response = ask_on(&mut world, 10, step);
        assert_eq!(ask_on(&mut world, 11, step), response, "each chunk is repeated, even the last");
        let ResponseBody::ExportChunk { remaining_bytes, chunk, .. } = response else {
            panic!("{response:?}")
        };
        file.extend_from_slice(&chunk);
        if remaining_bytes == 0 {
            break;
        }
    }
    let backup = EtcdSnapshot::read(Cursor::new(file)).unwrap();
    assert!(backup.has_checksum);
    assert_eq!(backup.revision, revision);
    assert_eq!(backup.state.hash_at(Revision(0), &mut 0), hash);
    assert_eq!(backup.cluster, world.node(0).state().cluster());
}

#[test]
fn chunk_reports_the_revision_of_its_file_and_not_of_later_writes() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let revision = world.node(0).state().revision();
    let export = begin(&mut world, 10);
    world.put_numbers(40..50);
    send(&mut world, 10, ExportStep::Read { export, offset: 0 });
    world.settle();
    assert_eq!(world.response(10).unwrap().1.revision, revision);
}

#[test]
fn backup_whose_connection_has_closed_gives_way_to_a_new_one_at_the_limit() {
    let mut world = World::bootstrapped_with(1, TINY);
    let [moved, abandoned, spared, _] = [10, 11, 12, 13].map(|client| begin(&mut world, client));
    world.node(0).on_client_gone(ClientConnection(10));
    assert!(continues(&mut world, 20, moved, 0));
    assert!(is_busy(&ask_on(&mut world, 14, ExportStep::Begin)));
    // The grace counts from the close of the connection, and not from the last request.
    world.pass(3_000);
    world.node(0).on_client_gone(ClientConnection(11));
    world.node(0).on_client_gone(ClientConnection(12));
    assert!(is_busy(&ask_on(&mut world, 15, ExportStep::Begin)));
    world.pass(3_000);
    begin(&mut world, 16);
    assert!(continues(&mut world, 22, spared, 0));
    assert!(continues(&mut world, 20, moved, 0) && !continues(&mut world, 21, abandoned, 0));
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
    assert!(is_busy(&ask_on(&mut world, 105, ExportStep::Begin)));
}

#[test]
fn one_backup_runs_while_memory_is_low_and_an_idle_one_gives_way() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let [id, ..] = [10, 11, 12].map(|client| begin(&mut world, client));
    world.set_memory_percent(0, 99);
    assert_eq!(running(&mut world), 1);
    assert!(continues(&mut world, 10, id, CHUNK));
    assert!(is_busy(&ask_on(&mut world, 11, ExportStep::Begin)));
    world.pass(1_000);
    begin(&mut world, 11);
    assert!(!continues(&mut world, 10, id, 2 * CHUNK));
}

#[test]
fn backups_are_limited_resume_on_another_connection_and_are_released_on_request() {
    let mut world = World::bootstrapped_with(1, TINY);
    let [resumed, ended, ..] = [10, 11, 12, 13].map(|client| begin(&mut world, client));
    assert!(is_busy(&ask_on(&mut world, 14, ExportStep::Begin)));
    assert_eq!(
        ask_on(&mut world, 11, ExportStep::End { export: ended }),
        ResponseBody::ExportEnded
    );
    assert!(!continues(&mut world, 11, ended, 0));
    begin(&mut world, 14);

    assert!(continues(&mut world, 10, resumed, CHUNK));
    send(&mut world, 10, ExportStep::Read { export: resumed, offset: 2 * CHUNK });
    world.node(0).on_client_gone(ClientConnection(10));
    world.pass(2_000);
    for offset in [0, CHUNK + 1, 4 * CHUNK, u64::MAX] {
        assert!(!continues(&mut world, 20, resumed, offset), "{offset}");
    }
    assert!(
        continues(&mut world, 20, resumed, 2 * CHUNK)
            && continues(&mut world, 20, resumed, 3 * CHUNK)
    );
}

#[test]
fn idle_backup_expires_and_slow_backup_continues() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.put_numbers(1..40);
    let [id, idle] = [10, 11].map(|client| begin(&mut world, client));
    for chunks in 1..=2 {
        world.pass(29_000);
        assert!(continues(&mut world, 10, id, chunks * CHUNK));
    }
    assert_eq!(running(&mut world), 1);
    assert!(!continues(&mut world, 11, idle, CHUNK));
    assert_eq!(running(&mut world), 1, "no new backup begins");
}

#[test]
fn abandoned_backups_queue_a_limited_number_of_jobs() {
    let mut world = World::bootstrapped_with(1, TINY);
    world.free[0].set_stalled(true);
    for client in 100..110 {
        send(&mut world, client, ExportStep::Begin);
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
