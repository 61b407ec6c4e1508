//! TLS between members, with the certificates that etcd's `--peer-*` flags name.

mod verifier;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, io};

use anyhow::{Error, Result, ensure};
use kvstore::server::PeerTls;
use kvstore_core::time::{Clock, Instant};
use kvstore_net::tls::signers::Side;
use kvstore_net::tls::{Revoked, Tls, gateway_config, provider, unix_now};
use kvstore_support::REMINDER_PERIOD;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;

use self::verifier::PeerVerifier;
use super::settings::{PeerTlsSettings, Settings};
use kv_gateway::reload::Reloading;
use kv_gateway::server::tls::standard::{ServerCertificate, TrustedCas, warn_of_expiry};
use kv_gateway::url::Url;

/// Reads the certificates for peers. Returns `None` if peers use plain text.
///
/// # Errors
/// Fails if a file is unusable, or if the settings promise a protection that the peer port would not have.
pub(super) fn open(settings: &Settings) -> Result<Option<Arc<dyn PeerTls>>> {
    let (flags, is_https) = (&settings.peer_tls, settings.listen_peer_urls.iter().all(Url::is_https));
    check(settings, is_https)?;
    if !is_https {
        return Ok(None);
    }
    if flags.cert_file.is_none() {
        log::warn!(
            "--peer-auto-tls does not authenticate peers. Use --peer-cert-file on an untrusted network"
        );
    } else if flags.trusted_ca_file.is_none() {
        log::warn!("this member accepts no peers, because --peer-trusted-ca-file is not set");
    }
    Ok(Some(Arc::new(SharedCertificates(Mutex::new(Certificates::open(flags)?)))))
}

/// Checks that each setting has the others without which it would have no effect.
fn check(settings: &Settings, is_https: bool) -> Result<()> {
    let flags = &settings.peer_tls;
    let local = [&settings.listen_peer_urls, &settings.advertise_peer_urls];
    let mut urls = settings.initial_cluster.values().chain(local).flatten();
    let https_url = ("an https peer URL", urls.any(Url::is_https));
    let listeners = ("https in all of --listen-peer-urls", is_https);
    let certificate = ("--peer-cert-file", flags.cert_file.is_some());
    let key = ("--peer-key-file", flags.key_file.is_some());
    let client_certificate = ("--peer-client-cert-file", flags.client_cert_file.is_some());
    let client_key = ("--peer-client-key-file", flags.client_key_file.is_some());
    let cas = ("--peer-trusted-ca-file", flags.trusted_ca_file.is_some());
    for ((setting, is_set), (needed, has_needed)) in [
        (https_url, listeners),
        (https_url, ("--peer-cert-file or --peer-auto-tls", flags.cert_file.is_some() || flags.auto_tls)),
        (certificate, key),
        (key, certificate),
        (client_certificate, client_key),
        (client_key, client_certificate),
        (client_certificate, certificate),
        (cas, certificate),
        (certificate, listeners),
        (("--peer-auto-tls", flags.auto_tls), listeners),
        (("--peer-client-cert-auth", flags.client_cert_auth), cas),
        (("--peer-crl-file", flags.crl_file.is_some()), cas),
        (("--peer-cert-allowed-cn", !flags.allowed_cns.is_empty()), cas),
        (("--peer-cert-allowed-hostname", !flags.allowed_hostnames.is_empty()), cas),
    ] {
        ensure!(!is_set || has_needed, "{setting} requires {needed}");
    }
    Ok(())
}

/// The member's certificates and its rules for those of its peers, which follow their files.
///
/// Invariant: `verifier` has the current `cas` and `revoked`.
struct Certificates {
    serving: Reloading<ServerCertificate>,
    /// The certificate for dials, if it is not `serving`.
    dialling: Option<Reloading<ServerCertificate>>,
    cas: Reloading<Arc<TrustedCas>>,
    revoked: Reloading<Revoked>,
    verifier: Arc<PeerVerifier>,
    /// Times the reloads, which begin before the node has a clock.
    clock: Clock,
    /// When to look for certificates that expire soon.
    next_reminder: Instant,
}

impl Certificates {
    fn open(flags: &PeerTlsSettings) -> Result<Self> {
        let serving = match open_certificate(Side::Server, "--peer", &flags.cert_file, &flags.key_file)? {
            Some(serving) => serving,
            None => Reloading::fixed(ServerCertificate::self_signed(Vec::new())?),
        };
        let dialling =
            open_certificate(Side::Client, "--peer-client", &flags.client_cert_file, &flags.client_key_file)?;
        let hosts = flags.allowed_hostnames.clone();
        let cas =
            open_or_default("--peer-trusted-ca-file", flags.trusted_ca_file.as_deref(), move |[text]| {
                Ok(Arc::new(TrustedCas::parse(text).map_err(Error::msg)?.with_allowed_hosts(hosts.clone())))
            })?;
        let revoked = open_or_default("--peer-crl-file", flags.crl_file.as_deref(), |[list]| {
            Revoked::from_crl(list).map_err(Error::msg)
        })?;
        let verifier = Arc::new(PeerVerifier {
            accepts_any: flags.cert_file.is_none(),
            cas: cas.get().clone(),
            revoked: revoked.get().clone(),
            common_names: flags.allowed_cns.clone(),
        });
        Ok(Self {
            serving,
            dialling,
            cas,
            revoked,
            verifier,
            clock: Clock::start(),
            next_reminder: Instant::ZERO,
        })
    }
}

/// Opens the files of the flags `PREFIX-cert-file` and `PREFIX-key-file`, if they are set.
fn open_certificate(
    side: Side,
    prefix: &str,
    chain: &Option<PathBuf>,
    key: &Option<PathBuf>,
) -> Result<Option<Reloading<ServerCertificate>>> {
    let (Some(chain), Some(key)) = (chain, key) else { return Ok(None) };
    let (chain_flag, key_flag) = (format!("{prefix}-cert-file"), format!("{prefix}-key-file"));
    let certificate = Reloading::open([(&chain_flag, chain), (&key_flag, key)], move |[chain, key]| {
        ServerCertificate::parse_for(side, chain, key, unix_now()).map_err(Error::msg)
    });
    certificate.map(Some)
}

fn open_or_default<T: Default + Send + 'static>(
    flag: &str,
    path: Option<&Path>,
    parse: impl Fn([&[u8]; 1]) -> Result<T> + Send + 'static,
) -> Result<Reloading<T>> {
    path.map_or_else(|| Ok(Reloading::fixed(T::default())), |path| Reloading::open([(flag, path)], parse))
}

/// [`Certificates`] for several threads, which need them until the node's event loop has started.
///
/// Each connection gets a new `rustls` configuration. That is cheap, and no TLS session can be resumed, which would
/// skip the checks.
struct SharedCertificates(Mutex<Certificates>);

impl SharedCertificates {
    fn lock(&self) -> MutexGuard<'_, Certificates> {
        self.0.lock().expect("a panic ends the process")
    }
}

impl PeerTls for SharedCertificates {
    fn accept(&self) -> Tls {
        let Certificates { serving, verifier, .. } = &*self.lock();
        let key = SingleCertAndKey::from(serving.get().key.clone());
        Tls::accept(&gateway_config(verifier.clone(), Arc::new(key), &[]))
    }

    fn dial(&self, address: &str) -> io::Result<Tls> {
        let url: Url = format!("https://{address}").parse().map_err(io::Error::other)?;
        let host = ServerName::try_from(url.host().to_owned()).map_err(io::Error::other)?;
        let Certificates { serving, dialling, verifier, .. } = &*self.lock();
        let key = SingleCertAndKey::from(dialling.as_ref().unwrap_or(serving).get().key.clone());
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(rustls::ALL_VERSIONS)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(key));
        Ok(Tls::dial_host(&Arc::new(config), host))
    }

    fn advance(&self) -> bool {
        let Certificates { serving, dialling, cas, revoked, verifier, clock, next_reminder } =
            &mut *self.lock();
        let now = clock.now();
        for certificate in dialling.iter_mut().chain([&mut *serving]) {
            certificate.advance(now);
        }
        let mut trusts_less = false;
        if let Some(previous) = cas.advance(now) {
            trusts_less |= !cas.get().trusts_all_of(&previous);
            Arc::make_mut(verifier).cas = cas.get().clone();
        }
        if let Some(previous) = revoked.advance(now) {
            trusts_less |= *revoked.get() != previous;
            Arc::make_mut(verifier).revoked = revoked.get().clone();
        }
        if now >= *next_reminder {
            *next_reminder = now + REMINDER_PERIOD;
            let local = dialling.iter().chain([&*serving]).map(|certificate| certificate.get().expiry());
            warn_of_expiry(cas.get().expiries().chain(local));
        }
        trusts_less
    }
}

impl fmt::Debug for SharedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedCertificates").finish_non_exhaustive()
    }
}
