use std::assert_matches;
use std::time::Duration;

use kvstore_client::{Comparison, Error, KeyRange, StoreError, WatchOptions};
use kvstore_test_cluster::TestCluster;

use crate::{LONG, TestResult};

const HOUR: Duration = Duration::from_hours(1);

#[test]
fn ttl_can_be_read_changed_and_removed_and_outlasts_a_failover() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    assert_eq!((client.ttl("k")?.value, client.set_ttl("k", Some(HOUR))?.value), (None, false));
    assert_eq!(client.compare_and_set_with_ttl("k", None, "v", HOUR)?.value, Comparison::Set);
    cluster.kill(cluster.leader());
    assert_matches!(client.ttl("k")?.value, Some(left) if HOUR - LONG < left && left <= HOUR);
    assert!(client.set_ttl("k", None)?.value);
    assert_eq!(client.ttl("k")?.value, Some(Duration::MAX));

    let revision = client.put_with_ttl("k", "v", Duration::from_millis(500))?.revision;
    let options = WatchOptions::default().with_from(revision.next());
    client.watch(KeyRange::key("k"), options)?.next_timeout(LONG)?.expect("the key expires");
    assert_eq!(client.get("k")?.value, None);
    Ok(())
}

#[test]
fn ttl_of_a_locks_key_cannot_be_changed() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let lock = client.try_lock("job", LONG)?.expect("the lock is free");
    let error = Error::Store(StoreError::KeyHasLease(lock.lease()));
    assert_eq!(client.set_ttl(lock.key(), None), Err(error));
    Ok(lock.release()?)
}
