//! Creates certificates with `kvstore certs`, and returns the options that use them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_tls::{Credential, CredentialFiles};
use rcgen::{Issuer, KeyPair};

use crate::setup::{program, run};
use crate::test_ca::revocation_list;

/// The name of the revocation list in a directory of certificates.
pub const REVOCATION_LIST: &str = "revoked.crl";

/// Fills `directory` with a CA, certificates for `node-1` to `node-3` at 127.0.0.1 and for the
/// client `root`, and an empty revocation list.
pub fn certify(directory: &Path) -> Result<()> {
    for node in 1..=3 {
        // The guide's example for nginx verifies this name.
        issue(directory, &format!("node-{node} 127.0.0.1 nodes.example.com"))?;
    }
    issue(directory, "root")?;
    revoke(directory, &[])
}

/// Runs `kvstore certs` for `directory`. `words` is a name, followed by any hosts and options.
pub fn issue(directory: &Path, words: &str) -> Result<()> {
    let mut command = Command::new(program());
    command.arg("certs").arg(directory).args(words.split(' '));
    let ended = run(command, b"")?;
    ensure!(ended.status == 0, "{ended:?}");
    Ok(())
}

/// Replaces the revocation list with one of the current certificates of `names`.
pub fn revoke(directory: &Path, names: &[&str]) -> Result<()> {
    let serial = |name: &&str| {
        Ok(credential(directory, name)?.certificate().context("no certificate")?.serial)
    };
    let serials = names.iter().map(serial).collect::<Result<Vec<_>>>()?;
    let read = |file| fs::read_to_string(directory.join(file));
    let ca = Issuer::from_ca_cert_pem(&read("ca.crt")?, KeyPair::from_pem(&read("ca.key")?)?)?;
    let list = revocation_list(&ca, &Vec::from_iter(serials.iter().map(String::as_str)));
    Ok(fs::write(directory.join(REVOCATION_LIST), list)?)
}

/// Returns the options with which a node or gateway serves as `name`, and takes common names as
/// users.
pub fn listen_options(directory: &Path, name: &str) -> Vec<String> {
    let mut options = options(directory, name, ["--trusted-ca-file", "--cert-file", "--key-file"]);
    options.push(format!("--client-crl-file={}", directory.join(REVOCATION_LIST).display()));
    options.push("--client-cert-auth".to_owned());
    options
}

/// Returns the options with which `kv_client`, `kv_gateway` or etcdctl dials as `name`.
pub fn dial_options(directory: &Path, name: &str) -> Vec<String> {
    options(directory, name, ["--cacert", "--cert", "--key"])
}

fn options(directory: &Path, name: &str, flags: [&str; 3]) -> Vec<String> {
    let files = ["ca.crt".to_owned(), format!("{name}.crt"), format!("{name}.key")];
    flags
        .iter()
        .zip(files)
        .map(|(flag, file)| format!("{flag}={}", directory.join(file).display()))
        .collect()
}

/// Returns the files of the client `name`.
pub fn files(directory: &Path, name: &str) -> CredentialFiles {
    let file = |extension| Some(directory.join(format!("{name}.{extension}")));
    CredentialFiles {
        ca: Some(directory.join("ca.crt")),
        cert: file("crt"),
        key: file("key"),
        crl: None,
    }
}

/// Reads the credential of the client `name`.
pub fn credential(directory: &Path, name: &str) -> Result<Credential> {
    Ok(Credential::read(&files(directory, name))?)
}
