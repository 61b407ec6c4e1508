//! Turns TLS on and then off again under load, with rolling restarts.

use std::mem;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_tls::Credential;
use tempfile::TempDir;
use testkit::certificates::{certify, credential, listen_options};

use crate::deaths::leave;
use crate::load::{Load, REST};
use crate::scenario::{Scenario, ScenarioConfig};

/// Restarts the nodes one at a time under load, each with the extra options that `options` returns.
fn restart_all(scenario: &mut Scenario, options: impl Fn(usize) -> Vec<String>) -> Result<()> {
    for node in scenario.shuffled() {
        leave(scenario, node)?;
        let options = options(node);
        scenario.note(&format!("start of node {} with {options:?}", node + 1));
        let mut command = scenario.cluster.command(node);
        command.args(&options);
        let since = Instant::now();
        scenario.cluster.start_as(node, command)?;
        scenario.cluster.wait_for_line(node, since, |line| {
            line.contains("new leader") || line.contains("elected leader")
        })?;
        scenario.load.wait_for(20)?;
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
fn move_to_tls_and_back_under_load_fails_no_request_and_loses_nothing() -> Result<()> {
    let directory = TempDir::new()?;
    let files = directory.path();
    certify(files)?;
    let secured = |node: usize| listen_options(files, &format!("node-{}", node + 1));
    let both = |node: usize| [secured(node), vec!["--insecure".to_owned()]].concat();
    ScenarioConfig { all_respond: true, ..ScenarioConfig::new("to-tls-and-back") }.play(
        |scenario| {
            restart_all(scenario, both)?;
            change_clients(scenario, Some(credential(files, "root")?))?;
            restart_all(scenario, secured)?;
            ensure!(scenario.cluster.status(0).is_err(), "it still takes plain text");
            restart_all(scenario, both)?;
            change_clients(scenario, None)?;
            restart_all(scenario, |_| Vec::new())
        },
    )
}
