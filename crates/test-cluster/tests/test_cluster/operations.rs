use std::assert_matches;
use std::fs;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use kvstore::{Condition, NodeErrorKind, NodeOptions, Restore};
use kvstore_client::{
    BackupError, BackupOptions, Deadline, Error, MemberChange, MemberRole, NodeId, Rejection,
};
use kvstore_test_cluster::TestCluster;
use tempfile::TempDir;

use crate::{LONG, SHORT, TestResult};

fn wait_for(cluster: &TestCluster, id: NodeId, condition: &Condition) {
    cluster.wait_for_state(id, |state| state.condition == *condition);
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let (waker, mut future) = (Waker::from(Arc::new(Unpark(thread::current()))), pin!(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

#[test]
fn node_reports_what_it_needs_until_it_is_invited_or_replaced() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    let new = cluster.start_new_node();
    wait_for(&cluster, new, &Condition::NotInvited);
    let pending = client.change_members(&MemberChange::add_reader(new, cluster.address(new)))?;
    client.wait_for_change(pending.value, &Deadline::after(LONG))?;
    wait_for(&cluster, new, &Condition::Serving);
    assert_eq!(client.members()?.value.members[3].role, MemberRole::Reader);

    cluster.wipe(NodeId(3));
    cluster.restart(NodeId(3));
    wait_for(&cluster, NodeId(3), &Condition::NeedsReplacement);
    let pending = client.change_members(&MemberChange::replace(NodeId(3)))?;
    client.wait_for_change(pending.value, &Deadline::after(LONG))?;
    wait_for(&cluster, NodeId(3), &Condition::Serving);

    [2, 3].map(NodeId).into_iter().for_each(|id| cluster.kill(id));
    let missing = [2, 3].map(|id| cluster.address(NodeId(id))).to_vec();
    wait_for(&cluster, NodeId(1), &Condition::WaitingForMembers(missing));
    Ok(())
}

#[test]
fn node_reports_a_full_store_and_a_lost_directory() -> TestResult {
    let cluster = TestCluster::start_with(1, |options| options.with_memory_budget(16 << 20));
    let (client, id) = (cluster.client(), NodeId(1));
    let mut keys = (0..).map(|number| format!("key{number}"));
    for bytes in [1 << 20, 1 << 15, 1 << 10] {
        keys.find(|key| client.put(key, vec![0; bytes]).is_err());
    }
    wait_for(&cluster, id, &Condition::OutOfSpace);
    let state = cluster.state(id).ok_or("the node runs")?;
    assert!(state.is_serving && state.quota_bytes == 8 << 20 && state.used_bytes > 7 << 20);
    fs::rename(cluster.directory(id), cluster.directory(id).with_extension("moved"))?;
    wait_for(&cluster, id, &Condition::DirectoryLost);
    Ok(())
}

#[test]
fn leadership_is_transferred_and_a_removal_needs_force_to_give_up_the_spare_voter() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    assert_eq!(client.members()?.value.members.len(), 3);
    client.transfer_leadership(NodeId(2))?;
    // A node reports its state at the end of a turn, which can be after that turn's responses.
    cluster.wait_for_state(NodeId(2), |state| state.leader == Some(NodeId(2)));
    assert_eq!(cluster.leader(), NodeId(2));
    let error = client.change_members(&MemberChange::remove([NodeId(3)])).unwrap_err();
    assert_matches!(error, Error::Rejected { reason: Rejection::Members, .. }, "{error}");
    assert!(!error.to_string().contains("--"), "{error}");
    let pending = client.change_members(&MemberChange::force_remove([NodeId(3)]))?;
    client.wait_for_change(pending.value, &Deadline::after(LONG))?;
    wait_for(&cluster, NodeId(3), &Condition::Stopped);

    let pending =
        client.change_members(&MemberChange::add(NodeId(9), cluster.address(NodeId(3))))?;
    assert_eq!(
        client.wait_for_change(pending.value, &Deadline::after(SHORT)),
        Err(Error::TimedOut)
    );
    Ok(())
}

#[test]
fn cluster_with_authentication_grows_loses_a_disk_and_is_restored() -> TestResult {
    let files = TempDir::new()?;
    let (password, backup) = (files.path().join("password"), files.path().join("backup"));
    fs::write(&password, "secret")?;
    let secure = |options: NodeOptions| options.with_root_password_file(&password);
    let cluster = TestCluster::start_with(1, secure);
    let root = cluster.client_with(|options| options.with_user("root", "secret"));
    let first = root.put("key", "saved")?;
    // A node publishes its state at the end of a turn, which can be after the reply has arrived.
    let saved_bytes = cluster.wait_for_state(first.node, |state| state.used_bytes > 0).used_bytes;
    assert!(cluster.client().get("key").is_err());
    let [_, third] = [(); 2].map(|()| cluster.add_node(&root));
    let leader = cluster.leader();
    cluster.wipe(leader);
    cluster.replace_node(leader, &root);
    root.backup(&backup, BackupOptions::default())?;
    let last = root.put("key", "latest")?;
    // The size shows that the third node has the last write: "latest" is a byte longer than "saved".
    cluster.wait_for_state(third, |state| state.used_bytes == saved_bytes + 1);
    cluster.node_ids().into_iter().for_each(|id| cluster.kill(id));

    for (source, expected) in [(backup, "saved"), (cluster.directory(last.node), "latest")] {
        let restored = TestCluster::start_restored(&Restore::new(source), secure);
        let root = restored.client_with(|options| options.with_user("root", "secret"));
        restored.add_node(&root);
        let reply = root.get_text("key")?;
        assert!(reply.value.as_deref() == Some(expected) && reply.revision > last.revision);
    }
    Ok(())
}

#[test]
fn backup_and_restore_overwrite_nothing() -> TestResult {
    let (cluster, files) = (TestCluster::start(1), TempDir::new()?);
    let (client, file) = (cluster.client().async_client(), files.path().join("backup"));
    let backup = |options| block_on(client.backup(&file, options));
    let bytes = backup(BackupOptions::default())?.value.bytes;
    assert_eq!(fs::metadata(&file)?.len(), bytes);
    assert_matches!(backup(BackupOptions::default()), Err(BackupError::Exists(_)));
    backup(BackupOptions::default().with_replace(true))?;
    assert_eq!(fs::read_dir(&files)?.count(), 1);

    cluster.kill(NodeId(1));
    let restore = |into| Restore::new(&file).run(&NodeOptions::new(into)).unwrap_err().kind();
    assert_eq!(restore(cluster.directory(NodeId(1))), NodeErrorKind::DirectoryNotEmpty);
    fs::File::options().write(true).open(&file)?.set_len(bytes - 1)?;
    assert_eq!(restore(files.path().join("new")), NodeErrorKind::UnusableBackup);
    assert!(!files.path().join("new").exists());
    Ok(())
}
