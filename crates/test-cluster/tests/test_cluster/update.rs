use std::assert_matches;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Waker};
use std::thread;

use kvstore_client::{AsyncClient, Error, Options, Rejection, Update};
use kvstore_test_cluster::TestCluster;

use crate::add::check_counting;
use crate::{LONG, SHORT, TestResult};

fn add_one(old: Option<&[u8]>) -> Option<String> {
    let count: u64 = str::from_utf8(old.unwrap_or(b"0")).ok()?.parse().ok()?;
    Some((count + 1).to_string())
}

#[test]
fn updates_are_linearizable_through_a_failover() {
    check_counting(|client| {
        client.update("count", add_one).unwrap().value.unwrap().parse().unwrap()
    });
}

#[test]
fn updates_of_one_client_take_turns_and_run_their_functions_once() -> TestResult {
    let cluster = TestCluster::start(1);
    let (client, runs) = (cluster.client().with_timeout(2 * LONG), AtomicUsize::new(0));
    let counted = |old: Option<&[u8]>| {
        runs.fetch_add(1, Relaxed);
        add_one(old)
    };
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..10).for_each(|_| _ = client.update("count", counted).unwrap()));
        }
    });
    assert_eq!((runs.into_inner(), client.get_text("count")?.value.as_deref()), (80, Some("80")));
    Ok(())
}

#[test]
fn update_overtakes_another_whose_function_is_slow() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let mut inner = None;
    let outer = client.update("count", |old| {
        inner.get_or_insert_with(|| client.with_timeout(10 * SHORT).update("count", add_one));
        add_one(old)
    })?;
    assert_eq!(inner.ok_or("it has run")??.value.as_deref(), Some("1"));
    assert_eq!(outer.value.as_deref(), Some("2"));
    Ok(())
}

#[test]
fn update_that_writes_nothing_does_not_rely_on_the_value_of_the_previous_one() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = AsyncClient::connect(Options::new([cluster.address(cluster.leader())]))?;
    let other = cluster.client();
    let context = &mut Context::from_waker(Waker::noop());
    let has_run = std::cell::Cell::new(false);
    let mut first = pin!(client.update("key", |_| {
        has_run.set(true);
        Some("first")
    }));
    // The first update's write is applied and replaced before the second one begins, but the first one
    // has not seen its response yet.
    while !has_run.get() {
        assert!(first.as_mut().poll(context).is_pending());
        thread::yield_now();
    }
    while other.get("key")?.value.is_none() {}
    other.put("key", "newer")?;
    let mut seen = None;
    {
        let mut second = pin!(client.update("key", |old| {
            seen = old.map(<[u8]>::to_vec);
            None::<&str>
        }));
        assert!(second.as_mut().poll(context).is_pending());
        while first.as_mut().poll(context).is_pending() {
            thread::yield_now();
        }
        while second.as_mut().poll(context).is_pending() {
            thread::yield_now();
        }
    }
    assert_eq!(seen.as_deref(), Some(&b"newer"[..]));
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
    assert_matches!(error, Error::Rejected { reason: Rejection::Invalid, .. }, "{error}");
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
