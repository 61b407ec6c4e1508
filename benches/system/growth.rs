//! Measures how performance scales with more clients, larger values, more nodes, more keys and idle
//! connections.
//!
//! `cargo bench --bench system -- growth` prints Markdown tables and takes about six minutes, or a few
//! seconds with `--quick`. `--keys N` sets the largest key count (default 1,000,000); 10 million keys need
//! about 10 GB of memory and five more minutes. A name prefix selects sweeps to run: `clients`, `values`,
//! `nodes`, `keys` or `idle`.
//!
//! Beyond its peak, throughput must stay above 80 % of that peak. A row below that is marked as a cliff.

use anyhow::{Context, Result};

use crate::deployment::{Deployment, figure};
use crate::machine::machine;

/// The limit on the total size of all values in the value-size sweep, in bytes.
const MAX_DATA: u64 = 64 << 20;
/// Throughput below this share of the peak counts as a cliff.
const LEAST_SHARE: f64 = 0.8;

/// The duration and size of the run.
struct Extent {
    is_quick: bool,
    max_keys: u64,
}

impl Extent {
    fn rounds(&self) -> usize {
        if self.is_quick { 1 } else { 3 }
    }

    /// Returns the option of `kv_client bench` that ends one measurement.
    fn length(&self) -> &'static str {
        if self.is_quick { "--count 100" } else { "--seconds 3" }
    }
}

/// One row of a result table.
struct Row {
    what: String,
    put: Measured,
    get: Measured,
    /// The resident memory of the largest node, in MiB.
    memory: u64,
}

struct Measured {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
}

type Sweep = fn(&Extent) -> Result<()>;

pub(crate) fn run(words: &[String]) -> Result<()> {
    let is_quick = words.iter().any(|word| word == "--quick" || word == "--test");
    let after = words.iter().position(|word| word == "--keys").map(|place| place + 1);
    let max_keys = after.map(|place| words.get(place).context("--keys N")?.parse().context("--keys N"));
    let extent = Extent {
        is_quick,
        max_keys: max_keys.transpose()?.unwrap_or(if is_quick { 10_000 } else { 1_000_000 }),
    };
    println!("{}. Nodes and load share it.", machine());
    println!(
        "Each load runs with {}. The defaults are 64 clients, 10,000 keys and values of 64 bytes.",
        extent.length()
    );
    println!("Clients: the median of {} rounds.", extent.rounds());
    let sweeps: [(&str, Sweep); 5] =
        [("clients", clients), ("values", values), ("nodes", nodes), ("keys", keys), ("idle", idle)];
    let names: Vec<&String> = words.iter().filter(|word| word.chars().all(char::is_alphabetic)).collect();
    let is_wanted = |name: &str| names.is_empty() || names.iter().any(|word| name.starts_with(word.as_str()));
    sweeps.into_iter().filter(|(name, _)| is_wanted(name)).try_for_each(|(_, sweep)| sweep(&extent))
}

fn clients(extent: &Extent) -> Result<()> {
    let nodes = Deployment::start()?;
    let counts: &[u32] = if extent.is_quick { &[64] } else { &[1, 4, 16, 64, 256, 1_024] };
    let row = |count: &u32| measure(&nodes, extent, count.to_string(), &format!("--clients {count}"));
    let round = |_| counts.iter().map(row).collect::<Result<Vec<_>>>();
    let rounds = (0..extent.rounds()).map(round).collect::<Result<Vec<_>>>()?;
    table("clients", &medians(rounds), true);
    Ok(())
}

/// Returns the median round for each row. A shared machine has slow moments, and a single one would look like
/// a cliff.
fn medians(rounds: Vec<Vec<Row>>) -> Vec<Row> {
    let mut rounds: Vec<_> = rounds.into_iter().map(Vec::into_iter).collect();
    let row = || -> Option<Row> {
        let measured: Vec<Row> = rounds.iter_mut().map(Iterator::next).collect::<Option<_>>()?;
        let what = measured[0].what.clone();
        let memory = measured[0].memory; // later rounds include memory left over from larger loads
        let (puts, gets) = measured.into_iter().map(|row| (row.put, row.get)).unzip();
        Some(Row { what, put: median(puts), get: median(gets), memory })
    };
    std::iter::from_fn(row).collect()
}

fn median(mut all: Vec<Measured>) -> Measured {
    all.sort_by(|one, other| one.per_second.total_cmp(&other.per_second));
    all.swap_remove(all.len() / 2)
}

fn values(extent: &Extent) -> Result<()> {
    let nodes = Deployment::start()?;
    let sizes: &[u64] = if extent.is_quick { &[16] } else { &[16, 256, 4 << 10, 64 << 10, 1 << 20] };
    let row = |size: &u64| {
        let keys = (MAX_DATA / size).min(10_000);
        measure(
            &nodes,
            extent,
            format!("{size} bytes"),
            &format!("--clients 16 --keys {keys} --value-bytes {size}"),
        )
    };
    let rows = sizes.iter().map(row).collect::<Result<Vec<_>>>()?;
    // Larger values are expected to lower the request rate, so do not check for a cliff.
    table("values, 16 clients", &rows, false);
    Ok(())
}

fn nodes(extent: &Extent) -> Result<()> {
    let counts: &[usize] = if extent.is_quick { &[5] } else { &[3, 5, 7] };
    let row = |count: &usize| {
        measure(&Deployment::start_with(*count)?, extent, format!("{count} nodes"), "--clients 64")
    };
    table("nodes", &counts.iter().map(row).collect::<Result<Vec<_>>>()?, false);
    Ok(())
}

fn keys(extent: &Extent) -> Result<()> {
    let powers = (4..).map(|power| 10_u64.pow(power)).take_while(|keys| *keys <= extent.max_keys);
    let row = |keys: u64| {
        let what = format!("{keys} keys");
        measure(&Deployment::start()?, extent, what, &format!("--clients 64 --keys {keys}"))
    };
    // A larger tree is deeper and misses the CPU caches more often, so a slowdown here is not a cliff.
    table("keys", &powers.map(row).collect::<Result<Vec<_>>>()?, false);
    Ok(())
}

fn idle(extent: &Extent) -> Result<()> {
    let nodes = Deployment::start()?;
    let counts: &[u32] = if extent.is_quick { &[100] } else { &[0, 1_000, 10_000] };
    let row = |count: &u32| {
        measure(&nodes, extent, format!("{count} idle"), &format!("--clients 64 --idle {count}"))
    };
    table("idle connections beside 64 busy ones", &counts.iter().map(row).collect::<Result<Vec<_>>>()?, true);
    Ok(())
}

/// Measures puts, and then gets of the same keys.
fn measure(nodes: &Deployment, extent: &Extent, what: String, words: &str) -> Result<Row> {
    eprintln!("{what}");
    let run = |op: &str, words: &str| -> Result<Measured> {
        let summary = nodes.bench(0, &format!("--op {op} {} {words}", extent.length()))?;
        let figure = |name| figure(&summary, name);
        Ok(Measured {
            per_second: figure("ops_per_s")?,
            p50_us: figure("p50_us")?,
            p99_us: figure("p99_us")?,
        })
    };
    let put = run("put", &format!("--fill {words}"))?;
    // The put run has already filled the keys.
    let get = run("get", words)?;
    Ok(Row { what, put, get, memory: nodes.largest_resident_mib()? })
}

/// Prints the rows. With `has_peak`, marks each row whose throughput is far below the best earlier row.
fn table(title: &str, rows: &[Row], has_peak: bool) {
    println!("\n| {title} | put/s | p50 us | p99 us | get/s | p50 us | p99 us | MiB | |");
    println!("|---|---:|---:|---:|---:|---:|---:|---:|---|");
    let (mut put_peak, mut get_peak) = (0.0_f64, 0.0_f64);
    for Row { what, put, get, memory } in rows {
        put_peak = put_peak.max(put.per_second);
        get_peak = get_peak.max(get.per_second);
        let is_less = put.per_second < LEAST_SHARE * put_peak || get.per_second < LEAST_SHARE * get_peak;
        let remark = if has_peak && is_less { "**cliff**: below 80 % of the peak" } else { "" };
        println!(
            "| {what} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {memory} | {remark} |",
            put.per_second, put.p50_us, put.p99_us, get.per_second, get.p50_us, get.p99_us,
        );
    }
}
