use std::assert_matches;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;

use kvstore_client::{Client, Consistency, Error, MirrorSnapshot, Put, Txn};
use kvstore_test_cluster::TestCluster;
use kvstore_testkit::setup::eventually;

use crate::{LONG, SHORT, TestResult};

fn contents(snapshot: &MirrorSnapshot) -> Vec<(&str, &str)> {
    snapshot.pairs().map(|it| (it.key_text().unwrap(), it.value_text().unwrap())).collect()
}

#[test]
fn mirror_shows_only_whole_revisions_through_a_failover() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    let set_both = |client: &Client, value: u32| {
        let put = |key| Put::new(key, value.to_string());
        client.txn(Txn::default().then(put("c/a")).then(put("c/b"))).unwrap();
    };
    set_both(&client, 0);
    let mirror = cluster.client().mirror("c/")?;
    let first = mirror.snapshot()?;
    thread::scope(|scope| -> TestResult {
        scope.spawn(|| {
            (1..20).for_each(|value| set_both(&client, value));
            cluster.kill(cluster.node_ids()[0]);
            (20..=40).for_each(|value| set_both(&client, value));
        });
        let mut seen = first.clone();
        while contents(&seen)[0].1 != "40" {
            let next = mirror.wait_for_change(&seen, LONG)?.expect("a change");
            assert!(next.revision() > seen.revision());
            assert_eq!(contents(&next)[0].1, contents(&next)[1].1);
            seen = next;
        }
        assert!(mirror.wait_for_change(&seen, SHORT)?.is_none());
        Ok(())
    })?;
    assert_eq!(contents(&first), [("c/a", "0"), ("c/b", "0")]);
    Ok(())
}

#[test]
fn mirror_shows_a_revision_of_many_steps_whole() -> TestResult {
    const KEYS: usize = 5_000;
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|number| Put::new(format!("c/{number}"), ""));
        client.txn(puts.fold(Txn::default(), Txn::then))?;
    }
    let mirror = client.mirror("c/")?;
    let full = mirror.snapshot()?;
    thread::scope(|scope| -> TestResult {
        scope.spawn(|| client.delete_range(kvstore_client::KeyRange::prefix("c/")).unwrap());
        while let count @ 1.. = mirror.snapshot()?.pairs().len() {
            assert_eq!(count, KEYS);
            thread::yield_now();
        }
        Ok(())
    })?;
    assert_eq!(full.pairs().len(), KEYS);
    Ok(())
}

#[test]
fn mirror_reloads_after_a_compaction_and_reports_its_connection() -> TestResult {
    let cluster = TestCluster::start(1);
    let (reader, writer, id) = (cluster.client(), cluster.client(), cluster.leader());
    writer.put("c/deleted", "old")?;
    let mirror = reader.mirror("c/")?;
    assert!(mirror.is_connected());

    // The restart closes the watch, and the cut keeps it from resuming before the compaction.
    cluster.kill(id);
    eventually("a lost connection", || (!mirror.is_connected()).then_some(()))?;
    reader.cut_off();
    cluster.restart(id);
    writer.delete("c/deleted")?;
    writer.put("c/added", "new")?;
    let revision = writer.put("other", "ignored")?.revision;
    writer.compact(revision)?;
    assert_eq!(contents(&mirror.snapshot()?), [("c/deleted", "old")]);

    reader.heal();
    assert_eq!(contents(&mirror.wait_for_revision(revision)?), [("c/added", "new")]);
    assert!(mirror.is_connected());
    // The revision also rises if only other keys change.
    let revision = writer.put("other", "ignored")?.revision;
    assert_eq!(mirror.wait_for_revision(revision)?.revision(), revision);
    Ok(())
}

#[test]
fn mirror_of_several_pages_starts_whole_while_every_revision_is_compacted() -> TestResult {
    let cluster = TestCluster::start(1);
    let (reader, writer) = (cluster.client(), cluster.client());
    for number in 0..24 {
        writer.put(format!("c/filler{number}"), vec![b'x'; 1 << 20])?;
    }
    // These two keys are on the first and the last page, and always have the same value.
    let put_both = |n: u32| {
        let [first, last] = ["c/a", "c/z"].map(|key| Put::new(key, n.to_string()));
        let revision = writer.txn(Txn::default().then(first).then(last)).unwrap().revision;
        writer.compact(revision).unwrap();
    };
    put_both(0);
    let snapshot = thread::scope(|scope| {
        let loading = scope.spawn(|| reader.with_timeout(LONG).mirror("c/")?.snapshot());
        (1..).take_while(|_| !loading.is_finished()).for_each(put_both);
        loading.join().unwrap()
    })?;
    let [first, last] = ["c/a", "c/z"].map(|key| snapshot.get(key).unwrap());
    assert_eq!((&first.value, first.mod_revision), (&last.value, snapshot.revision()));
    assert_eq!(snapshot.pairs().len(), 26);
    Ok(())
}

#[test]
fn mirror_reports_the_error_that_ends_its_watch() -> TestResult {
    let directory = || tempfile::TempDir::new();
    let (old, new, port) = (directory()?, directory()?, kvstore_local_cluster::free_ports(1)?);
    let start = |directory: &tempfile::TempDir| {
        let options = kvstore::NodeOptions::new(directory.path());
        kvstore::EmbeddedNode::start(options.with_listen_address(port[0].address()))
    };
    let node = start(&old)?;
    let mirror = node.client()?.mirror("c/")?;
    let seen = mirror.snapshot()?;
    drop(node);
    let _other_cluster = start(&new)?;
    let error = mirror.wait_for_change(&seen, LONG).unwrap_err();
    assert_matches!(error, Error::ClusterReplaced { .. }, "{error}");
    assert_eq!((mirror.snapshot().unwrap_err(), mirror.is_connected()), (error, false));
    Ok(())
}

#[test]
fn async_mirror_wakes_its_task() -> TestResult {
    fn block_on<T>(future: impl Future<Output = T> + Send) -> T {
        struct Notify(mpsc::Sender<()>);
        impl Wake for Notify {
            fn wake(self: Arc<Self>) {
                _ = self.0.send(());
            }
        }
        let (sender, woken) = mpsc::channel();
        let (waker, mut future) = (Waker::from(Arc::new(Notify(sender))), pin!(future));
        loop {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return output,
                Poll::Pending => woken.recv_timeout(LONG).expect("a wake-up"),
            }
        }
    }
    let cluster = TestCluster::start(1);
    let client = cluster.client().async_client();
    let snapshot = block_on(async {
        let mirror = client.mirror("c/").await?;
        let revision = client.update("c/key", |_| Some("value")).await?.revision;
        mirror.wait_for_revision(revision).await
    })?;
    assert_eq!(contents(&snapshot), [("c/key", "value")]);
    Ok(())
}

#[test]
fn stale_mirror_opens_without_a_leader_even_with_a_password_and_later_follows_again() -> TestResult
{
    let cluster = TestCluster::start(3);
    let open = cluster.client();
    open.add_user_with_prefix("app", Some(b"secret"), "c/", kvstore_client::Access::ReadWrite)?;
    open.enable_auth(Some(b"root"))?;
    let user = |password| cluster.client_with(|options| options.with_user("app", password));
    let writer = user("secret");
    writer.put("c/a", "old")?;
    assert!(
        user("secret")
            .with_consistency(Consistency::Stale)
            .mirror("c/")?
            .snapshot()?
            .get("c/a")
            .is_some()
    );
    let survivor = cluster.leader();
    let others = Vec::from_iter(cluster.node_ids().into_iter().filter(|id| *id != survivor));
    others.iter().for_each(|id| cluster.kill(*id));

    let (client, guesser) = (user("secret"), user("wrong"));
    assert!(client.with_timeout(SHORT).mirror("c/").unwrap_err().is_transient());
    let stale = client.with_consistency(Consistency::Stale);
    assert_eq!(stale.mirror("other/").unwrap_err().code(), "forbidden");
    assert_eq!(
        guesser.with_consistency(Consistency::Stale).get("c/a").unwrap_err().code(),
        "forbidden"
    );
    assert!(stale.with_timeout(SHORT).try_lock("c/job", LONG).is_err());
    let mirror = stale.mirror("c/")?;
    assert_eq!(
        (contents(&mirror.snapshot()?), mirror.is_connected()),
        (vec![("c/a", "old")], false)
    );

    others.iter().for_each(|id| cluster.restart(*id));
    let revision = writer.put("c/a", "new")?.revision;
    assert_eq!(mirror.wait_for_revision(revision)?.get_text("c/a")?, Some("new"));
    Ok(eventually("the connection", || (mirror.is_connected()).then_some(()))?)
}
