//! Machines that are network namespaces, for faults below TCP.

use std::process::Command;

/// A virtual switch with one network namespace ("machine") per node. Dropping it deletes the
/// namespaces.
pub struct NetworkLab {
    name: String,
    pub nodes: usize,
}

impl NetworkLab {
    /// Creates the switch and `nodes` machines. Returns `None` if that is not permitted.
    pub fn build(nodes: usize) -> Option<Self> {
        let lab = Self { name: format!("kvstore-{:x}", rand::random::<u32>()), nodes };
        let switch = lab.switch();
        let mut works = ip(&format!("netns add {switch}"))
            && ip(&format!("-n {switch} link add bridge type bridge"))
            && ip(&format!("-n {switch} link set bridge up"));
        for node in 0..nodes {
            let machine = lab.machine(node);
            let address = address(node);
            works = works
                && ip(&format!("netns add {machine}"))
                && ip(&format!(
                    "link add port{node} netns {switch} type veth peer name cable netns {machine}"
                ))
                && ip(&format!("-n {machine} address add {address}/24 dev cable"))
                && ip(&format!("-n {machine} link set cable up"))
                && ip(&format!("-n {machine} link set lo up"))
                && ip(&format!("-n {switch} link set port{node} up"))
                && lab.plug_in(node);
        }
        works.then_some(lab)
    }

    fn switch(&self) -> String {
        format!("{}-switch", self.name)
    }

    fn machine(&self, node: usize) -> String {
        format!("{}-{node}", self.name)
    }

    /// Connects `node` to the switch, and returns whether that worked.
    pub fn plug_in(&self, node: usize) -> bool {
        ip(&format!("-n {} link set port{node} master bridge", self.switch()))
    }

    /// Makes the switch drop all packets to and from `node`, without the node's interface going
    /// down.
    pub fn cut(&self, node: usize) -> bool {
        ip(&format!("-n {} link set port{node} nomaster", self.switch()))
    }

    /// Makes the switch silently drop the packets to and from `node` that exceed `bytes`.
    pub fn limit_packets(&self, node: usize, bytes: usize) -> bool {
        // A packet that still awaits segmentation would pass any MTU.
        (0..self.nodes)
            .all(|node| ip(&format!("-n {} link set cable gso_max_segs 1", self.machine(node))))
            && ip(&format!("-n {} link set port{node} mtu {bytes}", self.switch()))
    }

    /// Limits the traffic to `node` to `megabits` per second.
    pub fn limit_downlink(&self, node: usize, megabits: u32) -> bool {
        let shape = format!("root tbf rate {megabits}mbit burst 16kb latency 400ms");
        ip(&format!("netns exec {} tc qdisc add dev port{node} {shape}", self.switch()))
    }

    /// Limits the traffic from `node` to `megabits` per second, with a queue of 500 ms.
    pub fn limit_uplink(&self, node: usize, megabits: u32) -> bool {
        let shape = format!("root tbf rate {megabits}mbit burst 16kb latency 500ms");
        ip(&format!("netns exec {} tc qdisc add dev cable {shape}", self.machine(node)))
    }

    /// Returns a command that runs `program` in the namespace of `node`.
    pub fn command(&self, node: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.machine(node), program]);
        command
    }
}

impl Drop for NetworkLab {
    fn drop(&mut self) {
        // Ignore errors: some namespaces may never have been created.
        for node in 0..self.nodes {
            _ = ip(&format!("netns delete {}", self.machine(node)));
        }
        ip(&format!("netns delete {}", self.switch()));
    }
}

/// Returns the IP address of `node`.
pub fn address(node: usize) -> String {
    format!("10.77.0.{}", node + 1)
}

fn ip(words: &str) -> bool {
    Command::new("ip").args(words.split(' ')).output().is_ok_and(|output| output.status.success())
}
