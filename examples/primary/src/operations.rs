//! The settings of an instance, and the operator's commands.
//!
//! `PRIMARY_CERTS` names the directory with the certificates, which turns TLS on. `PRIMARY_JOIN` keeps
//! an instance with an empty directory from forming a new cluster.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use kvstore::{CertificateRequest, NodeOptions, NodeTls, Restore};
use kvstore_client::{
    BackupOptions, Client, Credential, CredentialFiles, Deadline, MemberChange, Options,
};

use crate::Result;

/// How long a command waits for a change of the members.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the options of the instance `id`, given the addresses of the instances from 1 on.
pub(crate) fn node_options(id: &str, directory: &str, addresses: &[&str]) -> Result<NodeOptions> {
    let mut options = NodeOptions::new(directory).with_members(id.parse()?, (1..).zip(addresses));
    if let Some([ca, cert, key]) = tls_files(&format!("node-{id}")) {
        options = options.with_tls(NodeTls::new(ca, cert, key));
    }
    Ok(if env::var_os("PRIMARY_JOIN").is_some() { options.with_join() } else { options })
}

fn tls_files(name: &str) -> Option<[PathBuf; 3]> {
    let directory = PathBuf::from(env::var_os("PRIMARY_CERTS")?);
    let names = ["ca.crt".to_owned(), format!("{name}.crt"), format!("{name}.key")];
    Some(names.map(|name| directory.join(name)))
}

/// Connects to the instance at `address`, as the operator.
fn connect(address: &str) -> Result<Client> {
    let files = tls_files("operator").map(|files| files.map(Some));
    let read =
        |[ca, cert, key]: [_; 3]| Credential::read(&CredentialFiles { ca, cert, key, crl: None });
    Ok(Client::connect(Options::new([address]).with_tls(files.map(read).transpose()?))?)
}

pub(crate) fn certificate(name: &str, hosts: &[&str]) -> Result {
    let directory = env::var_os("PRIMARY_CERTS").ok_or("set PRIMARY_CERTS to a directory")?;
    for file in CertificateRequest::new(directory, name).with_hosts(hosts).issue()? {
        println!("wrote {}", file.display());
    }
    Ok(())
}

pub(crate) fn members(at: &str) -> Result {
    let list = connect(at)?.members()?.value;
    for member in list.members {
        println!("{}  {}  {:?}  {}", member.id, member.address, member.role, member.state);
    }
    println!("{}", list.summary);
    Ok(())
}

pub(crate) fn add(at: &str, id: &str, address: &str) -> Result {
    change(&connect(at)?, &MemberChange::add(id.parse()?, address))
}

pub(crate) fn replace(at: &str, id: &str) -> Result {
    change(&connect(at)?, &MemberChange::replace(id.parse()?))
}

/// Requests `change`, and waits until it is complete.
fn change(client: &Client, change: &MemberChange) -> Result {
    // ANCHOR: change
    let pending = client.change_members(change)?.value;
    println!("{}", pending.message());
    if let Err(error) = client.wait_for_change(pending, &Deadline::after(CHANGE_TIMEOUT)) {
        // The leader goes on with the change. Its summary says what the change is waiting for.
        return Err(format!("{error}. {}", client.members()?.value.summary).into());
    }
    // ANCHOR_END: change
    println!("done");
    Ok(())
}

pub(crate) fn backup(at: &str, file: &str) -> Result {
    let backup = connect(at)?.backup(file, BackupOptions::default())?.value;
    println!("wrote {} bytes to {file}", backup.bytes);
    Ok(())
}

pub(crate) fn restore(source: &str, id: &str, directory: &str, addresses: &[&str]) -> Result {
    let restored = Restore::new(source).run(&node_options(id, directory, addresses)?)?;
    restored.warnings.iter().for_each(|warning| println!("warning: {warning}"));
    println!("restored {} keys: start instance {id}, and add the others", restored.keys);
    Ok(())
}
