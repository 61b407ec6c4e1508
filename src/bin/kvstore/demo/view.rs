//! `kvstore demo --view`: a cluster that you control from the terminal and watch in a browser.

use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kvstore::client::{Client, Options};
use kvstore::server::config::DEFAULT_HEARTBEAT_MS;
use kvstore_cli::chain_with_hint;
use kvstore_local_cluster::cleanup::prepare;
use kvstore_local_cluster::proxy::Proxy;
use kvstore_local_cluster::{Cluster, Port, free_ports};
use kvstore_process::stdin;
use rustix::process::Signal;

use super::current_program;

const NODES: usize = 3;
/// The maximum value of `--slow`. A larger factor would give timeouts that the nodes reject.
pub(super) const SLOWEST: i64 = 200;
/// The pause between two background writes, before scaling by `--slow`.
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout of a background write, before scaling by `--slow`.
const TIMEOUT: Duration = Duration::from_secs(1);

const HELP: &str = "  kill N       kill the node's process; connections to it are refused
  start N      restart a killed node with its data
  stop N       pause the node's process; its connections stay open
  cut N        silently drop all traffic between the node and the others
  continue N   resume a paused node, or reconnect one that was cut off
  quit         stop all nodes and remove their data";

/// Whether each node is cut off from the others. The threads of the proxies read this.
static IS_CUT: [AtomicBool; NODES] = [const { AtomicBool::new(false) }; NODES];

/// The three nodes, and the proxies that carry the traffic between them.
struct Playground {
    cluster: Cluster,
    proxy_ports: Vec<Port>,
    /// The proxy of each running node. A dead node has none, so that connections to it are refused.
    proxies: [Option<Proxy>; NODES],
}

/// Runs the interactive demo until the user types `quit` or standard input is closed.
pub(super) fn play(slow: u32) -> Result<()> {
    let proxy_ports = free_ports(NODES)?;
    let endpoints: Vec<String> = proxy_ports.iter().map(Port::address).collect();
    let (cluster, _cleaner) =
        prepare(&current_program()?, NODES, |node, _| flags(node, &endpoints, slow))?;
    let mut stage = Playground { cluster, proxy_ports, proxies: Default::default() };
    for node in 0..NODES {
        stage.start(node)?;
    }
    say!("three nodes; open one of these in a browser:\n")?;
    for endpoint in &endpoints {
        say!("  http://{endpoint}/")?;
    }
    say!("\nthen type commands here:\n\n{HELP}\n")?;
    thread::spawn(move || write_all_the_time(&endpoints, slow));
    for line in BufReader::new(stdin()).lines() {
        let line = line.context("cannot read standard input")?;
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            ["quit"] => break,
            [act, node] => match stage.act(act, node) {
                Ok(()) => say!("done: {act} {node}")?,
                Err(error) => say!("{}", chain_with_hint(&error))?,
            },
            _ => say!("{HELP}")?,
        }
    }
    Ok(())
}

/// Returns the flags that route a node's traffic through `proxies`, and set its heartbeat and
/// election timeouts to `slow` times their defaults.
fn flags(node: usize, proxies: &[String], slow: u32) -> Vec<String> {
    let mut peers = proxies.to_vec();
    let address = peers.remove(node);
    vec![
        format!("--peers={}", peers.join(",")),
        format!("--advertise={address}"),
        format!("--heartbeat-ms={}", DEFAULT_HEARTBEAT_MS * u64::from(slow)),
        format!("--election-ms={}-{}", 150 * slow, 250 * slow),
    ]
}

fn is_cut(node: usize) -> bool {
    IS_CUT.get(node).is_some_and(|flag| flag.load(Ordering::SeqCst))
}

/// Writes continuously at a low rate, so that the live view has activity to show.
fn write_all_the_time(endpoints: &[String], slow: u32) {
    let options = Options::new(endpoints).with_timeout(TIMEOUT * slow);
    // Writes fail while no majority of the nodes is available. The live view already shows that
    // state, so ignore the error and reconnect.
    while let Ok(client) = Client::connect(options.clone()) {
        for number in 0_u64.. {
            if client.put(format!("key{}", number % 100), number.to_string()).is_err() {
                break;
            }
            thread::sleep(PAUSE * slow); // Limit the write rate.
        }
    }
}

impl Playground {
    fn act(&mut self, act: &str, node: &str) -> Result<()> {
        let Ok(id @ 1..=NODES) = node.parse() else {
            bail!("there is no node {node}: use 1, 2 or 3")
        };
        let node = id - 1;
        let is_dead = self.proxies[node].is_none();
        match act {
            "start" if !is_dead => {
                bail!(
                    "node {id} is already running; if it is paused or cut off, type: continue {id}"
                )
            }
            "kill" | "stop" | "cut" | "continue" if is_dead => {
                bail!("node {id} is not running; type: start {id}")
            }
            "start" => self.start(node)?,
            "kill" => {
                self.proxies[node] = None;
                IS_CUT[node].store(false, Ordering::SeqCst);
                self.cluster.signal(node, Signal::KILL)?;
                self.cluster.wait_for_exit(node)?;
            }
            "stop" => self.cluster.signal(node, Signal::STOP)?,
            "cut" => IS_CUT[node].store(true, Ordering::SeqCst),
            "continue" => {
                IS_CUT[node].store(false, Ordering::SeqCst);
                self.cluster.signal(node, Signal::CONT)?;
            }
            _ => bail!("unknown command {act}; the commands are:\n{HELP}"),
        }
        Ok(())
    }

    fn start(&mut self, node: usize) -> Result<()> {
        let is_link_cut = move |dialler| is_cut(dialler) || is_cut(node);
        let proxy =
            Proxy::open(self.proxy_ports[node].address(), self.cluster.endpoint(node), is_link_cut);
        self.proxies[node] = Some(proxy.context("cannot listen on a free port")?);
        self.cluster.start(node)
    }
}
