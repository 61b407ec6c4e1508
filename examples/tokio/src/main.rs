//! Uses the async client from tokio, on both of its schedulers, and checks the results.
//!
//!     cargo run --manifest-path examples/tokio/Cargo.toml 127.0.0.1:9001

use std::time::Duration;

use kvstore_client::{AsyncClient, Deadline, Error, KeyRange, Options, WatchOptions};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

const TTL: Duration = Duration::from_secs(600);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The client has its own thread, so it does not belong to any runtime.
    let client = AsyncClient::connect(Options::new(std::env::args().skip(1)))?;
    for (name, mut builder) in [
        ("current-thread", Builder::new_current_thread()),
        ("multi-thread", Builder::new_multi_thread()),
    ] {
        let runtime = builder.enable_time().build()?;
        runtime.block_on(watch_writes(&client))?;
        runtime.block_on(take_turns(&client))?;
        println!("{name}: the watch saw every write, and the lock changed hands");
    }
    Ok(())
}

/// Writes from many tasks, and receives each write from a watch.
async fn watch_writes(client: &AsyncClient) -> Result<(), Error> {
    let mut watcher = client.watch(KeyRange::prefix("tokio/"), WatchOptions::default()).await?;
    let mut tasks = JoinSet::new();
    for number in 0..100 {
        let client = client.clone();
        tasks.spawn(async move { client.put(format!("tokio/{number}"), "done").await });
    }
    let mut replies = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    replies.sort_by_key(|reply| reply.revision);
    for reply in replies {
        let changes = watcher.next().await.expect("a watch ends only after an error")?;
        assert_eq!(changes.revision, reply.revision);
    }
    Ok(())
}

/// Gives up on a held lock in two ways, and acquires it once it is free.
async fn take_turns(client: &AsyncClient) -> Result<(), Error> {
    let never = Deadline::never();
    let short = Duration::from_millis(100);
    let first = client.lock("tokio-lock", TTL, &never).await?;

    let late = client.lock("tokio-lock", TTL, &Deadline::after(short)).await;
    assert_eq!(late.err(), Some(Error::LockTimedOut));
    // `select!` drops the future that loses, which leaves the queue.
    tokio::select! {
        result = client.lock("tokio-lock", TTL, &never) => panic!("the wait ended with {result:?}"),
        () = tokio::time::sleep(short) => {}
    }

    // An abandoned waiter that had stayed in the queue would block this one for the whole TTL.
    let token = first.token();
    let deadline = Deadline::after(TTL / 20);
    let (second, ()) =
        tokio::try_join!(client.lock("tokio-lock", TTL, &deadline), first.release())?;
    assert!(token < second.token());
    second.release().await
}
