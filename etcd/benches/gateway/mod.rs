//! Runs etcd's Go client against three etcd members and against three nodes behind `kv_gateway`.
//!
//! Run `make shipped`, because cargo does not build another package's binary for a bench, and then
//! `cargo bench --profile dist --workspace --bench system -- gateway [PART...]`.
//!
//! `--help` lists the parts. Each part starts its own clusters and prints a table. A wrong result,
//! such as a missing event, fails the benchmark. So does a failed call where the docs promise that
//! none fails.
//!
//! The client is given all three members of etcd, or the one gateway. The exception is the
//! throughput, for which each caller connects to etcd's leader, so that etcd forwards nothing. A
//! killed member therefore takes an endpoint with it, and a killed node does not. The part
//! `gateway-kill` shows what losing an endpoint costs kvstore.
//!
//! The parts `leader-kill` and `leader-freeze` also measure etcd with `--heartbeat-interval 5
//! --election-timeout 25`, as "etcd, tuned". All other systems have their default settings.
//!
//! With `--kv-etcd`, three members of `kv_etcd` replace the nodes and the gateway. They get the
//! same flags as etcd's members, and the client treats both systems alike. The parts `throughput`,
//! `leader-kill` and `leader-freeze` then also measure three more members behind a gateway.

mod cpu;
mod faults;
mod go;
mod restarts;
pub(crate) mod servers;
mod throughput;
mod timeline;
mod users;
mod watches;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};

use self::faults::Fault;
use self::go::GoClient;
use self::servers::{BehindGateway, Kvstore, Servers};
use crate::etcd::{self, Etcd, Program};
use crate::table::{self, Row};

/// A measurement that can run by itself.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Throughput, latency and CPU time of puts, linearizable gets and Kubernetes-style
    /// transactions
    Throughput,
    /// The servers' CPU time for calls from h2load, for a watch event, and for an idle second
    Cpu,
    /// The throughput of callers with tokens in a cluster with 1,000 users, and without
    /// authentication
    Users,
    /// Failed calls, the longest call and the time without a write when the leader is killed
    LeaderKill,
    /// The same when the leader is frozen
    LeaderFreeze,
    /// The same when one of two gateways is killed
    GatewayKill,
    /// Latency over time through a leader kill, written to docs/plots/leader-kill.jsonl
    Timeline,
    /// The memory for 10,000 watches
    Watches,
    /// Failed calls and the longest call while each member is restarted in turn
    RollingRestart,
    /// The time from a start to the first put, and the memory of idle members
    Start,
}

impl Part {
    /// Returns whether this part can run with the given value of `--kv-etcd`.
    fn applies(self, kv_etcd: bool) -> bool {
        match self {
            Part::GatewayKill | Part::Timeline => !kv_etcd,
            Part::Cpu | Part::RollingRestart | Part::Start => kv_etcd,
            Part::Throughput
            | Part::Users
            | Part::LeaderKill
            | Part::LeaderFreeze
            | Part::Watches => true,
        }
    }
}

/// Compares kvstore behind its gateway with etcd.
#[derive(Debug, Parser)]
struct Options {
    /// The parts to run [default: all that apply]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    /// Measures three members of `kv_etcd` instead of three nodes and a gateway
    #[arg(long)]
    kv_etcd: bool,
    /// In the part `throughput`, the callers share one connection to each endpoint, as in
    /// Kubernetes [default: each has a connection to etcd's leader, or to the gateway]
    #[arg(long)]
    shared_connections: bool,
    /// The number of rounds of each load in the parts `throughput` and `cpu`. The part `users` has
    /// four times as many
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How often kvstore's leader is killed
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    kills: u16,
    /// How often the leaders of etcd and of tuned etcd are killed, up to --kills. Each kill takes seconds
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    etcd_kills: u8,
    /// Uses sizes that only check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Like --quick, but also skips etcd, which may be missing or slow on a test machine
    #[arg(long)]
    test: bool,
}

/// The options, and what this machine has installed.
struct Plan {
    options: Options,
    client: GoClient,
    /// etcd's version, or `None` if etcd is skipped.
    etcd_version: Option<String>,
}

impl Plan {
    fn new(options: Options) -> Result<Self> {
        let etcd_version = if options.test { None } else { etcd::version() };
        println!("{}", etcd_version.as_deref().unwrap_or("etcd is skipped."));
        Ok(Self { client: GoClient::build(options.shared_connections)?, options, etcd_version })
    }

    fn is_quick(&self) -> bool {
        self.options.quick || self.options.test
    }

    /// Returns `full`, or `quick` in a quick run.
    fn size<T>(&self, full: T, quick: T) -> T {
        if self.is_quick() { quick } else { full }
    }

    /// Returns `kv_etcd`, and then etcd unless it is skipped.
    fn programs(&self) -> &'static [Program] {
        if self.etcd_version.is_some() {
            &[Program::KvEtcd, Program::Etcd]
        } else {
            &[Program::KvEtcd]
        }
    }

    /// Starts `kv_etcd`, or kvstore with one gateway.
    fn start_ours(&self) -> Result<Box<dyn Servers>> {
        Ok(if self.options.kv_etcd {
            Box::new(Etcd::start(Program::KvEtcd)?)
        } else {
            Box::new(Kvstore::start(1)?)
        })
    }

    /// Starts our servers, and then etcd unless it is skipped.
    fn start_sides(&self) -> Result<Vec<Box<dyn Servers>>> {
        let mut sides = vec![self.start_ours()?];
        if self.etcd_version.is_some() {
            sides.push(Box::new(Etcd::start(Program::Etcd)?));
        }
        Ok(sides)
    }

    /// Starts the systems of [`start_sides`](Self::start_sides) only as the iterator reaches them. With
    /// `--kv-etcd`, it begins with members behind a gateway.
    fn all_sides(&self) -> impl Iterator<Item = Result<Box<dyn Servers>>> {
        let behind = self.options.kv_etcd.then_some(()).into_iter();
        let behind = behind.map(|()| Ok(Box::new(BehindGateway::start()?) as _));
        let etcd = self.etcd_version.iter().map(|_| Ok(Box::new(Etcd::start(Program::Etcd)?) as _));
        behind.chain(std::iter::once_with(|| self.start_ours())).chain(etcd)
    }

    fn measure(&self, part: Part) -> Result<Vec<Row>> {
        let inject = |fault| faults::measure(self, fault);
        match part {
            Part::Throughput => throughput::measure(self),
            Part::Cpu => cpu::measure(self),
            Part::Users => users::measure(self),
            Part::LeaderKill => inject(Fault::LeaderKill),
            Part::LeaderFreeze => inject(Fault::LeaderFreeze),
            Part::GatewayKill => inject(Fault::GatewayKill),
            Part::Timeline => timeline::measure(self),
            Part::Watches => watches::measure(self),
            Part::RollingRestart => restarts::measure_rolling_restart(self),
            Part::Start => restarts::measure_start(self),
        }
    }
}

/// Runs the chosen parts, and prints a table for each.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let mut options = Options::parse_from(["gateway".to_owned()].iter().chain(words));
    let applies = |part: &Part| part.applies(options.kv_etcd);
    ensure!(
        options.parts.iter().all(applies),
        "cpu, rolling-restart and start run only with --kv-etcd, and gateway-kill and timeline \
         only without it"
    );
    if options.parts.is_empty() {
        options.parts = Part::value_variants().iter().copied().filter(applies).collect();
    }
    let plan = Plan::new(options)?;
    table::print_parts(&plan.options.parts, plan.is_quick(), |part| plan.measure(*part))
}
