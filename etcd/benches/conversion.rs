//! Measures how long a conversion of three members pauses their clients, and how long a restart of
//! etcd does.
//!
//! Run `make conversion`. Each round stops etcd, converts its files, discards the result, and
//! starts etcd on the same files.

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{Parser, value_parser};
use kvstore_etcd_api::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use kvstore_testkit::bench_report::{machine, print_columns};

use crate::etcd::{self, Etcd, Program};
use crate::gateway::servers::NODES;
use crate::hosts::Hosts;

const VALUE_BYTES: usize = 2 << 10;
/// The number of puts in one transaction.
const TXN_PUTS: usize = 16;
/// The number of callers that load the data.
const WRITERS: usize = 16;

/// Compares the pause of a conversion with that of a restart of etcd.
#[derive(Debug, Parser)]
struct Options {
    /// The total sizes of the values
    #[arg(value_name = "MIB", default_values_t = [10, 100, 1024])]
    sizes: Vec<usize>,
    /// How often each size is measured
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Measures 1 MiB once, which only checks that the benchmark works
    #[arg(long, alias = "test")]
    quick: bool,
}

/// Measures each size, and prints one table of medians.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let options = Options::parse_from(["conversion".to_owned()].iter().chain(words));
    let (sizes, rounds) =
        if options.quick { (vec![1], 1) } else { (options.sizes, options.rounds) };
    let Some(version) = etcd::version() else { return Ok(()) };
    println!("{}. All members share this machine. The data is from {version}.", machine());
    let heading = ["values", "etcd stops", "etcd starts", "kv_etcd starts", "ratio of the pauses"];
    let mut lines = vec![heading.map(str::to_owned)];
    for mebibytes in sizes {
        let keys = (mebibytes << 20) / VALUE_BYTES;
        println!("\nwriting {keys} keys with {mebibytes} MiB of values");
        let mut cluster = Etcd::start_on(
            Hosts::default(),
            vec![format!("--quota-backend-bytes={}", 8_u64 << 30)],
        )?;
        load(&cluster, keys)?;
        let mut times =
            (0..rounds).map(|_| measure(&mut cluster, keys)).collect::<Result<Vec<_>>>()?;
        let [stop, restart, conversion] = [0, 1, 2].map(|column| {
            times.sort_by(|one, other| one[column].total_cmp(&other[column]));
            times[times.len() / 2][column]
        });
        let ratio = (stop + conversion) / (stop + restart);
        lines.push([
            format!("{mebibytes:4} MiB"),
            format!("{stop:5.2} s"),
            format!("{restart:5.2} s"),
            format!("{conversion:5.2} s"),
            format!("{ratio:.2}"),
        ]);
    }
    print_columns(&lines);
    Ok(())
}

/// Writes `keys` keys, in another order than that of their names.
fn load(cluster: &Etcd, keys: usize) -> Result<()> {
    let value: Bytes = (0..VALUE_BYTES).map(|_| rand::random::<u8>()).collect();
    let put = |number: usize| {
        let key = format!(
            "/registry/pods/default/workload-{:08x}",
            (number as u32).wrapping_mul(0x9e37_79b1)
        );
        let request = PutRequest { key: key.into(), value: value.clone(), ..PutRequest::default() };
        RequestOp { request_put: Some(Box::new(request)), ..RequestOp::default() }
    };
    thread::scope(|scope| {
        let mut writers = Vec::new();
        for writer in 0..WRITERS {
            let mut client = cluster.connect(writer % NODES).context("cannot connect to etcd")?;
            writers.push(scope.spawn(move || {
                for first in (writer * TXN_PUTS..keys).step_by(WRITERS * TXN_PUTS) {
                    if first > 0 && first % (1 << 16) == 0 {
                        println!("  {first} keys");
                    }
                    let success = (first..first + TXN_PUTS).map(put).collect();
                    client.call(&TxnRequest { success, ..TxnRequest::default() })?;
                }
                Ok(())
            }));
        }
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))
    })
}

/// Runs one round. Returns the seconds in which etcd stops, in which it starts, and in which
/// `kv_etcd` starts.
fn measure(cluster: &mut Etcd, keys: usize) -> Result<[f64; 3]> {
    cluster.settle()?;
    let began = Instant::now();
    cluster.terminate_all()?;
    let stop = began.elapsed().as_secs_f64();
    // A conversion does not change the bytes of etcd's files, so hard links preserve them.
    let directories = Vec::from_iter((0..NODES).map(|node| cluster.data_dir(node)));
    for directory in &directories {
        let status = Command::new("cp")
            .arg("-al")
            .arg(directory)
            .arg(directory.with_extension("etcd"))
            .status()?;
        ensure!(status.success(), "cannot link the files in {}", directory.display());
    }
    let conversion = start(cluster, Program::KvEtcd, keys)?;
    cluster.kill_all();
    for directory in &directories {
        fs::remove_dir_all(directory)?;
        fs::rename(directory.with_extension("etcd"), directory)?;
    }
    let restart = start(cluster, Program::Etcd, keys)?;
    println!(
        "  etcd stops in {stop:.2} s and starts in {restart:.2} s; kv_etcd starts in \
         {conversion:.2} s"
    );
    Ok([stop, restart, conversion])
}

/// Starts `program` on all members, and returns the seconds until each has acknowledged a put.
fn start(cluster: &mut Etcd, program: Program, keys: usize) -> Result<f64> {
    // The disk work of the previous step must not delay this one.
    rustix::fs::sync();
    cluster.program = program;
    let began = Instant::now();
    cluster.spawn_all()?;
    for node in 0..NODES {
        cluster.wait_for_put(node)?;
    }
    let seconds = began.elapsed().as_secs_f64();
    let all = RangeRequest {
        key: "/".into(),
        range_end: "0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    for node in 0..NODES {
        let count = cluster.connect(node).context("a member has exited")?.call(&all)?.count;
        ensure!(count == keys as i64, "{} has {count} keys instead of {keys}", program.name());
    }
    Ok(seconds)
}
