//! Runs the same etcd clients against three etcd members and against three nodes behind `kv_gateway`.
//!
//! Run `cargo build --release`, because cargo does not build another package's binary for a bench, and then
//! `cargo bench --bench system -- gateway [PART...]`; `--help` lists the parts. Each part starts its own
//! clusters and prints a table. A missed target does not change the exit status, because it depends on the
//! machine. A wrong result, such as a missing event, does.
//!
//! A client is given all three members of etcd, or the one gateway. The exception is the Go client's throughput,
//! for which each caller connects to etcd's leader, so that etcd forwards nothing. A killed member therefore takes an
//! endpoint with it, and a killed node does not. The part `gateway-kill` shows what losing an endpoint costs
//! kvstore.

mod client;
mod faults;
mod go;
mod light;
pub(crate) mod servers;
mod throughput;
mod timeline;
mod watches;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};

use self::client::Client;
use self::faults::Fault;
use self::go::GoClient;
use self::light::LightClient;
use self::servers::{Kvstore, Servers};
use crate::compare::etcd::{self, Etcd};
use crate::table::{self, Row};

/// A measurement that can run by itself.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Part {
    /// Throughput, latency and CPU time of puts, linearizable gets and Kubernetes-style transactions
    Throughput,
    /// Failed calls and the longest call when the leader is killed
    LeaderKill,
    /// The same when the leader is frozen
    LeaderFreeze,
    /// The same when one of two gateways is killed
    GatewayKill,
    /// Latency over time through a leader kill, written to docs/plots/leader-kill.jsonl
    Timeline,
    /// The memory for 10,000 watches
    Watches,
}

/// The clients that can send the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClientKind {
    /// etcd's Go client, from the Debian packages golang-go and golang-etcd-server-dev
    Go,
    /// The minimal gRPC client of these benches, which leaves more CPU time to the servers
    Light,
}

/// Compares kvstore behind its gateway with etcd.
#[derive(Debug, Parser)]
struct Options {
    /// The parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    /// Uses only this client [default: both]
    #[arg(long, value_enum)]
    client: Option<ClientKind>,
    /// In the part `throughput`, the Go client's callers share one connection to each endpoint, as in
    /// Kubernetes [default: each has a connection to etcd's leader, or to the gateway]
    #[arg(long)]
    shared_connections: bool,
    /// The number of rounds of each load in the part `throughput`
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How often etcd's leader is killed. Each kill takes seconds, so the default is less than kvstore's 100
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=100))]
    etcd_kills: u8,
    /// Uses sizes that only check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Like --quick, but also skips etcd and its Go client, which may be missing or slow on a test machine
    #[arg(long)]
    test: bool,
}

/// The options, and what this machine has installed.
struct Plan {
    options: Options,
    /// The clients to use, with etcd's own first. There is at least one.
    clients: Vec<Box<dyn Client>>,
    /// etcd's version, or `None` if etcd is skipped.
    etcd_version: Option<String>,
}

impl Plan {
    /// Builds the Go client, and prints the name of everything that is skipped.
    fn new(options: Options) -> Result<Self> {
        let reason = if options.test { "--test omits it" } else { "it is not installed" };
        let etcd_version = if options.test { None } else { etcd::version() };
        match &etcd_version {
            Some(version) => println!("{version}"),
            None => println!("Skipped etcd: {reason}."),
        }
        let mut clients: Vec<Box<dyn Client>> = Vec::new();
        if options.client != Some(ClientKind::Light) {
            if !options.test && go::is_installed() {
                clients.push(Box::new(GoClient::build(options.shared_connections)?));
            } else {
                println!("Skipped etcd's Go client (golang-go, golang-etcd-server-dev): {reason}.");
            }
        }
        if options.client != Some(ClientKind::Go) {
            clients.push(Box::new(LightClient));
        }
        ensure!(!clients.is_empty(), "the Go client is not available; install it, or use --client light");
        Ok(Self { options, clients, etcd_version })
    }

    fn is_quick(&self) -> bool {
        self.options.quick || self.options.test
    }

    /// Returns `full`, or `quick` in a quick run.
    fn size<T>(&self, full: T, quick: T) -> T {
        if self.is_quick() { quick } else { full }
    }

    /// Starts kvstore with one gateway, and then etcd unless it is skipped.
    fn start_sides(&self) -> Result<Vec<Box<dyn Servers>>> {
        let mut sides: Vec<Box<dyn Servers>> = vec![Box::new(Kvstore::start(1)?)];
        if self.etcd_version.is_some() {
            sides.push(Box::new(Etcd::start()?));
        }
        Ok(sides)
    }

    /// Calls `measure` with each client, and returns all rows under the clients' names.
    fn with_each_client(&self, measure: impl Fn(&dyn Client) -> Result<Vec<Row>>) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for client in &self.clients {
            println!("  {}", client.name());
            rows.push(Row::heading(client.name()));
            rows.extend(measure(client.as_ref())?);
        }
        Ok(rows)
    }

    fn measure(&self, part: Part) -> Result<Vec<Row>> {
        let inject = |fault| self.with_each_client(|client| faults::measure(self, client, fault));
        match part {
            Part::Throughput => throughput::measure(self),
            Part::LeaderKill => inject(Fault::LeaderKill),
            Part::LeaderFreeze => inject(Fault::LeaderFreeze),
            Part::GatewayKill => inject(Fault::GatewayKill),
            Part::Timeline => timeline::measure(self, self.clients[0].as_ref()),
            Part::Watches => self.with_each_client(|client| watches::measure(self, client)),
        }
    }
}

/// Runs the chosen parts, and prints a table for each.
pub(crate) fn run(words: &[String]) -> Result<()> {
    let plan = Plan::new(Options::parse_from(["gateway".to_owned()].iter().chain(words)))?;
    table::print_parts(&plan.options.parts, plan.is_quick(), |part| plan.measure(*part))
}
