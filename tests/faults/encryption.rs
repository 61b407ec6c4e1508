//! A cluster begins to encrypt what it says, and ends it again, node by node and under load.

use std::mem;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::tls::Credential;
use tempfile::TempDir;
use testkit::setup::certify;

use crate::deaths::leave;
use crate::load::{Load, REST};
use crate::scenario::{Scenario, ScenarioConfig};

/// Restarts every node with these options, one after the other, while clients ask.
fn restart_all(stage: &mut Scenario, options: impl Fn(usize) -> Vec<String>) -> Result<()> {
    for node in stage.shuffled() {
        leave(stage, node)?;
        let options = options(node);
        stage.note(&format!("start of node {} with {options:?}", node + 1));
        let mut command = stage.cluster.command(node);
        command.args(&options);
        let since = Instant::now();
        stage.cluster.start_as(node, command)?;
        stage.cluster.wait_for_line(node, since, |line| {
            line.contains("new leader") || line.contains("elected leader")
        })?;
        stage.load.wait_for(20)?;
    }
    Ok(())
}

/// Other clients take over, with this certificate or without any.
fn change_clients(stage: &mut Scenario, tls: Option<Credential>) -> Result<()> {
    let mut next = Load::beside(&stage.load);
    next.tls = tls;
    next.add_clients(6, REST);
    next.wait_for(20)?;
    mem::replace(&mut stage.load, next).stop();
    Ok(())
}

#[test]
fn move_to_tls_and_back_under_load_fails_no_request_and_loses_nothing() -> Result<()> {
    let directory = TempDir::new()?;
    let files = certify(directory.path(), "prod")?;
    let secured = |node: usize| {
        vec!["--tls".to_owned(), files.join(format!("node-{}.pem", node + 1)).display().to_string()]
    };
    let both = |node: usize| [secured(node), vec!["--insecure".to_owned()]].concat();
    ScenarioConfig { all_respond: true, ..ScenarioConfig::new("to-tls-and-back") }.play(|stage| {
        restart_all(stage, both)?;
        change_clients(stage, Some(Credential::read(&files.join("admin.pem"))?))?;
        restart_all(stage, secured)?;
        ensure!(stage.cluster.status(0).is_err(), "it still takes plain text");
        restart_all(stage, both)?;
        change_clients(stage, None)?;
        restart_all(stage, |_| Vec::new())
    })
}
