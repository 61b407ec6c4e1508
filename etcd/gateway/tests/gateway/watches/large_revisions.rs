//! Revisions that exceed one response, and the memory that their watchers share.

use super::*;

#[test]
fn watchers_share_one_copy_of_a_large_revision_and_each_gets_only_its_events() -> Result<()> {
    // With fewer, a second copy would fit in the margin that the check allows for buffers.
    let count: usize = 50_000;
    let name = |index: usize| format!("k{index:07}");
    let mut store = Store::start(1)?;
    for first in (0..count).step_by(500) {
        let puts = (first..first + 500).map(|index| Put::new(name(index), vec![index as u8; 2048]));
        store.client.txn(puts.fold(Txn::default(), Txn::then))?;
    }
    let open = |create| {
        let mut stream = store.stream()?;
        stream.create(create).map(|_| stream)
    };
    let whole = |fragment| WatchCreateRequest { prev_kv: true, fragment, ..all_keys() };
    let mut watchers = Vec::new();
    for fragment in [false, true].repeat(4) {
        watchers.push((open(whole(fragment))?, fragment, 0..count, true));
    }
    let stalled = open(whole(false))?;
    let before = store.gateway.peak_mib()?;
    let delete = DeleteRange::new(KeyRange::prefix("k"));
    let start_revision = store.client.txn(Txn::default().then(delete))?.revision.0.cast_signed();

    let check = |(stream, fragment, indexes, has_previous): &mut (
        WatchStream,
        bool,
        Range<usize>,
        bool,
    )| {
        let events = read_revision(stream, *fragment)?;
        ensure!(events.len() == indexes.len(), "{} events instead of {indexes:?}", events.len());
        for (event, index) in events.into_iter().zip(indexes.clone()) {
            let pair = event.kv.context("no pair")?;
            ensure!(pair.key == name(index) && pair.mod_revision == start_revision);
            ensure!(
                event.prev_kv.map(|pair| pair.value)
                    == has_previous.then(|| vec![index as u8; 2048].into())
            );
        }
        Ok(())
    };
    check(&mut watchers[0])?;
    // These begin while the others are in the middle of their responses.
    let late = |create| open(WatchCreateRequest { start_revision, ..create });
    let part = WatchCreateRequest {
        key: name(7).into(),
        range_end: name(count / 2).into(),
        ..whole(true)
    };
    watchers.push((late(whole(false))?, false, 0..count, true));
    watchers.push((late(part)?, true, 7..count / 2, true));
    watchers.push((late(all_keys())?, false, 0..count, false));
    let mut filtered =
        late(WatchCreateRequest { filters: vec![FilterType::Nodelete as i32], ..whole(false) })?;
    assert_eq!(filtered.events()?, []);
    // Each reader decodes a whole copy, so only a few run at a time.
    for group in watchers[1..].chunks_mut(2) {
        thread::scope(|scope| {
            let readers =
                Vec::from_iter(group.iter_mut().map(|watcher| scope.spawn(|| check(watcher))));
            readers
                .into_iter()
                .try_for_each(|reader| reader.join().expect("a reader does not panic"))
        })?;
    }
    let growth = store.gateway.peak_mib()? - before;
    let events_mib = (count as u64 * 2048) >> 20;
    eprintln!("the gateway grew from {before} MiB by {growth} MiB for {events_mib} MiB of values");
    ensure!(growth < events_mib * 5 / 4 + 64);

    drop(stalled);
    store.cluster.signal(0, Signal::KILL)?;
    store.cluster.wait_for_exit(0)?;
    store.cluster.start(0)?;
    let put = store.put(&name(7), "")?;
    for stream in watchers.iter_mut().map(|(stream, ..)| stream).chain([&mut filtered]) {
        assert_eq!(revisions(&stream.events()?), [put]);
    }
    Ok(())
}

#[test]
fn large_revisions_take_turns_at_their_limit_without_delaying_small_ones() -> Result<()> {
    let mut store = Store::start(1)?;
    store.gateway = Gateway::start_with(&store.cluster, &["--limit", "event-bytes=1"])?;
    let mut large = store.stream()?;
    let mut small = store.stream()?;
    small.create(key("small"))?;
    for index in 0..32 {
        store.put(&format!("{}{index}", ["a", "b"][index % 2]), vec![0; 1 << 20])?;
    }
    for (start, end) in [("a", "b"), ("b", "c")] {
        large.create(WatchCreateRequest { range_end: end.into(), prev_kv: true, ..key(start) })?;
    }
    let delete = DeleteRange::new(KeyRange::between("a", "c"));
    let deleted = store.client.txn(Txn::default().then(delete))?.revision.0.cast_signed();
    let put = store.put("small", "")?;
    assert_eq!(revisions(&small.events()?), [put]);
    let (events, progress) = large.events_until_progress()?;
    assert_eq!((revisions(&events), progress), (vec![deleted; 32], put));
    Ok(())
}

#[test]
fn caller_that_holds_its_share_of_large_revisions_does_not_delay_those_of_others() -> Result<()> {
    let mut store = Store::start(1)?;
    // One copy of 8 MiB uses up a caller's share, and a second would use up the limit.
    store.gateway = Gateway::start_with(&store.cluster, &["--limit", "event-bytes=9200000"])?;
    let delete_large = |prefix: &'static str| -> Result<i64> {
        (0..8).try_for_each(|index| {
            store.put(&format!("{prefix}{index}"), vec![0; 1 << 20]).map(drop)
        })?;
        let delete = DeleteRange::new(KeyRange::prefix(prefix));
        Ok(store.client.txn(Txn::default().then(delete))?.revision.0.cast_signed())
    };
    let first = delete_large("a")?;
    let second = delete_large("b")?;
    let until = |end: &'static str, revision| WatchCreateRequest {
        range_end: end.into(),
        prev_kv: true,
        fragment: true,
        ..key_from("a", revision)
    };
    let mut greedy = store.stream()?;
    greedy.create(until("b", first))?;
    assert!(greedy.next()?.fragment);
    let _unread = std::mem::replace(&mut greedy.stream, greedy.client.open()?);
    greedy.create(until("c", first))?;

    // Each needs its own copy, so the second follows the greedy caller's second request in any
    // case.
    for end in ["d", "e"] {
        let mut other = store.stream()?;
        other.create(until(end, second))?;
        assert_eq!(revisions(&read_revision(&mut other, true)?), [second; 8]);
    }
    let is_open =
        greedy.client.call(&RangeRequest { key: "a".into(), ..RangeRequest::default() }).is_ok();
    ensure!(is_open, "the others have waited until the greedy caller was closed");
    Ok(())
}
