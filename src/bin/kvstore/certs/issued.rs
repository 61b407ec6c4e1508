//! Parses the certificates that `kvstore certs` has issued.

use std::net::IpAddr;
use std::time::Duration;

use kvstore_core::types::identity::{Identity, Permission, Principal};
use kvstore_net::tls::Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use super::DAY;
use super::ca::NODE_NAME;

/// A node or user certificate that `kvstore certs` has issued.
pub(super) struct IssuedCertificate {
    pub(super) certificate: Certificate,
    /// The IP addresses and host names of a node or gateway. Empty for any other user.
    pub(super) hosts: Vec<String>,
}

impl IssuedCertificate {
    /// Returns the name of the certificate's file, without `.pem`.
    pub(super) fn name(&self) -> String {
        name_of(&self.certificate.identity)
    }

    /// Formats the certificate's permissions for display.
    pub(super) fn permissions(&self) -> String {
        match self.certificate.identity.who() {
            Principal::Node(_) => "node".to_owned(),
            Principal::User { permissions, .. } if permissions.is_empty() => Permission::Observe.to_string(),
            Principal::User { permissions, .. } => {
                permissions.iter().map(Permission::to_string).collect::<Vec<_>>().join(",")
            }
        }
    }

    /// Returns the lifetime that the certificate was issued with, excluding the day by which its start was
    /// backdated to tolerate clock skew.
    pub(super) fn life(&self) -> Duration {
        let Certificate { begins, expires, .. } = self.certificate;
        Duration::from_secs(expires.abs_diff(begins)).saturating_sub(DAY)
    }
}

/// Returns the file name for a node's or user's credential, without `.pem`.
pub(super) fn name_of(identity: &Identity) -> String {
    match identity.who() {
        Principal::Node(id) => format!("node-{id}"),
        Principal::User { name, .. } => name.clone(),
    }
}

/// Parses the certificates in a PEM file, in order, and skips CA certificates.
pub(super) fn read(pem: &str) -> anyhow::Result<Vec<IssuedCertificate>> {
    let mut found = Vec::new();
    for part in Pem::iter_from_buffer(pem.as_bytes()) {
        let part = part?;
        if part.label != "CERTIFICATE" {
            continue;
        }
        let parsed = part.parse_x509()?;
        if !parsed.is_ca() {
            let names = parsed.subject_alternative_name()?;
            let names = names.iter().flat_map(|names| &names.value.general_names);
            let hosts = names.filter_map(|name| match name {
                GeneralName::DNSName(name) if *name != NODE_NAME => Some((*name).to_owned()),
                GeneralName::IPAddress(bytes) => address(bytes),
                _ => None,
            });
            let certificate = Certificate::read(&part.contents)?;
            found.push(IssuedCertificate { certificate, hosts: hosts.collect() });
        }
    }
    Ok(found)
}

fn address(bytes: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
}
