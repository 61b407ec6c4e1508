//! Runs handshakes in memory, with a client that may misbehave.

use std::fs;
use std::sync::Arc;

use anyhow::Result;
use bytes::BytesMut;
use clap::{Args, Command, FromArgMatches};
use kv_gateway::server::{ClusterTls, EtcdTls, EtcdTlsFlags, ListenerTls};
use kvstore_net::test_util::TestCa;
use kvstore_net::tls::{Credential, Tls, TlsError};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, SupportedProtocolVersion};

use super::Files;

const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

impl Files {
    /// Opens a listener with the certificate `name` and more `options`.
    fn listener(&self, name: &str, options: &str) -> Result<EtcdTls> {
        let words = self.options(&format!("test --cert-file @{name}.crt --key-file @{name}.key {options}"));
        let others = ["listen_tls", "insecure"].map(clap::Arg::new);
        let matches =
            EtcdTlsFlags::augment_args(Command::new("test").args(others)).try_get_matches_from(words)?;
        Ok(EtcdTlsFlags::from_arg_matches(&matches)?.open(Vec::new())?.expect("there is a certificate"))
    }

    /// Configures a client that trusts `ca.crt`. It does not check that `key` belongs to `certificate`.
    fn config(
        &self,
        version: &'static SupportedProtocolVersion,
        certificate: &str,
        key: &str,
    ) -> Result<Arc<ClientConfig>> {
        #[expect(deprecated, reason = "the nodes also use `ring`, which builds much faster")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.crt"))?)?;
        let chain = vec![CertificateDer::from_pem_file(self.path(&format!("{certificate}.crt")))?];
        let key = PrivateKeyDer::from_pem_file(self.path(&format!("{key}.key")))?;
        let key = CertifiedKey::new(chain, provider.key_provider.load_private_key(key)?);
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version])?;
        Ok(Arc::new(
            builder
                .with_root_certificates(roots)
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        ))
    }
}

/// Exchanges messages until the client has none left, and returns the server's side. Panics if the client fails, or
/// resumes a session.
fn handshake(mut server: Tls, config: &Arc<ClientConfig>) -> Result<Tls, TlsError> {
    let mut client = ClientConnection::new(config.clone(), "127.0.0.1".try_into().unwrap()).unwrap();
    while client.wants_write() {
        let (mut request, mut response, plain) = (Vec::new(), Vec::new(), &mut BytesMut::new());
        client.write_tls(&mut request).unwrap();
        server.open(&request, plain)?;
        server.respond(plain)?;
        server.seal(&[], &mut response);
        let mut response = &response[..];
        while !response.is_empty() {
            client.read_tls(&mut response).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    assert!(server.may_seal() && client.handshake_kind() != Some(HandshakeKind::Resumed));
    Ok(server)
}

#[test]
fn every_key_format_serves_both_versions_and_no_session_is_resumed() -> Result<()> {
    let files = Files::new();
    for name in ["rsa", "sec1", "pkcs8", "ed25519", "nameless", "chained"] {
        let listener = files.listener(name, "--trusted-ca-file @ca.crt")?;
        for version in VERSIONS {
            let config = files.config(version, "alice", "alice")?;
            handshake(listener.accept(), &config)?;
            handshake(listener.accept(), &config)?;
        }
    }
    ["v1", "ca"].into_iter().try_for_each(|name| files.listener(name, "").map(drop))
}

#[test]
fn copied_certificate_is_useless_without_its_key() -> Result<()> {
    let files = Files::new();
    let listener = files.listener("sec1", "--trusted-ca-file @trusted.crt")?;
    for name in ["alice", "v1", "ca-as-leaf", "pinned", "second-ca"] {
        for version in VERSIONS {
            handshake(listener.accept(), &files.config(version, name, name)?)?;
            let error = handshake(listener.accept(), &files.config(version, name, "bob")?).unwrap_err();
            assert!(error.to_string().contains("was presented without its private key"), "{name}: {error}");
        }
    }
    Ok(())
}

#[test]
fn common_name_is_a_user_only_with_client_cert_auth_but_always_has_its_own_share() -> Result<()> {
    let files = Files::new();
    let call = |options: &str, name| -> Result<_> {
        let listener = files.listener("sec1", options)?;
        let tls = handshake(listener.accept(), &files.config(&TLS13, name, name)?)?;
        let certified = listener.authenticate(&tls)?;
        Ok((certified.common_name, certified.account))
    };
    let with_names = "--trusted-ca-file @trusted.crt --client-cert-auth";
    let (alice, bob, nameless) =
        (call(with_names, "alice")?, call(with_names, "bob")?, call(with_names, "nameless")?);
    assert_eq!(
        [&alice, &bob, &nameless].map(|(name, _)| name.as_deref()),
        [Some("alice"), Some("bob"), None]
    );
    assert!(alice.1.is_some() && nameless.1.is_some() && alice.1 != bob.1);
    assert_eq!(call("--trusted-ca-file @ca.crt", "alice")?, (None, alice.1));
    assert_eq!(call("--trusted-ca-file @ca.crt --client-cert-auth=false", "alice")?, (None, alice.1));
    assert_eq!(call("", "alice")?, (None, None));
    Ok(())
}

/// This crate enables TLS 1.2 in `rustls`, and Cargo then enables it for the nodes too.
#[test]
fn listen_tls_accepts_version_1_2_and_a_node_does_not() -> Result<()> {
    let files = Files::new();
    let ca = TestCa::new();
    let node = ca.issue_with("kvstore://prod/node/1", |params| {
        params.subject_alt_names.push(rcgen::SanType::IpAddress([127, 0, 0, 1].into()));
    });
    let user = ca.issue("kvstore://prod/user/alice?can=read");
    for (name, text) in
        [("ca.crt", &ca.pem()), ("node.pem", &node), ("alice.crt", &user), ("alice.key", &user)]
    {
        fs::write(files.path(name), text)?;
    }
    let (node, listener) =
        (Credential::read(&files.path("node.pem"))?, ClusterTls::open(&files.path("node.pem"))?);
    let (old, new) = (files.config(&TLS12, "alice", "alice")?, files.config(&TLS13, "alice", "alice")?);
    assert!(listener.authenticate(&handshake(listener.accept(), &old)?)?.identity.is_some());
    handshake(node.accept(), &new)?;
    assert!(matches!(handshake(node.accept(), &old), Err(TlsError::Incompatible(_))));
    Ok(())
}
