//! Compares three embedded nodes with three nodes of Hiqlite, called from a follower's client on
//! tokio. Run it with `make embedded`.

mod stores;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{array, env};

use anyhow::{Context, Result, bail, ensure};
use hiqlite::LogSync;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

use self::stores::{Call, Hiqlite, Kvstore, Store};

const STORES: [&str; 3] = ["kvstore", "hiqlite", "hiqlite-default"];
/// The name, the call and the number of tasks of each row.
const ROWS: [(&str, Call, usize); 10] = [
    ("Put of 64 bytes", Call::Put, 1),
    ("Put of 64 bytes", Call::Put, 64),
    ("Stale get", Call::StaleGet, 1),
    ("Stale get", Call::StaleGet, 64),
    ("One counter by add", Call::Add, 1),
    ("One counter by add", Call::Add, 64),
    ("One counter by update", Call::Update, 1),
    ("One counter by update", Call::Update, 64),
    ("One lock", Call::Lock, 1),
    ("One lock", Call::Lock, 64),
];
const ROW_TIME: Duration = Duration::from_secs(1);
/// How often each store is measured. The speed of a shared machine drifts within minutes, so the
/// stores take turns.
const ROUNDS: usize = 5;

/// The speed of one store in one row.
#[derive(Clone, Copy)]
struct Speed {
    calls_per_second: f64,
    /// The CPU time of a call, in the client and all three nodes together.
    cpu_micros: f64,
}

fn main() -> Result<()> {
    match env::args().nth(1) {
        Some(store) => measure_store(&store),
        None => compare(),
    }
}

/// Measures each store in a process of its own, so that it pays only for its own threads.
fn compare() -> Result<()> {
    let mut runs = STORES.map(|_| Vec::new());
    for round in 1..=ROUNDS {
        eprintln!("round {round} of {ROUNDS}");
        for (store, runs) in STORES.iter().zip(&mut runs) {
            runs.push(run_child(store)?);
        }
    }
    let [ours, synced, default] = runs.map(median_speeds);
    println!("Each rate is the median of {ROUNDS} rounds, and has the CPU time of that round.");
    println!("kvstore and Hiqlite sync each write on a majority before they respond.");
    println!("Hiqlite's default responds first, and syncs every 200 ms.");
    println!("Both release a lock in the background. Hiqlite has no update, so it adds instead.\n");
    println!("{:27}{:^33}{:^30}", "", "Calls per second", "CPU time of a call, µs");
    let stores = format!("{:>11}{:>11}{:>11}", "kvstore", "Hiqlite", "default");
    println!("{:22}Tasks{stores}{stores}{:>14}{:>14}", "Call", "× Hiqlite", "× default");
    for (row, (name, _, tasks)) in ROWS.iter().enumerate() {
        let speeds = [ours[row], synced[row], default[row]];
        let rates = speeds.map(|speed| format!("{:11.0}", speed.calls_per_second)).concat();
        let times = speeds.map(|speed| format!("{:11.1}", speed.cpu_micros)).concat();
        let ratio = |peer: Speed| ours[row].calls_per_second / peer.calls_per_second;
        let ratios = format!("{:14.2}{:14.2}", ratio(synced[row]), ratio(default[row]));
        println!("{name:22}{tasks:5}{rates}{times}{ratios}");
    }
    Ok(())
}

/// Returns for each row the speed of the run that had the median rate in that row.
fn median_speeds(mut runs: Vec<[Speed; ROWS.len()]>) -> [Speed; ROWS.len()] {
    array::from_fn(|row| {
        runs.sort_by(|a, b| a[row].calls_per_second.total_cmp(&b[row].calls_per_second));
        runs[runs.len() / 2][row]
    })
}

fn run_child(store: &str) -> Result<[Speed; ROWS.len()]> {
    // The system's temporary directory may be in memory, where a sync costs nothing.
    let directory = tempfile::tempdir_in(env::current_exe()?.with_file_name(""))?;
    let mut command = Command::new(env::current_exe()?);
    let output = command.arg(store).current_dir(&directory).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the run of {store} has failed");
    let text = String::from_utf8(output.stdout)?;
    let numbers = text.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    ensure!(numbers.len() == 2 * ROWS.len(), "the run of {store} has printed {text}");
    Ok(array::from_fn(|row| Speed {
        calls_per_second: numbers[2 * row],
        cpu_micros: numbers[2 * row + 1],
    }))
}

#[tokio::main]
async fn measure_store(store: &str) -> Result<()> {
    eprintln!("starting {store}");
    match store {
        "kvstore" => measure_rows(Kvstore::start()?).await,
        "hiqlite" => measure_rows(Hiqlite::start(Some(LogSync::Immediate)).await?).await,
        "hiqlite-default" => measure_rows(Hiqlite::start(None).await?).await,
        _ => bail!("unknown store {store:?}: give one of {STORES:?}, or no argument"),
    }
}

async fn measure_rows(store: impl Store) -> Result<()> {
    for (name, call, tasks) in ROWS {
        eprintln!("  {name}, tasks: {tasks}");
        let speed = measure(&store, call, tasks).await.context(name)?;
        println!("{} {}", speed.calls_per_second, speed.cpu_micros);
    }
    // Hiqlite's tasks complain if their runtime ends before them.
    std::process::exit(0)
}

/// Lets each of `tasks` tasks repeat `call` for [`ROW_TIME`].
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
async fn measure(store: &impl Store, call: Call, tasks: usize) -> Result<Speed> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let (began, cpu_before) = (Instant::now(), cpu_time()?);
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let (store, key) = (store.clone(), format!("key-{task}"));
        running.spawn(async move {
            let mut calls = 0_u32;
            while began.elapsed() < ROW_TIME {
                store.call(call, &key).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        });
    }
    let calls = f64::from(running.join_all().await.into_iter().sum::<Result<u32>>()?);
    Ok(Speed {
        calls_per_second: calls / began.elapsed().as_secs_f64(),
        cpu_micros: (cpu_time()? - cpu_before).as_secs_f64() * 1e6 / calls,
    })
}
