//! etcd's TLS options, and the listener that they describe.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Error, ensure};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;
use kvstore_net::tls::{Revoked, Tls, unix_now};
use kvstore_support::REMINDER_PERIOD;
use rustls::ServerConfig;

use super::standard::{ServerCertificate, TrustedCas, server_config, warn_of_expiry};
use super::{Authentication, Certified, Expiries, ListenerTls, TrustChange, missing, rejected};
use crate::reload::Reloading;

/// The options that have the same names and meanings as in etcd.
#[derive(Debug, Args)]
pub struct EtcdTlsFlags {
    /// Serve TLS with this certificate, followed by any intermediate CAs, as etcd does
    #[arg(long, value_name = "FILE", conflicts_with_all = ["listen_tls", "insecure"])]
    pub cert_file: Option<PathBuf>,
    /// The private key of --cert-file
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Require a certificate from one of these CAs from every caller
    #[arg(long, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Take the common name in a caller's certificate as its user name
    // etcd's manifests write `--client-cert-auth=true`.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true)]
    pub client_cert_auth: Option<bool>,
    /// Reject the certificates in this certificate revocation list (PEM or DER)
    #[arg(long, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,
}

impl EtcdTlsFlags {
    /// Returns whether the options enable TLS.
    ///
    /// # Errors
    /// Fails if an option lacks another that it needs. etcd ignores such an option, or trusts every public CA.
    pub fn check(&self) -> anyhow::Result<bool> {
        let certificate = ("--cert-file", self.cert_file.is_some());
        let key = ("--key-file", self.key_file.is_some());
        let cas = ("--trusted-ca-file", self.trusted_ca_file.is_some());
        let names = ("--client-cert-auth", self.client_cert_auth == Some(true));
        let revoked = ("--client-crl-file", self.client_crl_file.is_some());
        for ((option, is_set), (needed, has_needed)) in
            [(certificate, key), (key, certificate), (cas, certificate), (names, cas), (revoked, cas)]
        {
            ensure!(!is_set || has_needed, "{option} requires {needed}");
        }
        Ok(self.cert_file.is_some())
    }

    /// Reads the files, if the options enable TLS. Unless `allowed_hosts` is empty, a caller's certificate must be valid
    /// for one of them.
    ///
    /// # Errors
    /// Fails if a file is unusable. The error names it.
    pub fn open(&self, allowed_hosts: Vec<String>) -> anyhow::Result<Option<EtcdTls>> {
        let Some((certificate, key)) = self.cert_file.as_ref().zip(self.key_file.as_ref()) else {
            return Ok(None);
        };
        let certificate =
            Reloading::open([("--cert-file", certificate), ("--key-file", key)], |[chain, key]| {
                ServerCertificate::parse(chain, key, unix_now()).map_err(Error::msg)
            })?;
        let cas = self.trusted_ca_file.as_ref().map(|path| {
            Reloading::open([("--trusted-ca-file", path)], move |[text]| {
                let cas = TrustedCas::parse(text).map_err(Error::msg)?;
                Ok(Arc::new(cas.with_allowed_hosts(allowed_hosts.clone())))
            })
        });
        let revoked = self.client_crl_file.as_ref().map(|path| {
            Reloading::open([("--client-crl-file", path)], |[list]| {
                Revoked::from_crl(list).map_err(Error::msg)
            })
        });
        let (cas, revoked) = (cas.transpose()?, revoked.transpose()?);
        Ok(Some(EtcdTls {
            config: server_config(certificate.get(), cas.as_ref().map(Reloading::get)),
            certificate,
            cas,
            revoked,
            names_users: self.client_cert_auth == Some(true),
            next_reminder: Instant::ZERO,
        }))
    }
}

/// The listener of `--cert-file`. Its three sets of files are reloaded separately, so that a damaged one cannot
/// delay a renewal or a revocation in another.
///
/// Invariant: `config` was built from the current `certificate` and `cas`.
pub struct EtcdTls {
    certificate: Reloading<ServerCertificate>,
    cas: Option<Reloading<Arc<TrustedCas>>>,
    revoked: Option<Reloading<Revoked>>,
    config: Arc<ServerConfig>,
    /// Whether a certificate's common name identifies a user.
    names_users: bool,
    /// When to look for certificates that expire soon.
    next_reminder: Instant,
}

impl EtcdTls {
    /// Creates a listener with a self-signed certificate for `hosts`, which accepts every caller.
    pub fn self_signed(hosts: Vec<String>) -> anyhow::Result<Self> {
        let certificate = Reloading::fixed(ServerCertificate::self_signed(hosts)?);
        let (config, next_reminder) = (server_config(certificate.get(), None), Instant::MAX);
        Ok(Self { certificate, cas: None, revoked: None, config, names_users: false, next_reminder })
    }
}

impl ListenerTls for EtcdTls {
    fn log_trust(&self) {
        let cas: Vec<String> = self.expiries().cas.into_iter().map(|(name, _)| name).collect();
        if !cas.is_empty() {
            log::info!("callers need a certificate from {}", cas.join(", or "));
        }
    }

    fn requires_certificate(&self) -> bool {
        self.cas.is_some()
    }

    fn advance(&mut self, now: Instant) -> Option<TrustChange> {
        let is_renewed = self.certificate.advance(now).is_some();
        let has_lost_ca = self
            .cas
            .as_mut()
            .and_then(|cas| cas.advance(now).map(|previous| !cas.get().trusts_all_of(&previous)));
        let has_new_list = self.revoked.as_mut().and_then(|revoked| revoked.advance(now)).is_some();
        if is_renewed || has_lost_ca.is_some() {
            self.config = server_config(self.certificate.get(), self.cas.as_ref().map(Reloading::get));
        }
        if has_lost_ca.is_some() {
            self.log_trust();
        }
        if now >= self.next_reminder {
            self.next_reminder = now + REMINDER_PERIOD;
            warn_of_expiry(self.expiries().cas.into_iter().chain([self.certificate.get().expiry()]));
        }
        if has_lost_ca == Some(true) {
            Some(TrustChange::LostCa)
        } else {
            has_new_list.then_some(TrustChange::Revocations)
        }
    }

    fn accept(&self) -> Tls {
        Tls::accept(&self.config)
    }

    fn authenticate(&self, tls: &Tls) -> Authentication {
        if !self.requires_certificate() {
            return Ok(Certified::default());
        }
        let chain = tls.client_chain().ok_or_else(missing)?;
        let is_revoked = |serial: &&String| self.revoked.as_ref().is_some_and(|list| list.get().has(serial));
        if let Some(serial) = chain.serials.iter().find(is_revoked) {
            return Err(rejected(format!(
                "transport: certificate serial {} revoked",
                serial.trim_start_matches("00")
            )));
        }
        let account = match &chain.common_name {
            Some(name) => format!("user/{name}"),
            None => format!("certificate/{}", chain.serials[0]),
        };
        Ok(Certified {
            identity: None,
            common_name: chain.common_name.clone().filter(|_| self.names_users),
            account: Some(Account::named(&account)),
        })
    }

    fn expiries(&self) -> Expiries {
        let cas = self.cas.iter().flat_map(|cas| cas.get().expiries());
        Expiries { serving: self.certificate.get().expiry().1, cas: cas.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certificate_with_its_key_enables_tls() {
        let check = |certificate: bool, key: bool| {
            let [cert_file, key_file] = [certificate, key].map(|is_set| is_set.then(PathBuf::new));
            let (trusted_ca_file, client_cert_auth, client_crl_file) = (None, None, None);
            EtcdTlsFlags { cert_file, key_file, trusted_ca_file, client_cert_auth, client_crl_file }
                .check()
                .ok()
        };
        assert_eq!(
            [check(false, false), check(true, false), check(true, true)],
            [Some(false), None, Some(true)]
        );
    }
}
