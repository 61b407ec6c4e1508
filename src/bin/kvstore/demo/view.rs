//! `kvstore demo --view`: a cluster to play with from the terminal, and to watch in a browser.

use std::io::{BufRead, BufReader};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kvstore::client::{Client, Options};
use kvstore::local_cluster::Cluster;
use kvstore::local_cluster::cleanup::prepare_with_links;
use kvstore::local_cluster::proxy::{LinkConditions, Mesh};
use kvstore::server::config::DEFAULT_HEARTBEAT_MS;
use kvstore::terminal::stdin;
use rustix::process::Signal;

use super::current_program;

const NODES: usize = 3;
/// With longer timeouts a node would not start.
pub(super) const SLOWEST: i64 = 200;
/// Between two writes of the load, at full speed.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a write may take, at full speed, until the next one is tried.
const TIMEOUT: Duration = Duration::from_secs(1);

const HELP: &str = "  kill N       its process dies; the others find nobody at its port
  start N      it comes back, with the data it had
  stop N       it stands still, and its connections stay
  cut N        its cables to the other nodes are cut, and nobody is told
  continue N   it goes on, or its cables are mended
  quit         ends all nodes and removes their data";

/// Three nodes, and the cables between them.
struct Playground {
    cluster: Cluster,
    mesh: Mesh,
    is_dead: [bool; NODES],
    is_cut: [bool; NODES],
}

/// Runs until it is told to quit, or hears no more.
pub(super) fn play(slow: u32) -> Result<()> {
    let (cluster, mesh, _cleaner) = prepare_with_links(&current_program()?, NODES, || timings(slow))?;
    let mut stage = Playground { cluster, mesh, is_dead: [false; NODES], is_cut: [false; NODES] };
    for node in 0..NODES {
        stage.cluster.start(node)?;
    }
    let endpoints: Vec<String> = (0..NODES).map(|node| stage.mesh.listener(node)).collect();
    say!("three nodes; open one of these in a browser:\n")?;
    endpoints.iter().try_for_each(|endpoint| say!("  http://{endpoint}/"))?;
    say!("\nand then tell here what shall happen:\n\n{HELP}\n")?;
    thread::spawn(move || write_all_the_time(&endpoints, slow));
    for line in BufReader::new(stdin()).lines() {
        let line = line.context("cannot read standard input")?;
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            ["quit"] => break,
            [act, node] => match stage.act(act, node) {
                Ok(()) => say!("done: {act} {node}")?,
                Err(error) => say!("{error:#}")?,
            },
            _ => say!("{HELP}")?,
        }
    }
    Ok(())
}

/// The defaults, so many times as long.
fn timings(slow: u32) -> Vec<String> {
    let millis = |millis: u64| (millis * u64::from(slow)).to_string();
    let election = format!("{}-{}", millis(150), millis(250));
    ["--heartbeat-ms".to_owned(), millis(DEFAULT_HEARTBEAT_MS), "--election-ms".to_owned(), election].into()
}

/// A small load, so that there is something to see.
fn write_all_the_time(endpoints: &[String], slow: u32) {
    let options = Options::new(endpoints.to_vec()).with_timeout(TIMEOUT * slow);
    // Without a majority nothing is written for a while, as the view shows.
    while let Ok(mut client) = Client::connect(options.clone()) {
        for number in 0_u64.. {
            if client.put(format!("key{}", number % 100), number.to_string()).is_err() {
                break;
            }
            thread::sleep(PAUSE * slow); // the pace of the load
        }
    }
}

impl Playground {
    fn act(&mut self, act: &str, node: &str) -> Result<()> {
        let place =
            node.parse::<usize>().ok().and_then(|id| id.checked_sub(1)).filter(|place| *place < NODES);
        let node = place.with_context(|| format!("there is no node {node}: they are 1, 2 and 3"))?;
        let is_dead = self.is_dead[node];
        match act {
            "start" if !is_dead => {
                bail!("node {0} runs; if it stands still or is cut off: continue {0}", node + 1)
            }
            "kill" | "stop" | "cut" | "continue" if is_dead => {
                bail!("node {0} does not run: start {0}", node + 1)
            }
            "kill" | "start" => (self.is_dead[node], self.is_cut[node]) = (!is_dead, false),
            "stop" => {}
            "cut" | "continue" => self.is_cut[node] = act == "cut",
            _ => bail!("{act} is none of these:\n{HELP}"),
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

    /// Doors have ports of their own: that of a dead node must refuse, as its port does.
    fn set_links(&self) {
        for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
            let (cut, refuses) = (self.is_cut[from] || self.is_cut[to], self.is_dead[to]);
            if from != to {
                self.mesh.set(from, to, LinkConditions { cut, refuses, ..LinkConditions::default() });
            }
        }
    }
}
