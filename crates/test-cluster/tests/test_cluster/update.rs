use std::thread;

use kvstore_client::{Error, Rejection, Update};
use kvstore_test_cluster::TestCluster;

use crate::{LONG, SHORT, TestResult};

fn add_one(old: Option<&[u8]>) -> Option<String> {
    let count: u64 = str::from_utf8(old.unwrap_or(b"0")).ok()?.parse().ok()?;
    Some((count + 1).to_string())
}

#[test]
fn concurrent_updates_lose_nothing_through_a_failover() -> TestResult {
    let cluster = TestCluster::start(3);
    thread::scope(|scope| {
        for worker in 0..4 {
            let (cluster, client) = (&cluster, cluster.client());
            scope.spawn(move || {
                for round in 0..10 {
                    client.update("count", add_one).unwrap();
                    if (worker, round) == (0, 3) {
                        cluster.kill(cluster.leader());
                    }
                }
            });
        }
    });
    assert_eq!(cluster.client().get_text("count")?.value.as_deref(), Some("40"));
    Ok(())
}

#[test]
fn update_notices_a_rewrite_of_the_same_value_and_keeps_the_lease() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let lease = client.grant_lease(LONG)?.value;
    client.put("count", "7")?;
    let mut runs = 0;
    let reply = client.update("count", |old| {
        runs += 1;
        if runs == 1 {
            client.put_with_lease("count", "7", lease).unwrap();
        }
        add_one(old)
    })?;
    assert_eq!((runs, reply.value.as_deref()), (2, Some("8")));
    let pair = client.get_pair("count")?.value.unwrap();
    assert_eq!((pair.value_text()?, pair.lease, pair.mod_revision), ("8", lease, reply.revision));

    let declined = client.update("count", |_| None::<&str>)?;
    assert_eq!((declined.value, declined.revision), (None, reply.revision));
    Ok(())
}

#[test]
fn update_that_always_conflicts_ends_with_a_definite_error() {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let result = client.with_timeout(4 * SHORT).update("key", |_| {
        client.put("key", "other").unwrap();
        Some("mine")
    });
    assert_eq!(result.unwrap_err(), Error::TimedOut);
}

#[test]
fn unknown_outcome_is_returned_with_the_write_that_resolves_it() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    client.lose_next_write_response();
    let mut runs = 0;
    let result = client.with_timeout(10 * SHORT).update("count", |old| {
        runs += 1;
        add_one(old)
    });
    let Err(Error::Unknown { identity: Some(id), update: Some(txn), .. }) = result else {
        panic!("{result:?}")
    };
    client.wait_until_cut_off();
    client.heal();
    let retry = client.with_write_id(id);
    let error = retry.update("count", add_one).unwrap_err();
    assert!(matches!(error, Error::Rejected { reason: Rejection::Invalid, .. }), "{error}");
    assert!(retry.txn(*txn)?.value.succeeded);
    assert_eq!((runs, client.get_text("count")?.value.as_deref()), (1, Some("1")));
    Ok(())
}

#[test]
fn value_that_is_not_text_gives_an_error_that_main_prints_readably() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    client.put("key", [0xff])?;
    let error = client.get_text("key").unwrap_err();
    assert_eq!(format!("{error:?}"), r#"the value of "key" is not UTF-8: read it as bytes"#);
    Ok(())
}

#[test]
fn function_of_an_update_can_delete_the_key_or_fail() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    client.put("stock", "2")?;
    let take_one = |old: Option<&[u8]>| -> Result<_, Box<dyn std::error::Error>> {
        let stock: u32 = str::from_utf8(old.ok_or("sold out")?)?.parse()?;
        Ok(if stock > 1 { Update::Put((stock - 1).to_string()) } else { Update::Delete })
    };
    assert_eq!(client.try_update("stock", take_one)?.value, Update::Put("1".to_owned()));
    assert_eq!(client.try_update("stock", take_one)?.value, Update::Delete);
    assert_eq!(client.try_update("stock", take_one).unwrap_err().to_string(), "sold out");
    assert_eq!(client.get("stock")?.value, None);
    Ok(())
}

#[test]
fn update_does_not_delete_a_value_that_it_has_not_seen() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    client.put("key", "old")?;
    let delete_old = |value: Option<&[u8]>| {
        client.put("key", "new")?;
        Ok::<_, Error>(if value == Some(b"old") { Update::<&str>::Delete } else { Update::Keep })
    };
    assert_eq!(client.try_update("key", delete_old)?.value, Update::Keep);
    Ok(())
}
