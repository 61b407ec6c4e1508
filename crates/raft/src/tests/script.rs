//! Runs golden scripts. A script consists of blocks of commands, each followed by `---` and the
//! expected report.
//!
//! Lines that start with `#` are comments, and a blank line ends a block. Nodes are identified by
//! number.
//!
//! | command | effect |
//! |---|---|
//! | `cluster 3 [no-bootstrap] [small]` | creates 3 connected nodes; `small` sets 40 bytes per append and a window of 2 messages |
//! | `cluster 3 uncached` | creates 3 nodes that keep no applied entry in memory, and at most 100 bytes of unapplied ones |
//! | `disk 2 term=3 vote=1 log=1,1,3` | restarts node 2 with this disk state; `log` lists the terms of the entries from index 2 |
//! | `bootstrap 1` | bootstraps the cluster on node 1 |
//! | `tick 2 [+200ms]` | advances the shared clock, then ticks only node 2 |
//! | `campaign 1` | advances to node 1's next deadline and ticks it |
//! | `leader 1` | like `campaign`, then runs until node 1 is the leader; reports nothing |
//! | `wait 10ms` | advances the clock without ticking any node |
//! | `elapse 1s` | runs the whole cluster for that long; reports only events and reads |
//! | `ready 1`, `advance 1` | ends node 1's turn in two steps: before and after the disk write |
//! | `begin-reads 1`, `finish-reads 1` | reads the entries that node 1 wants from its disk; passes them to node 1 |
//! | `persist [1 ...]` | runs `ready` and `advance` |
//! | `deliver [1 2] [Kind]` | delivers messages in flight, optionally only from 1 to 2 (`*` matches any node) or of one type |
//! | `drop`, `duplicate`, `delay` | drops, duplicates or holds back messages, selected as for `deliver` |
//! | `late` | puts the messages that were held back in flight again |
//! | `run` | completes turns and delivers messages until the cluster is idle; no time passes |
//! | `send 2 1 Heartbeat term=1 ...` | delivers a forged message from node 2 to node 1 |
//! | `propose 1 x ...`, `read 2`, `transfer 1 2` | makes client requests; `propose` appends one command per word |
//! | `members 1 1,2,3 4 leaving=3` | asks node 1 to change to these voters, learners and leaving member |
//! | `resign 1` | makes node 1 transfer leadership as if it were about to leave |
//! | `cut 1 2`, `cut 1 > 2`, `heal` | drops messages in both directions or in one; `heal` removes all cuts |
//! | `link-down 2 1`, `link-up 2 1`, `peer-dead 2 1`, `unread 2 1`, `drained 2 1`, `still-leading 2 1` | notifies node 2 about its link to node 1 |
//! | `crash 1`, `restart 1` | crashes node 1; restarts it from its disk |
//! | `empty 3` | crashes node 3 and starts node 13, which has the same id and an empty disk |
//! | `stop 1`, `continue 1` | pauses or resumes node 1; `run` and `elapse` skip it and keep its messages queued |
//! | `status`, `log` | prints the state or the log of every node |

use std::path::PathBuf;

use super::cluster::{Cluster, InFlightMessage, configuration, member};
use super::forge;
use super::report;
use crate::{Config, Raft};
use kvstore_core::time::Duration;
use kvstore_core::types::{ClusterTime, LogIndex, NodeId, Term};
use kvstore_wire::entry::{Configuration, Entry, Goal, HardState, Payload};

/// Runs a script and compares the reports with the expected ones. If `UPDATE_GOLDEN` is set,
/// rewrites the script instead.
pub(super) fn check(name: &str) {
    let path = directory().join(name);
    let text = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let played = play(&text);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &played).expect("the script file is writable");
    } else if text != played {
        let name = path.display();
        panic!(
            "the report of {name} differs (-: expected, +: actual)\n{}",
            difference(&text, &played)
        );
    }
}

/// Returns the directory that contains the scripts.
pub(super) fn directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/testscripts")
}

fn play(text: &str) -> String {
    let mut stage = ScriptRunner { cluster: None, aside: Vec::new() };
    let mut out = Vec::new();
    for block in text.trim().split("\n\n") {
        let commands: Vec<&str> = block.lines().take_while(|line| *line != "---").collect();
        let mut lines: Vec<String> = commands.iter().map(|line| (*line).to_owned()).collect();
        let has_commands = commands.iter().any(|line| !line.starts_with('#'));
        if has_commands {
            lines.push("---".to_owned());
            let said: Vec<&&str> = commands.iter().filter(|line| !line.starts_with('#')).collect();
            for command in &said {
                // If a block has several commands, echo each one above its output.
                lines.extend((said.len() > 1).then(|| format!("> {command}")));
                lines.extend(stage.play(command));
            }
        }
        out.push(lines.join("\n"));
    }
    out.join("\n\n") + "\n"
}

/// Returns a line-by-line diff of the two texts.
fn difference(expected: &str, played: &str) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), played.lines().collect());
    // longest[i][j] is the length of the longest common subsequence of old[i..] and new[j..].
    let mut longest = vec![vec![0_usize; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            let skip = longest[i + 1][j].max(longest[i][j + 1]);
            longest[i][j] = if old[i] == new[j] { longest[i + 1][j + 1] + 1 } else { skip };
        }
    }
    let mut i = 0;
    let mut j = 0;
    let mut out = Vec::new();
    while i < old.len() || j < new.len() {
        if i < old.len() && j < new.len() && old[i] == new[j] {
            out.push(format!("  {}", old[i]));
            (i, j) = (i + 1, j + 1);
        } else if j == new.len() || (i < old.len() && longest[i + 1][j] >= longest[i][j + 1]) {
            out.push(format!("- {}", old[i]));
            i += 1;
        } else {
            out.push(format!("+ {}", new[j]));
            j += 1;
        }
    }
    out.join("\n")
}

struct ScriptRunner {
    cluster: Option<Cluster>,
    /// Messages held back by `delay` until the `late` command.
    aside: Vec<InFlightMessage>,
}

/// The arguments of a script command.
struct Arguments<'a>(Vec<&'a str>);

impl Arguments<'_> {
    fn id(&self, place: usize) -> NodeId {
        let word = self
            .0
            .get(place)
            .unwrap_or_else(|| panic!("argument {place} of {:?} is missing", self.0));
        NodeId(word.parse().unwrap_or_else(|_| panic!("{word} is not a node number")))
    }

    fn ids(&self) -> Vec<NodeId> {
        (0..self.0.len()).map(|place| self.id(place)).collect()
    }

    fn has(&self, word: &str) -> bool {
        self.0.contains(&word)
    }

    fn duration(&self, place: usize) -> Duration {
        self.0.get(place).map_or(Duration::ZERO, |word| {
            let word = word.trim_start_matches('+');
            let (number, scale) = match word.strip_suffix("ms") {
                Some(number) => (number, 1),
                None => (word.trim_end_matches('s'), 1000),
            };
            Duration::from_millis(number.parse::<u64>().expect("a duration") * scale)
        })
    }

    /// Returns whether a message matches the filter `[from to] [Kind]`.
    fn selects(&self, flight: &InFlightMessage) -> bool {
        let is = |word: &str, id: NodeId| word == "*" || word == id.to_string();
        let kind = report::message(&flight.message);
        let kind = kind.split(' ').next().unwrap_or_default();
        match self.0.as_slice() {
            [] => true,
            [wanted] => *wanted == kind,
            [from, to] => is(from, flight.from) && is(to, flight.to),
            [from, to, wanted] => is(from, flight.from) && is(to, flight.to) && *wanted == kind,
            more => panic!("{more:?} is not a valid message filter"),
        }
    }
}

impl ScriptRunner {
    /// Runs one command and returns its report lines.
    fn play(&mut self, line: &str) -> Vec<String> {
        let mut words = line.split_whitespace();
        let command = words.next().expect("a command");
        let words = Arguments(words.collect());
        if command == "cluster" {
            self.cluster = Some(cluster(&words));
            return Vec::new();
        }
        let aside = &mut self.aside;
        let cluster = self.cluster.as_mut().expect("a script begins with `cluster`");
        match command {
            "deliver" | "drop" | "duplicate" | "delay" | "late" => {
                network(cluster, aside, command, &words)
            }
            "wait" | "tick" | "campaign" | "leader" | "elapse" => time(cluster, command, &words),
            "ready" | "advance" | "persist" | "run" => turn(cluster, command, &words),
            "propose" | "read" | "transfer" | "members" => client_request(cluster, command, &words),
            "status" | "log" => look(cluster, command),
            "send" => {
                let from = words.id(0);
                let to = words.id(1);
                let message = forge::message(&words.0[2..]);
                cluster.checks.is_forged = true;
                cluster.say(|| format!("n{from} -> n{to} {}", report::message(&message)));
                cluster.deliver(InFlightMessage { from, to, message });
            }
            _ => environment(cluster, command, &words),
        }
        let report = cluster.take_report();
        if command == "leader" {
            return Vec::new();
        }
        if command != "elapse" {
            return report;
        }
        // `elapse` produces many messages, so keep only events and read results.
        let matters = |line: &String| line.contains(" event: ") || line.contains("(read ");
        report.into_iter().filter(matters).collect()
    }
}

fn cluster(words: &Arguments) -> Cluster {
    let count = words.id(0).0;
    let small = |config: &mut Config| {
        config.max_append_bytes = 40;
        config.window_messages = 2;
        config.max_uncommitted_bytes = 100;
    };
    let uncached =
        |config: &mut Config| (config.cached_bytes, config.max_uncommitted_bytes) = (0, 100);
    let tune = match (words.has("small"), words.has("uncached")) {
        (true, _) => small,
        (_, true) => uncached,
        _ => |_: &mut Config| {},
    };
    let mut cluster = match words.0.iter().find_map(|word| word.strip_prefix("members=")) {
        _ if words.has("no-bootstrap") => Cluster::without_bootstrap(count, tune),
        Some(members) => Cluster::bootstrapped_by(members.parse().expect("a number"), count, tune),
        None => Cluster::bootstrapped(count, tune),
    };
    cluster.link_all();
    cluster.begin_report();
    cluster
}

fn network(
    cluster: &mut Cluster,
    aside: &mut Vec<InFlightMessage>,
    command: &str,
    words: &Arguments,
) {
    let selected = |flight: &InFlightMessage| words.selects(flight);
    let flights = std::mem::take(&mut cluster.network);
    let (chosen, rest): (Vec<_>, Vec<_>) = flights.into_iter().partition(selected);
    assert!(command == "late" || !chosen.is_empty(), "{command} {:?} matches no message", words.0);
    cluster.network = rest;
    match command {
        "deliver" => chosen.into_iter().for_each(|flight| cluster.deliver(flight)),
        "drop" => {}
        "duplicate" => cluster.network.extend(chosen.iter().chain(&chosen).cloned()),
        "delay" => aside.extend(chosen),
        _ => {
            cluster.network.extend(chosen);
            cluster.network.append(aside);
        }
    }
}

fn time(cluster: &mut Cluster, command: &str, words: &Arguments) {
    match command {
        "wait" => cluster.now += words.duration(0),
        "elapse" => cluster.elapse(words.duration(0)),
        "tick" => {
            cluster.now += words.duration(1);
            cluster.tick(words.id(0));
        }
        _ => {
            let id = words.id(0);
            cluster.now = cluster.now.max(cluster.raft(id).next_deadline());
            cluster.tick(id);
            if command == "leader" {
                // Run for 10 ms, until the followers know that the leader's first entry is
                // committed.
                cluster.elapse(Duration::from_millis(10));
                assert_eq!(cluster.leader(), Some(id), "node {id} should be the leader");
            }
        }
    }
}

fn turn(cluster: &mut Cluster, command: &str, words: &Arguments) {
    match command {
        "run" => cluster.run(),
        "ready" => words.ids().into_iter().for_each(|id| cluster.ready(id)),
        "advance" => words.ids().into_iter().for_each(|id| cluster.advance(id)),
        _ => {
            let ids = if words.0.is_empty() { cluster.running() } else { words.ids() };
            for id in ids {
                cluster.ready(id);
                cluster.advance(id);
            }
        }
    }
}

fn client_request(cluster: &mut Cluster, command: &str, words: &Arguments) {
    let id = words.id(0);
    let rejection = match command {
        "propose" => {
            let rejected =
                |word: &&str| cluster.propose(id, word).err().map(|error| error.to_string());
            words.0[1..].iter().find_map(rejected)
        }
        "members" => {
            let ids =
                |place: usize| words.0.get(place).unwrap_or(&"").split(',').flat_map(str::parse);
            let leaving =
                words.0.iter().find_map(|word| word.strip_prefix("leaving=")?.parse().ok());
            let next = with_leaving(&configuration(ids(1), ids(2)), leaving.map(NodeId));
            cluster.change(id, next).err().map(|error| error.to_string())
        }
        "transfer" => cluster.transfer(id, words.id(1)).err().map(|error| error.to_string()),
        _ => {
            cluster.read(id);
            None
        }
    };
    if let Some(rejection) = rejection {
        cluster.say(|| format!("n{id} rejects: {rejection}"));
    }
}

/// Returns the configuration with the member `leaving` marked as leaving.
fn with_leaving(now: &Configuration, leaving: Option<NodeId>) -> Configuration {
    let mut records = now.records().to_vec();
    let leaving = records.iter_mut().filter(|record| Some(record.id) == leaving);
    leaving.for_each(|record| record.goal = Some(Goal::Leave));
    Configuration::new(now.cluster, now.cluster_version, records).expect("ids are distinct")
}

fn environment(cluster: &mut Cluster, command: &str, words: &Arguments) {
    match command {
        "disk" => disk(cluster, words),
        "bootstrap" => cluster.bootstrap(words.id(0)),
        "crash" => words.ids().into_iter().for_each(|id| cluster.crash(id)),
        "empty" => {
            let old = words.id(0);
            let new = NodeId(words.id(0).0 + 10);
            cluster.crash(old);
            cluster.add(new);
            cluster.link_to_all(new);
        }
        "stop" => cluster.stopped.extend(words.ids()),
        "continue" => cluster.stopped.retain(|id| !words.ids().contains(id)),
        "restart" => {
            for id in words.ids() {
                cluster.start(id);
                cluster.link_to_all(id);
            }
        }
        "cut" if words.has(">") => {
            cluster.cuts.insert((words.id(0), words.id(2)));
        }
        "cut" => cluster.cuts.extend([(words.id(0), words.id(1)), (words.id(1), words.id(0))]),
        "heal" => cluster.cuts.clear(),
        "link-down" => cluster.link_down(words.id(0), words.id(1)),
        "link-up" => cluster.link_up(words.id(0), words.id(1)),
        "peer-dead" => cluster.peer_dead(words.id(0), words.id(1)),
        "unread" => {
            let id = words.id(0);
            let peer = words.id(1);
            cluster.call(id, |raft, now| raft.on_unread(now, member(peer)));
        }
        "drained" => {
            let peer = member(words.id(1));
            cluster.call(words.id(0), |raft, now| raft.on_drained(now, peer));
        }
        "still-leading" => {
            let peer = member(words.id(1));
            cluster.call(words.id(0), |raft, _| raft.on_still_leading(peer));
        }
        "begin-reads" => _ = cluster.begin_reads(words.id(0)),
        "finish-reads" => cluster.finish_reads(words.id(0)),
        "resign" => _ = cluster.call(words.id(0), Raft::resign),
        _ => panic!("unknown command {command}"),
    }
}

fn disk(cluster: &mut Cluster, words: &Arguments) {
    let id = words.id(0);
    let value = |key: &str| words.0.iter().find_map(|word| word.strip_prefix(key));
    let vote = value("vote=").map(|vote| member(NodeId(vote.parse().expect("a node"))));
    let term = Term(value("term=").expect("a term").parse().expect("a number"));
    let terms = value("log=").unwrap_or_default().split(',').filter(|term| !term.is_empty());
    let entries = terms.zip(2..).map(|(term, index)| {
        let payload = Payload::Command(format!("{index}.{term}").into());
        Entry::new(LogIndex(index), Term(term.parse().expect("a term")), ClusterTime::ZERO, payload)
    });
    let entries: Vec<Entry> = std::iter::once(cluster.bootstrap_entry()).chain(entries).collect();
    cluster.crash(id);
    let disk = &mut cluster.node_mut(id).disk;
    disk.entries = entries;
    disk.hard_state = HardState { term, voted_for: vote };
    cluster.start(id);
    cluster.link_all();
    cluster.take_report();
}

fn look(cluster: &mut Cluster, command: &str) {
    for id in cluster.ids() {
        let line = match &cluster.node(id).raft {
            None => "is not running".to_owned(),
            Some(raft) if command == "status" => {
                let vote = raft
                    .status()
                    .hard_state()
                    .voted_for
                    .map_or("-".to_owned(), |id| format!("n{id}"));
                let leader = raft.leader().map_or("-".to_owned(), |id| format!("n{id}"));
                let log = raft.log();
                format!(
                    "{} term={} vote={vote} leader={leader} last={} stable={} commit={} applied={}",
                    report::role(raft.status().role()),
                    raft.term(),
                    log.last_index(),
                    log.stable(),
                    log.committed(),
                    log.applied(),
                )
            }
            Some(_) => report::entries(&cluster.node(id).entries()),
        };
        cluster.say(|| format!("n{id} {line}"));
    }
}
