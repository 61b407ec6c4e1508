//! `kvstore demo --view`: a cluster that you control from the terminal and watch in a browser.

use std::io::{BufRead, BufReader};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kvstore::client::{Client, Options};
use kvstore::server::config::DEFAULT_HEARTBEAT_MS;
use kvstore_support::local_cluster::Cluster;
use kvstore_support::local_cluster::cleanup::prepare_with_links;
use kvstore_support::local_cluster::proxy::{LinkConditions, Mesh};
use kvstore_support::terminal::{chain_with_hint, stdin};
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

/// The three nodes, and the proxies that carry the traffic between them.
struct Playground {
    cluster: Cluster,
    mesh: Mesh,
    is_dead: [bool; NODES],
    is_cut: [bool; NODES],
}

/// Runs the interactive demo until the user types `quit` or standard input is closed.
pub(super) fn play(slow: u32) -> Result<()> {
    let (cluster, mesh, _cleaner) = prepare_with_links(&current_program()?, NODES, || timings(slow))?;
    let mut stage = Playground { cluster, mesh, is_dead: [false; NODES], is_cut: [false; NODES] };
    for node in 0..NODES {
        stage.cluster.start(node)?;
    }
    let endpoints: Vec<String> = (0..NODES).map(|node| stage.mesh.listener(node)).collect();
    say!("three nodes; open one of these in a browser:\n")?;
    endpoints.iter().try_for_each(|endpoint| say!("  http://{endpoint}/"))?;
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

/// Returns the flags that set the heartbeat and election timeouts to `slow` times their defaults.
fn timings(slow: u32) -> Vec<String> {
    let millis = |millis: u64| (millis * u64::from(slow)).to_string();
    let election = format!("{}-{}", millis(150), millis(250));
    ["--heartbeat-ms".to_owned(), millis(DEFAULT_HEARTBEAT_MS), "--election-ms".to_owned(), election].into()
}

/// Writes continuously at a low rate, so that the live view has activity to show.
fn write_all_the_time(endpoints: &[String], slow: u32) {
    let options = Options::new(endpoints.to_vec()).with_timeout(TIMEOUT * slow);
    // Writes fail while no majority of the nodes is available. The live view already shows that state, so
    // ignore the error and reconnect.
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
        let place =
            node.parse::<usize>().ok().and_then(|id| id.checked_sub(1)).filter(|place| *place < NODES);
        let node = place.with_context(|| format!("there is no node {node}: use 1, 2 or 3"))?;
        let is_dead = self.is_dead[node];
        match act {
            "start" if !is_dead => {
                bail!("node {0} is already running; if it is paused or cut off, type: continue {0}", node + 1)
            }
            "kill" | "stop" | "cut" | "continue" if is_dead => {
                bail!("node {0} is not running; type: start {0}", node + 1)
            }
            "kill" | "start" => (self.is_dead[node], self.is_cut[node]) = (!is_dead, false),
            "stop" => {}
            "cut" | "continue" => self.is_cut[node] = act == "cut",
            _ => bail!("unknown command {act}; the commands are:\n{HELP}"),
        }
        self.set_links();
        match act {
            "kill" => {
                self.cluster.signal(node, Signal::KILL)?;
                self.cluster.wait_for_exit(node).map(drop)
            }
            "start" => self.cluster.start(node),
            "stop" => self.cluster.signal(node, Signal::STOP),
            "continue" => self.cluster.signal(node, Signal::CONT),
            _ => Ok(()),
        }
    }

    /// Configures the proxies between the nodes to match which nodes are dead or cut off. A proxy keeps
    /// listening when its node dies, so it must refuse connections on that node's behalf.
    fn set_links(&self) {
        for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
            let (cut, refuses) = (self.is_cut[from] || self.is_cut[to], self.is_dead[to]);
            if from != to {
                self.mesh.set(from, to, LinkConditions { cut, refuses, ..LinkConditions::default() });
            }
        }
    }
}
