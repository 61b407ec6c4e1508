//! Runs handshakes with a client that may misbehave or be slow, mostly in memory.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use anyhow::Result;
use bytes::BytesMut;
use clap::{Args, Command, FromArgMatches};
use kvstore_cli::ListenFlags;
use kvstore_testkit::setup;
use kvstore_tls::{Credential, Policy, Role, Tls, TlsError};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, SupportedProtocolVersion,
};

use super::{Files, get, words};
use crate::harness::Gateway;

const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

impl Files {
    /// Opens a listener with the certificate `name` and more `options`.
    fn listener(&self, name: &str, options: &str) -> Result<Credential> {
        let words =
            self.options(&format!("test --cert-file @{name}.crt --key-file @{name}.key {options}"));
        let matches =
            ListenFlags::augment_args(Command::new("test")).try_get_matches_from(words)?;
        Ok(ListenFlags::from_arg_matches(&matches)?
            .open(Policy { role: Role::Gateway, ..Policy::default() })?
            .expect("there is a certificate"))
    }

    /// Configures a client that trusts `ca.crt`. It does not check that `key` belongs to
    /// `certificate`.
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
        let builder =
            ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version])?;
        Ok(Arc::new(
            builder
                .with_root_certificates(roots)
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        ))
    }
}

/// Exchanges messages until the client has none left, and returns the server's side. Panics if the
/// client fails, or resumes a session.
fn handshake(mut server: Tls, config: &Arc<ClientConfig>) -> Result<Tls, TlsError> {
    let mut client =
        ClientConnection::new(config.clone(), "127.0.0.1".try_into().unwrap()).unwrap();
    while client.wants_write() {
        let mut request = Vec::new();
        let mut response = Vec::new();
        let plain = &mut BytesMut::new();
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
    for name in ["alice", "v1", "pinned", "second-ca"] {
        for version in VERSIONS {
            handshake(listener.accept(), &files.config(version, name, name)?)?;
            let error =
                handshake(listener.accept(), &files.config(version, name, "bob")?).unwrap_err();
            assert!(
                error.to_string().contains("was presented without its private key"),
                "{name}: {error}"
            );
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
        let certified = tls.identify().map_err(anyhow::Error::msg)?;
        Ok((certified.user.clone(), certified.holder()))
    };
    let with_names = "--trusted-ca-file @trusted.crt --client-cert-auth";
    let alice = call(with_names, "alice")?;
    let bob = call(with_names, "bob")?;
    let nameless = call(with_names, "nameless")?;
    assert_eq!(
        [&alice, &bob, &nameless].map(|(name, _)| name.as_deref()),
        [Some("alice"), Some("bob"), None]
    );
    assert!(alice.1.is_some() && nameless.1.is_some() && alice.1 != bob.1);
    assert_eq!(call("--trusted-ca-file @ca.crt", "alice")?, (None, alice.1));
    assert_eq!(
        call("--trusted-ca-file @ca.crt --client-cert-auth=false", "alice")?,
        (None, alice.1)
    );
    assert_eq!(call("", "alice")?, (None, None));
    Ok(())
}

/// Returns a connection that has sent the header of a handshake record, but not the record.
fn stall(gateway: &Gateway) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    socket.write_all(&[0x16, 3, 1, 2, 0])?;
    Ok(socket)
}

#[test]
fn first_of_1500_slow_handshakes_completes_and_an_abandoned_one_is_logged() -> Result<()> {
    kvstore_net::raise_descriptor_limit();
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    let options = files.options("--cert-file @sec1.crt --key-file @sec1.key");
    let mut gateway = Gateway::start_with(&cluster, &words(&options))?;
    let begin = || -> Result<_> {
        let config = files.config(&TLS13, "alice", "alice")?;
        let mut client = ClientConnection::new(config, "127.0.0.1".try_into()?)?;
        let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
        client.write_tls(&mut socket)?;
        client.read_tls(&mut socket)?;
        client.process_new_packets()?;
        Ok(rustls::StreamOwned::new(client, socket))
    };
    let mut first = begin()?;
    let _others = (1..1_500).map(|_| stall(&gateway)).collect::<Result<Vec<_>>>()?;
    drop(begin()?);
    gateway.wait_for_log("its connection ended during the TLS handshake")?;

    first.write_all(b"GET /livez HTTP/1.0\r\n\r\n")?;
    let mut status = [0; 12];
    first.read_exact(&mut status)?;
    assert_eq!(&status, b"HTTP/1.1 200");
    Ok(())
}

#[test]
fn stalled_handshakes_do_not_block_other_callers() -> Result<()> {
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    let options = files.options("--cert-file @sec1.crt --key-file @sec1.key --limit connections=8");
    let mut gateway = Gateway::start_with(&cluster, &words(&options))?;
    let mut earlier = files.client(&gateway, None)?;
    get(&mut earlier)?;
    let _stalled = (0..20).map(|_| stall(&gateway)).collect::<Result<Vec<_>>>()?;
    gateway.wait_for_log("the oldest of too many connections")?;
    get(&mut files.client(&gateway, None)?)?;
    Ok(get(&mut earlier)?)
}
