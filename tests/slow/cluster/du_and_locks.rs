//! Tests `kv_client du` and `kv_client locks` with native clients. The tests of `kv_etcd` cover
//! etcd's clients and authentication.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use kvstore::client::{Deadline, Error, Put, StoreError, Txn};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::{CALM, bootstrapped, bootstrapped_with, client_of, eventually, kv};
use serde_json::{Value, json};

/// The TTL of a lease that is not renewed during a test.
const HOUR: Duration = Duration::from_secs(3_600);

fn prefixes(level: &Value) -> Vec<&str> {
    let rows = level["rows"].as_array().into_iter().flatten();
    rows.filter_map(|row| row["prefix"].as_str()).collect()
}

#[test]
fn du_descends_to_the_prefix_that_has_filled_the_quota() -> Result<()> {
    let cluster = bootstrapped_with(1, &[&CALM[..], &["--max-data-bytes", "4194304"]].concat())?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    client.put("/registry/pods/web", "")?;
    client.put("/registry/line\nbreak", "")?;
    let mut stored = 0;
    loop {
        match client.put(format!("/registry/events/{stored:03}"), vec![0; 256 << 10]) {
            Ok(_) => stored += 1,
            Err(Error::Store(StoreError::QuotaExceeded { .. })) => break,
            Err(error) => return Err(error.into()),
        }
    }

    let report = kv(&cluster, 0, "--json du --limit 3")?.json();
    let [registry, events] = &report["levels"].as_array().unwrap()[..] else { panic!("{report}") };
    assert_eq!(registry["prefix"], "/registry/");
    assert_eq!(prefixes(registry)[0], "/registry/events/");
    assert_eq!((prefixes(events).len(), &events["other"]["keys"]), (3, &json!(stored - 3)));
    assert_eq!(registry["total"]["live_bytes"], report["store"]["live_bytes"]);
    assert_eq!(registry["total"]["history_bytes"], report["store"]["history_bytes"]);
    assert_eq!(report["store"]["quota_bytes"], 4 << 20);

    let output = kv(&cluster, 0, "du")?;
    let expected = [
        "   /registry/events/000\n",
        r"$'/registry/line\nbreak'",
        "% of the quota of 4.0 MiB",
        "WARNING: the data has reached the quota",
    ];
    for part in expected {
        assert!(output.text().contains(part), "{}", output.text());
    }
    Ok(())
}

#[test]
fn du_skips_a_level_only_if_all_its_pages_have_one_prefix() -> Result<()> {
    // These keys need several pages.
    const KEYS: u64 = 1_500;
    let cluster = bootstrapped(1)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    let put = |number| Put::new(format!("/app/jobs/{number:04000}"), "");
    client.txn((0..KEYS).map(put).fold(Txn::default(), Txn::then))?;
    let levels = || -> Result<Value> {
        let report = kv(&cluster, 0, "--json du")?.json();
        let levels = report["levels"].as_array().into_iter().flatten();
        Ok(levels.map(|level| json!([level["prefix"], level["total"]["changes"]])).collect())
    };
    assert_eq!(levels()?, json!([["/app/jobs/", KEYS]]));

    // Only the history has this key, and it comes after all the others.
    client.put("/app/last", "")?;
    client.delete("/app/last")?;
    assert_eq!(levels()?, json!([["/app/", KEYS + 2], ["/app/jobs/", KEYS]]));
    Ok(())
}

#[test]
fn du_finds_deleted_keys_in_the_history() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    client.put("config/large", vec![0; 10_000])?;
    client.put("jobs/done", vec![0; 50_000])?;
    client.delete("jobs/done")?;
    let report = kv(&cluster, 0, "--json du")?.json();
    let level = &report["levels"][0];
    assert_eq!(prefixes(level), ["jobs/", "config/"]);
    assert_eq!([&level["rows"][0]["keys"], &level["rows"][0]["changes"]], [0, 2]);
    assert_eq!(
        prefixes(&kv(&cluster, 0, "--json du config")?.json()["levels"][0]),
        ["config/large"]
    );
    Ok(())
}

#[test]
fn locks_shows_the_address_of_a_holder_and_its_waiter() -> Result<()> {
    let cluster = bootstrapped(1)?;
    assert_eq!(kv(&cluster, 0, "locks")?.stderr, "kv_client: no lock is held\n");
    let first = client_of(&cluster, &[0], TIMEOUT)?;
    let second = client_of(&cluster, &[0], TIMEOUT)?;
    let leader = first.campaign("primary", "db-1\x1b", HOUR, &Deadline::never())?;
    let waiter = thread::spawn(move || second.lock("primary", HOUR, &Deadline::never()));
    let lock = eventually("a waiter", || {
        Some(kv(&cluster, 0, "--json locks").ok()?.json()).filter(|lock| lock["waiter_count"] == 1)
    })?;
    let holder = &lock["holder"];
    assert_eq!([&lock["name"], &holder["value"]], ["primary", "db-1\x1b"]);
    assert_eq!(holder["lease"], leader.lease().to_string());
    assert_eq!([&holder["age_is_exact"], &holder["user"]], [&json!(true), &Value::Null]);
    let address = holder["address"].as_str().unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{lock}");
    assert_ne!(holder["address"], lock["waiters"][0]["address"]);
    let table = kv(&cluster, 0, "locks")?;
    for part in ["held, 1 waiting", "waiter 1", address, r"$'db-1\x1b'"] {
        assert!(table.text().contains(part), "{}", table.text());
    }

    leader.release()?;
    let next = waiter.join().expect("the waiter does not panic")?;
    let after = kv(&cluster, 0, "--json locks")?.json();
    assert_eq!(after["holder"]["lease"], next.lease().to_string());
    assert_eq!(after["holder"]["address"], lock["waiters"][0]["address"]);
    Ok(())
}

#[test]
fn locks_lists_any_leased_key_only_below_a_prefix() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let lease = kv(&cluster, 0, "lease grant --ttl 1h")?.text().trim().to_owned();
    for key in ["/service/db/leader", "/service/db/members/a"] {
        assert_eq!(kv(&cluster, 0, &format!("put {key} a --lease {lease}"))?.status, 0);
    }
    let all = kv(&cluster, 0, "--json locks")?;
    assert_eq!(all.json()["name"], "/service/db/leader");
    // The process that granted the lease has exited.
    assert!(all.json()["holder"]["address"].is_string(), "{all:?}");
    assert!(all.stderr.contains("other keys with a lease: 1"), "{all:?}");
    assert_eq!(kv(&cluster, 0, "--json locks /service/")?.text().lines().count(), 2);
    Ok(())
}

#[test]
fn both_commands_read_all_pages() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    let lease = client.grant_lease(HOUR)?.value;
    for numbers in [0..2_500, 2_500..5_000] {
        let puts = numbers.map(|n| Put::new(format!("flat-{n}"), "owner").with_lease(lease));
        client.txn(puts.fold(Txn::default(), Txn::then))?;
    }
    let report = kv(&cluster, 0, "--json du")?.json();
    let Value::Object(level) = &report["levels"][0] else { panic!("{report}") };
    assert_eq!([&level["total"]["keys"], &level["total"]["changes"]], [5_000, 5_000]);
    assert_eq!(level["other"]["rows"], 4_990);
    let locks = kv(&cluster, 0, "locks flat")?;
    assert_eq!(locks.text().lines().filter(|line| line.ends_with("  owner")).count(), 5_000);
    Ok(())
}
