//! TLS between members, with the certificates that etcd's `--peer-*` flags name.

use anyhow::{Result, ensure};
use kv_gateway::url::Url;
use kvstore_tls::{Credential, Policy, Role};

use super::settings::Settings;

/// Reads the certificates for peers. Returns `None` if peers use plain text.
///
/// # Errors
/// Fails if a file is unusable, or if the settings promise a protection that the peer port would
/// not have.
pub(super) fn open(settings: &Settings) -> Result<Option<Credential>> {
    let flags = &settings.peer_tls;
    let is_https = settings.listen_peer_urls.iter().all(Url::is_https);
    check(settings, is_https)?;
    if !is_https {
        return Ok(None);
    }
    if flags.files.cert.is_none() {
        log::warn!(
            "--peer-auto-tls does not authenticate peers. Use --peer-cert-file on an untrusted \
             network"
        );
        let policy = Policy { role: Role::Peer, trusts_any_server: true, ..Policy::default() };
        return self_signed(Vec::new(), policy).map(Some);
    }
    if flags.files.ca.is_none() {
        log::warn!(
            "--peer-trusted-ca-file is not set, so the system's CAs verify the members, and any \
             process can ask the peer port about the cluster"
        );
    }
    let policy = Policy {
        role: Role::Peer,
        allowed_names: flags.allowed_cns.clone(),
        allowed_hosts: flags.allowed_hostnames.clone(),
        dialling_files: flags
            .client_cert_file
            .clone()
            .zip(flags.client_key_file.clone())
            .map(Into::into),
        ..Policy::default()
    };
    Ok(Some(Credential::open(&flags.files, policy)?))
}

/// Generates a key, and a certificate for `hosts` that no CA has signed. It encrypts, but
/// identifies nothing.
pub(super) fn self_signed(hosts: Vec<String>, policy: Policy) -> Result<Credential> {
    let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(hosts)?;
    Ok(Credential::parse(None, Some((&cert.pem(), &signing_key.serialize_pem())), policy)?)
}

/// Checks that each peer TLS setting is accompanied by the other settings that it needs to have an
/// effect.
fn check(settings: &Settings, is_https: bool) -> Result<()> {
    let flags = &settings.peer_tls;
    let local = [&settings.listen_peer_urls, &settings.advertise_peer_urls];
    let mut urls = settings.initial_cluster.values().chain(local).flatten();
    let https_url = ("an https peer URL", urls.any(Url::is_https));
    let listeners = ("https in all of --listen-peer-urls", is_https);
    let certificate = ("--peer-cert-file", flags.files.cert.is_some());
    let key = ("--peer-key-file", flags.files.key.is_some());
    let client_certificate = ("--peer-client-cert-file", flags.client_cert_file.is_some());
    let client_key = ("--peer-client-key-file", flags.client_key_file.is_some());
    let cas = ("--peer-trusted-ca-file", flags.files.ca.is_some());
    for ((setting, is_set), (needed, has_needed)) in [
        (https_url, listeners),
        (
            https_url,
            ("--peer-cert-file or --peer-auto-tls", flags.files.cert.is_some() || flags.auto_tls),
        ),
        (certificate, key),
        (key, certificate),
        (client_certificate, client_key),
        (client_key, client_certificate),
        (client_certificate, certificate),
        (cas, certificate),
        (certificate, listeners),
        (("--peer-auto-tls", flags.auto_tls), listeners),
        (("--peer-client-cert-auth", flags.client_cert_auth), cas),
        (("--peer-crl-file", flags.files.crl.is_some()), cas),
        (("--peer-cert-allowed-cn", !flags.allowed_cns.is_empty()), cas),
        (("--peer-cert-allowed-hostname", !flags.allowed_hostnames.is_empty()), cas),
    ] {
        ensure!(!is_set || has_needed, "{setting} requires {needed}");
    }
    Ok(())
}
