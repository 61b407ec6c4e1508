//! Benchmarks of whole clusters of real processes.
//!
//! `cargo bench --bench system -- NAME [OPTIONS]` runs one of them; its module describes the
//! options. Without a name, all of them run. `--quick` shortens each to a check that it still
//! works.

mod capacity;
mod churn;
mod conversion;
mod etcd;
mod failover;
mod gateway;
mod hosts;
mod machine;
mod rounds;
mod slow;
mod table;

use anyhow::{Result, bail};

/// Runs one benchmark with the arguments that follow its name.
type Bench = fn(&[String]) -> Result<()>;

const BENCHES: [(&str, Bench); 6] = [
    ("failover", failover::run),
    ("gateway", gateway::run),
    ("capacity", capacity::run),
    ("conversion", conversion::run),
    ("slow", slow::run),
    ("churn", churn::run),
];

fn main() -> Result<()> {
    // Cargo appends `--bench` to the arguments.
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let Some((name, options)) = words.split_first().filter(|(name, _)| !name.starts_with('-'))
    else {
        return BENCHES.iter().try_for_each(|(_, run)| run(&words));
    };
    match BENCHES.iter().find(|(known, _)| known == name) {
        Some((_, run)) => run(options),
        None => bail!(
            "unknown benchmark {name:?}; use one of {}",
            BENCHES.map(|(name, _)| name).join(", ")
        ),
    }
}
