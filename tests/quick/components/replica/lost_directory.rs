//! Tests replicas whose data directories are deleted, moved or replaced while they run.

use std::fs;
use std::os::unix::fs::symlink;

use kvstore_protocol::client::{ExportStep, WarningKind};

use super::*;

impl World {
    pub(super) fn data(&self, node: usize) -> PathBuf {
        self.directory.path().join(node.to_string())
    }

    /// Moves the directory of `node` away, and lets the node notice that.
    pub(super) fn hide_directory(&mut self, node: usize) {
        fs::rename(self.data(node), self.data(9)).unwrap();
        assert_eq!(self.check_directories(), [node]);
    }

    /// Undoes [`Self::hide_directory`].
    pub(super) fn return_directory(&mut self, node: usize) {
        fs::rename(self.data(9), self.data(node)).unwrap();
        self.check_directories();
        assert!(self.check_directories().is_empty());
    }

    /// Lets every node check its directory once, and returns those that report it as lost.
    fn check_directories(&mut self) -> Vec<usize> {
        for node in self.running() {
            self.node(node).check_directory();
        }
        self.settle();
        let running = self.running();
        let is_lost = |node: &usize| {
            let warnings = self.peek_status(*node).warnings;
            warnings.iter().any(|warning| warning.kind == WarningKind::LostDirectory)
        };
        running.into_iter().filter(is_lost).collect()
    }
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        _ = fs::remove_file(to.join(file.file_name()));
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Promise: Fail-stop on disk errors.
#[test]
fn leader_steps_down_however_its_directory_is_lost() {
    let losses: [fn(&Path, &Path); 5] = [
        |data, _| fs::remove_dir_all(data).unwrap(),
        |data, aside| fs::rename(data, aside).unwrap(),
        |data, aside| {
            fs::rename(data, aside).unwrap();
            copy_files(aside, data);
        },
        |data, aside| {
            fs::rename(data, aside).unwrap();
            fs::write(data, "").unwrap();
        },
        // The directory stays, but its files are replaced by copies.
        |data, aside| {
            copy_files(data, aside);
            copy_files(aside, data);
        },
    ];
    for lose in losses {
        let mut world = World::bootstrapped(3);
        assert!(world.check_directories().is_empty());
        lose(&world.data(0), &world.data(9));
        assert_eq!(world.check_directories(), [0]);
        assert_eq!(world.leader(), None);
        world.time_until(500, |world| world.leader().is_some());
        assert_eq!(world.call_within(0, put(1, "key", "value")), written(false));
        assert_eq!((world.node(0).leader(), world.node(0).raft().term()), (None, Term(1)));
    }
}

#[test]
fn follower_neither_acknowledges_nor_votes_until_its_directory_is_moved_back() {
    let mut world = World::bootstrapped(3);
    world.kill(2);
    fs::rename(world.data(1), world.data(9)).unwrap();
    assert_eq!(world.check_directories(), [1]);
    world.ask(0, 1, put(1, "key", "value"));
    world.wait(3_000);
    assert!(world.response(1).is_none());
    assert_eq!((world.leader(), world.node(0).raft().term()), (None, Term(1)));

    fs::rename(world.data(9), world.data(1)).unwrap();
    world.check_directories();
    assert!(world.check_directories().is_empty());
    world.time_until(1_000, |world| world.leader().is_some());
    assert_eq!(world.call_within(0, put(2, "key", "value")), written(false));
}

#[test]
fn node_writes_to_its_moved_directory_and_not_to_the_copy_in_its_place() {
    let mut world = World::bootstrapped(1);
    let (data, aside) = (world.data(0), world.data(9));
    fs::rename(&data, &aside).unwrap();
    copy_files(&aside, &data);
    let count_files = || fs::read_dir(&data).unwrap().count();
    let copied = count_files();
    world.put_values(1..31, 10_000);
    world.snapshot_now(0);
    assert_eq!((world.check_directories(), count_files()), (vec![0], copied));

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&aside, &data).unwrap();
    world.kill(0);
    world.restart(0);
    world.wait(300);
    assert_eq!(world.node(0).state().key_count(), 30);
}

#[test]
fn symbolic_links_other_errors_and_a_deleted_lock_file_are_no_loss() {
    let mut world = World::bootstrapped(1);
    let (data, aside) = (world.data(0), world.data(9));
    fs::remove_file(data.join("lock")).unwrap();
    fs::rename(&data, &aside).unwrap();
    // The first link is a loop, so looking up any file fails.
    for target in [&data, &aside] {
        symlink(target, &data).unwrap();
        assert!(world.check_directories().is_empty());
        fs::remove_file(&data).unwrap();
    }
    assert_eq!(world.check_directories(), [0]);
}

#[test]
fn nodes_outlive_failed_writes_to_deleted_directories_and_export_all_acknowledged_writes() {
    for (count, has_snapshot) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut world = World::bootstrapped(count);
        // The followers do not learn that the last put is committed.
        world.put_values(1..4, 10);
        for node in 0..count {
            fs::remove_dir_all(world.data(node)).unwrap();
        }
        // Neither a snapshot nor a new segment can be created.
        let large = put(4, "large", &"x".repeat(100_000));
        world.ask(0, 4, if has_snapshot { RequestBody::Snapshot } else { large });
        world.settle();
        assert_eq!(world.leader(), None, "the failure is noticed without a check");
        assert_eq!(world.check_directories().len(), count);
        world.step(30_000);
        for node in 0..count {
            let now = world.now;
            assert_eq!(world.node(node).verdict(now).restart_reason(), None);
            let exported = world.export_locally(node);
            assert!(exported.get(b"key3").is_some(), "node {node} of {count}");
        }
    }
}

#[test]
fn cut_off_node_exports_its_data_only_while_its_directory_is_lost() {
    let mut world = World::bootstrapped(3);
    world.put_values(1..4, 10);
    world.kill(0);
    world.kill(1);
    world.wait(3_000);
    let assert_refused = |world: &mut World| {
        world.ask(2, 99, RequestBody::Export(ExportStep::BeginLocal));
        world.settle();
        let body = world.response(99).unwrap().1.body;
        let ResponseBody::Error(RequestError::Malformed(why)) = body else { panic!("{body:?}") };
        assert!(why.contains("may lack acknowledged writes"), "{why}");
    };
    assert_refused(&mut world);
    world.hide_directory(2);
    assert_eq!(world.export_locally(2).key_count(), 3);
    world.return_directory(2);
    assert_refused(&mut world);
}

#[test]
fn missing_file_is_fatal_once_the_directory_proves_to_be_in_place() {
    let mut world = World::bootstrapped(1);
    world.put_values(1..4, 10_000);
    fs::remove_file(world.data(0).join("spare.wal")).unwrap();
    world.ask(0, 4, put(4, "large", &"x".repeat(40_000)));
    world.settle();
    assert_eq!(world.check_directories(), [0]);
    let (now, replica) = (world.now, world.nodes[0].as_mut().unwrap());
    replica.check_directory();
    let mut turns = (0..2).map(|_| replica.process_ready(now, &mut || now, &mut world.network));
    assert!(turns.find_map(Result::err).is_some_and(|error| error.path.ends_with("spare.wal")));
}
