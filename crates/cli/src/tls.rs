//! The options for TLS. They have the same names as in etcd and etcdctl.

use std::env;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use kvstore_tls::{Credential, CredentialError, CredentialFiles, Policy};

use super::environment::DIAL_VARIABLES;
use super::{Scheme, VariableError};

/// The options of a program that dials nodes.
#[derive(Clone, Debug, Default, Args)]
#[group(skip)]
pub struct DialFlags {
    /// Use TLS, and verify the server with the CAs in this file [default: $KVSTORE_CACERT, or the
    /// system's CAs]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Use TLS, and present this certificate to the server [default: $KVSTORE_CERT]
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The private key of --cert [default: $KVSTORE_KEY]
    // The id `key` would collide with that of an argument of `kv_client`.
    #[arg(long = "key", id = "key_of_cert", value_name = "FILE")]
    key: Option<PathBuf>,
}

impl DialFlags {
    /// Completes the options from the environment. Returns the files for servers whose URLs have
    /// `scheme`, or `None` for plain text.
    ///
    /// # Errors
    /// Returns a message for the user if the settings contradict each other, or a variable is
    /// empty.
    pub fn files(&self, scheme: Option<Scheme>) -> Result<Option<CredentialFiles>, String> {
        let Self { cacert: ca, cert, key } = self.clone().or_variables()?;
        let has_files = ca.is_some() || cert.is_some() || key.is_some();
        if cert.is_some() != key.is_some() {
            return Err("--cert and --key must be given together".to_owned());
        }
        if has_files && scheme == Some(Scheme::Http) {
            return Err(
                "an http:// URL is plain text, but --cacert or --cert is set: use https://"
                    .to_owned(),
            );
        }
        Ok((has_files || scheme == Some(Scheme::Https)).then_some(CredentialFiles {
            ca,
            cert,
            key,
            crl: None,
        }))
    }

    /// Completes the options from the `KVSTORE_*` variables, and then from those of etcdctl.
    ///
    /// # Errors
    /// Returns a message for the user if a `KVSTORE_*` variable is empty. An empty variable of
    /// etcdctl counts as unset.
    pub fn or_etcdctl_variables(self) -> Result<Self, String> {
        let path = |name| env::var_os(name).filter(|path| !path.is_empty()).map(Into::into);
        let Self { cacert, mut cert, mut key } = self.or_variables()?;
        // Take the certificate and the key as a pair, because they would not match if they came
        // from different sources.
        if cert.is_none() && key.is_none() {
            (cert, key) = (path("ETCDCTL_CERT"), path("ETCDCTL_KEY"));
        }
        Ok(Self { cacert: cacert.or_else(|| path("ETCDCTL_CACERT")), cert, key })
    }

    fn or_variables(mut self) -> Result<Self, String> {
        for (path, name) in
            [&mut self.cacert, &mut self.cert, &mut self.key].into_iter().zip(DIAL_VARIABLES)
        {
            if path.is_none()
                && let Some(value) = env::var_os(name)
            {
                if value.is_empty() {
                    return Err(VariableError::Empty(name.to_owned()).to_string());
                }
                *path = Some(value.into());
            }
        }
        Ok(self)
    }
}

/// The options of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[group(skip)]
pub struct ListenFlags {
    /// Serve TLS with this certificate, followed by any intermediate CAs
    #[arg(long, value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// The private key of --cert-file
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Require a certificate from one of these CAs from every caller
    #[arg(long, value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Take the common name in a caller's certificate as its user name
    // The flag accepts a value, because etcd's manifests write `--client-cert-auth=true`.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set)]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub client_cert_auth: Option<bool>,
    /// Reject the certificates in this certificate revocation list (PEM or DER)
    #[arg(long, value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,
}

impl ListenFlags {
    /// Returns whether the options enable TLS.
    ///
    /// # Errors
    /// Fails if an option lacks another that it needs. etcd ignores such an option, or trusts every
    /// public CA.
    pub fn check(&self) -> Result<bool, String> {
        let certificate = ("--cert-file", self.cert_file.is_some());
        let key = ("--key-file", self.key_file.is_some());
        let cas = ("--trusted-ca-file", self.trusted_ca_file.is_some());
        let names = ("--client-cert-auth", self.client_cert_auth == Some(true));
        let revoked = ("--client-crl-file", self.client_crl_file.is_some());
        for ((option, is_set), (needed, has_needed)) in [
            (certificate, key),
            (key, certificate),
            (cas, certificate),
            (names, cas),
            (revoked, cas),
        ] {
            if is_set && !has_needed {
                return Err(format!("{option} requires {needed}"));
            }
        }
        Ok(self.cert_file.is_some())
    }

    /// Reads the files, if the options enable TLS. The options decide `policy.names_users`.
    ///
    /// # Errors
    /// Fails if a file is unusable. The error names it.
    pub fn open(&self, policy: Policy) -> Result<Option<Credential>, CredentialError> {
        if self.cert_file.is_none() {
            return Ok(None);
        }
        let files = CredentialFiles {
            ca: self.trusted_ca_file.clone(),
            cert: self.cert_file.clone(),
            key: self.key_file.clone(),
            crl: self.client_crl_file.clone(),
        };
        let names_users = self.client_cert_auth == Some(true);
        Credential::open(&files, Policy { names_users, ..policy }).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certificate_with_its_key_enables_tls() {
        let check = |certificate: bool, key: bool| {
            let [cert_file, key_file] = [certificate, key].map(|is_set| is_set.then(PathBuf::new));
            ListenFlags { cert_file, key_file, ..ListenFlags::default() }.check().ok()
        };
        assert_eq!(
            [check(false, false), check(true, false), check(true, true)],
            [Some(false), None, Some(true)]
        );
    }
}
