//! Turns TLS on and then off again under load, each time by restarting all nodes.

use std::mem;

use anyhow::{Result, ensure};
use kvstore_testkit::certificates::{certify, credential, listen_options};
use kvstore_tls::Credential;
use tempfile::TempDir;

use crate::load::{Load, REST};
use crate::scenario::{Scenario, ScenarioConfig};

/// Kills all nodes under load, and starts each with the extra options that `options` returns.
fn restart_all(scenario: &mut Scenario, options: impl Fn(usize) -> Vec<String>) -> Result<()> {
    for node in scenario.shuffled() {
        scenario.kill(node)?;
    }
    for node in scenario.shuffled() {
        let options = options(node);
        scenario.note(&format!("start of node {} with {options:?}", node + 1));
        let mut command = scenario.cluster.command(node);
        command.args(&options);
        scenario.cluster.start_as(node, command)?;
    }
    Ok(())
}

/// Replaces the clients with new ones that use the certificate `tls`, or plain TCP if it is `None`.
fn change_clients(scenario: &mut Scenario, tls: Option<Credential>) -> Result<()> {
    let mut next = Load::beside(&scenario.load);
    next.tls = tls;
    next.add_clients(6, REST);
    next.wait_for(20)?;
    mem::replace(&mut scenario.load, next).stop();
    Ok(())
}

#[test]
fn move_to_tls_and_back_under_load_loses_nothing() -> Result<()> {
    let directory = TempDir::new()?;
    let files = directory.path();
    certify(files)?;
    ScenarioConfig::new("to-tls-and-back").play(|scenario| {
        restart_all(scenario, |node| listen_options(files, &format!("node-{}", node + 1)))?;
        change_clients(scenario, Some(credential(files, "root")?))?;
        ensure!(scenario.cluster.status(0).is_err(), "it still takes plain text");
        scenario.prove();
        restart_all(scenario, |_| Vec::new())?;
        change_clients(scenario, None)
    })
}
