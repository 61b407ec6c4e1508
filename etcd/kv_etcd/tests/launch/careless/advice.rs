//! Finds the advice in a member's message.
//!
//! Commands are in backticks, in the order in which to run them. Text in backticks that starts with
//! `--` is flags for the member's next start. Each further way to solve the problem begins with
//! "Alternatively,".

/// One way to solve the problem that a message reports.
#[derive(Debug, PartialEq)]
pub(super) enum Advice {
    /// Stop the member, run `commands` in a shell, and start it with `flags` added.
    Run { commands: Vec<String>, flags: Vec<String> },
    /// Restart the member with this peer address once with `--force-new-cluster`.
    Force { address: String, stops_others: bool },
    /// Start etcd again on all members, write a key, stop it cleanly, and convert again.
    RerunEtcd,
    /// Stop all other members, and start this one.
    StartAlone,
}

impl Advice {
    /// Returns the ways in `message`, in their order. A way that has only prose is `None`.
    pub(super) fn parse(message: &str) -> Vec<Option<Self>> {
        message.split("Alternatively,").map(Self::parse_way).collect()
    }

    fn parse_way(text: &str) -> Option<Self> {
        if let Some((before, rest)) = text.split_once("restart the member at ")
            && rest.contains("--force-new-cluster")
        {
            let address = rest.split([',', ' ']).next()?.to_owned();
            return Some(Self::Force {
                address,
                stops_others: before.ends_with("stop all members, "),
            });
        }
        if text.contains("Start etcd again on all members") {
            return Some(Self::RerunEtcd);
        }
        if text.contains("Stop all other members") {
            return Some(Self::StartAlone);
        }
        let quoted = text.split('`').skip(1).step_by(2).map(str::to_owned);
        let (flags, commands): (Vec<_>, Vec<_>) = quoted.partition(|text| text.starts_with("--"));
        let flags = Vec::from_iter(flags.join(" ").split_whitespace().map(str::to_owned));
        text.contains('`').then_some(Self::Run { commands, flags })
    }

    /// Returns whether the advice has a command for the members that serve.
    pub(super) fn needs_cluster(&self) -> bool {
        let Self::Run { commands, .. } = self else { return false };
        commands.iter().any(|command| command.starts_with("etcdctl"))
    }
}
