//! Watches whose client has stopped reading.

use super::*;

/// etcd issue 15220. If the gateway kept what the reader has not taken, it would need 160 MiB.
#[test]
fn stalled_reader_takes_limited_memory_and_gets_all_events_before_the_progress() -> Result<()> {
    const WATCHES: usize = 80;
    let store = Store::start(1)?;
    let mut stalled = store.stream()?;
    let mut other = store.stream()?;
    (0..WATCHES).try_for_each(|_| stalled.create(key("k")).map(drop))?;
    other.create(key("idle"))?;
    let puts = store.put_large("k", 16)?;
    assert_eq!(Some(&other.events_until_progress()?.1), puts.last());

    stalled.send_progress()?;
    let mut received = BTreeMap::<i64, Vec<i64>>::new();
    loop {
        let response = stalled.next()?;
        if response.watch_id == -1 {
            break;
        }
        received.entry(response.watch_id).or_default().extend(revisions(&response.events));
    }
    assert_eq!(Vec::from_iter(received.into_values()), vec![puts; WATCHES]);
    let peak = store.gateway.peak_mib()?;
    ensure!(peak < 60, "the gateway used {peak} MiB");
    Ok(())
}

#[test]
fn stalled_watch_waits_for_credit_on_its_node_until_another_stream_needs_progress() -> Result<()> {
    let store = Store::start_with_one_loop()?;
    let mut stalled = store.stream()?;
    let mut reading = store.stream()?;
    stalled.create(key("k"))?;
    // Identical watches would share their credit.
    reading.create(all_keys())?;
    let mut puts = Vec::new();
    // This is more than the gateway holds for one stream.
    for _ in 0..64 {
        puts.extend(store.put_large("k", 1)?);
        assert_eq!(reading.next()?.events.len(), 1);
    }
    assert_eq!(store.node_watches(), Some(2));
    assert_eq!(reading.events_until_progress()?, (vec![], puts[63]));
    eventually("a suspended watch", || store.node_watches().filter(|count| *count == 1))?;
    assert_eq!(revisions(&stalled.events()?), puts);
    Ok(())
}

#[test]
fn large_revision_follows_the_unread_changes_of_a_stalled_watch() -> Result<()> {
    let store = Store::start(1)?;
    (0..8)
        .try_for_each(|index| store.put(&format!("large/{index}"), vec![0; 1 << 20]).map(drop))?;
    let mut stalled = store.stream()?;
    stalled.create(WatchCreateRequest { prev_kv: true, ..all_keys() })?;
    // The first event has 2 MiB, which fills the transport. So the second stays unread, and leaves
    // some credit.
    let mut expected = vec![store.put("large/0", vec![1; 1 << 20])?, store.put("small", "")?];
    let delete = DeleteRange::new(KeyRange::prefix("large/"));
    expected.extend([store.client.txn(Txn::default().then(delete))?.revision.0.cast_signed(); 8]);
    eventually("a suspended watch", || store.node_watches().filter(|count| *count == 0))?;
    assert_eq!(revisions(&stalled.events()?), expected);
    Ok(())
}

/// etcd issue 17529.
#[test]
fn stalled_watch_that_misses_a_compaction_is_cancelled_without_a_gap() -> Result<()> {
    let store = Store::start_with_one_loop()?;
    let mut stream = store.stream()?;
    stream.create(key("k"))?;
    let mut reading = store.stream()?;
    reading.create(key("k"))?;
    let mut puts = Vec::new();
    // The second stream shows that the gateway has received each change while the first was
    // stalled.
    for _ in 0..160 {
        puts.extend(store.put_large("k", 1)?);
        assert_eq!(reading.events()?.len(), 1);
    }
    store.compact(puts[159])?;
    // The node keeps the compacted changes for resuming watches until 32 MiB of others have
    // followed. Each of these counts twice, because the history also has the previous value.
    store.put_large("other", 160)?;
    let mut received = Vec::new();
    let cancellation = loop {
        match stream.next()? {
            response if response.canceled => break response,
            response => received.extend(revisions(&response.events)),
        }
        assert_ne!(received, puts, "the watch has missed nothing");
    };
    assert_eq!(received, puts[..received.len()]);
    assert_eq!(cancellation.compact_revision, puts[159]);
    Ok(())
}

#[test]
fn compaction_at_the_current_revision_does_not_cancel_a_watch_that_keeps_up() -> Result<()> {
    let store = Store::start(3)?;
    let mut stream = store.stream()?;
    let mut puts = Vec::new();
    stream.create(key("k"))?;
    stream.create(key("idle"))?;
    for _ in 0..50 {
        puts.push(store.put("k", "")?);
        store.compact(store.put("other", "")?)?;
    }
    assert_eq!(revisions(&stream.events()?), puts);
    Ok(())
}

/// etcd issue 15402.
#[test]
fn unread_ranges_do_not_block_a_watch_on_their_connection() -> Result<()> {
    let store = Store::start(1)?;
    (0..16).try_for_each(|key| store.put_large(&format!("large/{key}"), 1).map(drop))?;
    let mut stream = store.stream()?;
    stream.create(key("k"))?;
    let range = RangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..RangeRequest::default()
    };
    let mut unread = stream.client.open::<RangeRequest>()?;
    stream.client.send(&mut unread, &range)?;
    for _ in 0..10 {
        let put = store.put("k", "")?;
        assert_eq!(revisions(&stream.events()?), [put]);
    }
    Ok(())
}
