//! The actions that the page can request, and their JSON form.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::network::{Fate, Rule};

/// The most nodes in a cluster.
const MAX_NODES: u64 = 5;
/// The allowed travel times of a message, in percent of the heartbeat interval. With slower
/// messages, a second follower would often time out before the first has won its election.
const TRAVEL_PERCENT: RangeInclusive<u64> = 10..=80;

/// A change to the playground. Nodes are given by their index, which starts at 0.
pub(super) enum Action {
    /// Replaces the cluster with a new one of this many nodes.
    Reset(usize),
    /// Sends a new write to a node.
    Write { node: usize, key: String },
    /// Sends the latest write to a node again, with the same id.
    Repeat(usize),
    /// Sends a read to a node. A local read takes the node's value without asking other nodes.
    Read { node: usize, key: String, is_local: bool },
    /// Starts a client that keeps requesting a large value from a node. It replaces any earlier
    /// client of this kind.
    Download(usize),
    /// Makes the client that `Download` started read its responses, or stop reading them.
    SetReading(bool),
    /// Kills a node with SIGKILL.
    Kill(usize),
    /// Starts a dead node with its data.
    Restart(usize),
    /// Stops a node with SIGSTOP, or continues it.
    Freeze { node: usize, is_frozen: bool },
    /// Cuts or heals the link between two nodes.
    Cut { ends: [usize; 2], is_cut: bool },
    /// Drops the message with this id.
    Drop(u64),
    /// Replaces the rules that decide which messages are delivered, held or dropped.
    Rules(Vec<Rule>),
    /// Sets the time that a message travels, in percent of the heartbeat interval.
    Travel(u64),
    /// Stops all nodes and all messages.
    Pause,
    /// Ends a pause.
    Resume,
}

impl Action {
    /// Parses an object such as `{"action": "kill", "node": 2}`, in which node ids start at 1.
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        let json: Value = serde_json::from_slice(body).context("the body is not JSON")?;
        let node = |name| number(&json, name, 1..=MAX_NODES).map(|id| id as usize - 1);
        let key = || match text(&json, "key")? {
            "" => bail!("the key is empty; type one first"),
            key => Ok(key.to_owned()),
        };
        Ok(match text(&json, "action")? {
            "reset" => Self::Reset(number(&json, "nodes", 3..=MAX_NODES)? as usize),
            "write" => Self::Write { node: node("node")?, key: key()? },
            "repeat" => Self::Repeat(node("node")?),
            name @ ("read" | "read locally") => {
                Self::Read { node: node("node")?, key: key()?, is_local: name != "read" }
            }
            "download" => Self::Download(node("node")?),
            "stop reading" => Self::SetReading(false),
            "resume reading" => Self::SetReading(true),
            "kill" => Self::Kill(node("node")?),
            "restart" => Self::Restart(node("node")?),
            name @ ("freeze" | "thaw") => {
                Self::Freeze { node: node("node")?, is_frozen: name == "freeze" }
            }
            name @ ("cut" | "heal") => {
                Self::Cut { ends: [node("node")?, node("other")?], is_cut: name == "cut" }
            }
            "drop" => Self::Drop(number(&json, "message", 0..=u64::MAX)?),
            "rules" => Self::Rules(rules(&json)?),
            "travel" => Self::Travel(number(&json, "percent", TRAVEL_PERCENT)?),
            "pause" => Self::Pause,
            "resume" => Self::Resume,
            name => bail!("there is no action {name:?}"),
        })
    }
}

fn text<'a>(json: &'a Value, name: &str) -> Result<&'a str> {
    json[name].as_str().with_context(|| format!("{name:?} must be a string"))
}

fn number(json: &Value, name: &str, range: RangeInclusive<u64>) -> Result<u64> {
    let number = json[name].as_u64().filter(|number| range.contains(number));
    number.with_context(|| format!("{name:?} must be from {} to {}", range.start(), range.end()))
}

/// Parses a list of objects such as `{"fate": "drop", "where": {"kind": "PreVote", "from": 2}}`.
fn rules(json: &Value) -> Result<Vec<Rule>> {
    let parse = |rule: &Value| {
        let fate = match text(rule, "fate")? {
            "deliver" => Fate::Deliver,
            "hold" => Fate::Hold,
            "drop" => Fate::Drop,
            name => bail!("there is no fate {name:?}"),
        };
        let pattern = rule["where"].as_object().context("\"where\" must be an object")?.clone();
        Ok(Rule { pattern, fate })
    };
    json["rules"].as_array().context("\"rules\" must be a list")?.iter().map(parse).collect()
}
