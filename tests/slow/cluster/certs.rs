//! Tests `kvstore certs`, and the commands in the guides that use OpenSSL.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_testkit::certificates::{credential, files, issue};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{ProcessOutput, later, program, run};
use kvstore_tls::{Credential, Policy, Role};
use tempfile::TempDir;

/// Runs `kvstore certs` in `directory`.
fn certs(directory: &Path, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(program());
    command.arg("certs").args(words.split(' ')).current_dir(directory);
    run(command, b"")
}

const GUIDES: &str = include_str!("../../../docs/reference/operations.md");

/// Returns the first shell script after `heading` in the guides.
fn script(heading: &str) -> Result<&'static str> {
    let (_, text) = GUIDES.split_once(heading).context("no such heading")?;
    Ok(text
        .split_once("```sh\n")
        .and_then(|(_, text)| text.split_once("```"))
        .context("no script")?
        .0)
}

fn shell(directory: &Path, script: &str) -> Result<()> {
    let ended = Command::new("sh").args(["-ec", script]).current_dir(directory).output()?;
    ensure!(ended.status.success(), "{ended:?}");
    Ok(())
}

#[test]
fn keys_are_private_and_certificates_are_valid_only_for_their_purpose() -> Result<()> {
    require_program("openssl");
    let directory = TempDir::new()?;
    let first = certs(directory.path(), "certs db 10.0.0.1, db2.example.com [::1] *.kv.example")?;
    ensure!(
        first.text()
            == "wrote certs/ca.key\nwrote certs/ca.crt\nwrote certs/db.key\nwrote certs/db.crt\n",
        "{first:?}"
    );
    let directory = directory.path().join("certs");
    issue(&directory, "alice")?;
    for file in fs::read_dir(&directory)? {
        let path = file?.path();
        let mode = if path.extension().is_some_and(|extension| extension == "key") {
            0o600
        } else {
            0o644
        };
        assert_eq!(fs::metadata(&path)?.permissions().mode() & 0o777, mode, "{path:?}");
    }
    for (name, purpose, is_fit) in [
        ("db", "sslserver -verify_ip 10.0.0.1", true),
        ("db", "sslserver -verify_hostname db2.example.com", true),
        ("db", "sslserver -verify_ip ::1", true),
        ("db", "sslserver -verify_hostname a.kv.example", true),
        ("db", "sslserver -verify_ip 10.0.0.2", false),
        ("db", "sslclient", true),
        ("alice", "sslclient", true),
        ("alice", "sslserver", false),
    ] {
        let command =
            format!("openssl verify -x509_strict -CAfile ca.crt -purpose {purpose} {name}.crt");
        assert_eq!(shell(&directory, &command).is_ok(), is_fit, "{command}");
    }
    Ok(())
}

#[test]
fn renewal_replaces_the_certificate_but_nothing_replaces_the_ca() -> Result<()> {
    let directory = TempDir::new()?;
    let directory = directory.path();
    let renew = |words| {
        issue(directory, words)?;
        credential(directory, "alice")?.certificate().context("no certificate")
    };
    let first = renew("alice")?;
    let ca = fs::read(directory.join("ca.crt"))?;
    let second = renew("alice --days 30")?;
    assert!(first.serial != second.serial && second.common_name.as_deref() == Some("alice"));
    assert_eq!([first, second].map(|one| (one.expires - one.begins) / 86_400), [3651, 31]);

    for (words, why) in [
        (". ca", "must not be `ca`"),
        (". ../alice", "usable as a file name"),
        (". db 10.0.0.1:9001", "without a port"),
    ] {
        let ended = certs(directory, words)?;
        ensure!(ended.status == 2 && ended.stderr.contains(why), "{words}: {ended:?}");
    }
    fs::rename(directory.join("alice.key"), directory.join("ca.key"))?;
    ensure!(certs(directory, ". bob")?.stderr.contains("the private key does not match"));
    fs::remove_file(directory.join("ca.key"))?;
    ensure!(certs(directory, ". bob")?.stderr.contains("ca.key: No such file"));
    ensure!(fs::read(directory.join("ca.crt"))? == ca && !directory.join("bob.key").exists());
    Ok(())
}

#[test]
fn expired_ca_signs_nothing() -> Result<()> {
    let directory = TempDir::new()?;
    issue(directory.path(), "alice")?;
    let mut command = Command::new(program());
    command.arg("certs").arg(directory.path()).arg("bob").envs(later("+21y"));
    let ended = run(command, b"")?;
    ensure!(ended.status == 1 && ended.stderr.contains("expired on"), "{ended:?}");
    Ok(())
}

#[test]
fn documented_certificate_from_an_existing_ca_is_accepted_unless_a_curve_is_unsupported()
-> Result<()> {
    require_program("openssl");
    let directory = TempDir::new()?;
    for (curve, node_curve, why) in [
        ("P-256", "P-256", ""),
        ("P-521", "P-256", "by a CA with a P-256"),
        ("P-256", "P-521", "its type is not supported"),
    ] {
        let ca = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout ca.key \
             -out ca.crt -subj /CN=ca"
        );
        shell(directory.path(), &ca)?;
        shell(directory.path(), &script("## Use an existing CA")?.replace("P-256", node_curve))?;
        let policy = Policy { role: Role::Node, ..Policy::default() };
        let error = Credential::open(&files(directory.path(), "node-1"), policy).err();
        let error = error.map_or_default(|error| error.to_string());
        ensure!(
            error.contains(why) && error.is_empty() == why.is_empty(),
            "{curve} {node_curve}: {error}"
        );
    }
    Ok(())
}

#[test]
fn signature_is_accepted_exactly_if_it_follows_the_advice_in_the_error() -> Result<()> {
    const PSS: &str = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen";
    require_program("openssl");
    let directory = TempDir::new()?;
    let curve = |name| format!("ec -pkeyopt ec_paramgen_curve:{name}");
    let pss = ["digest", "max"].map(|salt| format!("{PSS}:{salt}"));
    let cases: [(String, &[&str], &[&str]); 8] = [
        (curve("P-256"), &["-sha256", "-sha384"], &["-sha512", "-sha224"]),
        (curve("P-384"), &["-sha256", "-sha384"], &["-sha512"]),
        (curve("P-521"), &[], &["-sha256", "-sha512"]),
        ("ed25519".into(), &[""], &[]),
        ("ed448".into(), &[], &[""]),
        ("rsa:2048".into(), &["-sha256", "-sha384", "-sha512", &pss[0]], &["-sha224", &pss[1]]),
        ("rsa:1024".into(), &[], &["-sha256"]),
        ("rsa-pss -pkeyopt rsa_keygen_bits:2048".into(), &[], &[""]),
    ];
    let request = "openssl req -new -newkey ed25519 -nodes -keyout node-1.key -out node-1.csr \
         -subj /CN=node-1; echo 'subjectAltName = IP:10.0.0.1' > node-1.cnf";
    shell(directory.path(), request)?;
    for (key, accepted, rejected) in cases {
        let ca = format!(
            "openssl req -x509 -newkey {key} -nodes -keyout ca.key -out ca.crt -subj /CN=ca"
        );
        shell(directory.path(), &ca)?;
        for options in accepted.iter().chain(rejected) {
            // Without extensions, OpenSSL before 3.2 writes X.509 version 1.
            for extensions in ["-extfile node-1.cnf", ""] {
                let sign = format!(
                    "openssl x509 -req -in node-1.csr -CA ca.crt -CAkey ca.key -out node-1.crt \
                     {extensions} {options}"
                );
                shell(directory.path(), &sign)?;
                let policy = Policy { role: Role::Node, ..Policy::default() };
                let error = Credential::open(&files(directory.path(), "node-1"), policy).err();
                let error = error.map_or_default(|error| error.to_string());
                let is_expected = if accepted.contains(options) {
                    error.is_empty()
                } else {
                    error.contains("sign it with SHA-256 or SHA-384")
                };
                ensure!(is_expected, "{key} {extensions} {options}: {error}");
            }
        }
    }
    Ok(())
}
