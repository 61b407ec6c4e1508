use std::time::Duration;

use kvstore_client::{Client, KeyValue};
use kvstore_test_cluster::TestCluster;
use kvstore_testkit::setup::eventually;

use crate::{LONG, SHORT, TestResult};

fn pair(client: &Client) -> Option<KeyValue> {
    client.get_pair("web").unwrap().value
}

fn await_value(client: &Client, value: Option<&str>) -> TestResult {
    Ok(eventually("the key's value", || {
        (client.get_text("web").ok()?.value.as_deref() == value).then_some(())
    })?)
}

#[test]
fn key_is_put_back_after_a_delete_a_revocation_and_an_expiry() -> TestResult {
    let cluster = TestCluster::start(3);
    let (client, service) = (cluster.client(), cluster.client());
    let registration = service.register("web", "a", Duration::from_secs(1))?;
    await_value(&client, Some("a"))?;
    client.delete("web")?;
    await_value(&client, Some("a"))?;
    _ = client.revoke_lease(pair(&client).map_or_default(|pair| pair.lease));
    await_value(&client, Some("a"))?;
    service.cut_off();
    await_value(&client, None)?;
    assert!(!registration.is_registered());
    service.heal();
    await_value(&client, Some("a"))?;
    registration.close()?;
    assert_eq!(pair(&client), None);
    Ok(())
}

#[test]
fn older_registration_neither_fights_for_the_key_nor_deletes_it_but_returns_after_the_newer()
-> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let [oldest, older, newer] =
        ["a", "b", "c"].map(|value| client.register("web", value, LONG).unwrap());
    await_value(&client, Some("c"))?;
    eventually("the older ones to notice", || {
        (!oldest.is_registered() && !older.is_registered()).then_some(())
    })?;
    let before = pair(&client);
    older.set_healthy(false);
    oldest.close()?;
    older.set_healthy(true);
    assert!(!older.wait_registered(SHORT));
    assert_eq!((pair(&client), older.error()), (before, None));

    newer.set_healthy(false);
    await_value(&client, Some("b"))?;
    newer.set_healthy(true);
    await_value(&client, Some("c"))?;
    drop(newer);
    await_value(&client, Some("b"))
}

#[test]
fn key_that_is_no_registration_is_reported_and_left_alone() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    client.put("web", "setting")?;
    let registration = client.register("web", "a", LONG)?;
    eventually("the error", || {
        (registration.error().is_some_and(|it| it.code() == "mismatch")).then_some(())
    })?;
    await_value(&client, Some("setting"))?;
    client.delete("web")?;
    assert!(registration.wait_registered(LONG));
    assert_eq!(registration.error(), None);
    Ok(())
}

#[test]
fn registration_begins_during_an_outage_and_rejects_only_its_arguments() -> TestResult {
    let cluster = TestCluster::start(1);
    let (client, id) = (cluster.client(), cluster.leader());
    cluster.kill(id);
    assert_eq!(client.register("", "a", LONG).unwrap_err().code(), "empty_key");
    assert_eq!(client.register("web", "a", SHORT).unwrap_err().code(), "ttl_out_of_range");
    let registration = client.register("web", "a", LONG)?;
    assert!(!registration.is_registered());
    cluster.restart(id);
    assert!(registration.wait_registered(LONG));
    Ok(())
}
