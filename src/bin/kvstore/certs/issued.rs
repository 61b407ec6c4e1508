//! What a certificate says that was made here.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use kvstore::tls::Certificate;
use kvstore::types::identity::{Identity, Permission, Principal};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use super::DAY;
use super::ca::NODE_NAME;

/// A certificate that was made here.
pub(super) struct IssuedCertificate {
    pub(super) certificate: Certificate,
    /// A node's addresses and names.
    pub(super) hosts: Vec<String>,
}

impl IssuedCertificate {
    /// That of its file, without `.pem`.
    pub(super) fn name(&self) -> String {
        name_of(&self.certificate.identity)
    }

    /// For people.
    pub(super) fn permissions(&self) -> String {
        match self.certificate.identity.who() {
            Principal::Node(_) => "node".to_owned(),
            Principal::User { permissions, .. } if permissions.is_empty() => Permission::Observe.to_string(),
            Principal::User { permissions, .. } => {
                permissions.iter().map(Permission::to_string).collect::<Vec<_>>().join(",")
            }
        }
    }

    /// For how long it was made.
    pub(super) fn life(&self) -> Duration {
        let Certificate { begins, expires, .. } = self.certificate;
        Duration::from_secs(expires.abs_diff(begins)).saturating_sub(DAY)
    }
}

/// The name of a file for this one, without `.pem`.
pub(super) fn name_of(identity: &Identity) -> String {
    match identity.who() {
        Principal::Node(id) => format!("node-{id}"),
        Principal::User { name, .. } => name.clone(),
    }
}

/// The certificates in a PEM file, in order, apart from those of authorities.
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
            found.push(IssuedCertificate {
                certificate: Certificate::read(&part.contents)?,
                hosts: hosts.collect(),
            });
        }
    }
    Ok(found)
}

fn address(bytes: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
}

/// In seconds since 1970, as certificates have it.
pub(super) fn now() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    0_i64.saturating_add_unsigned(now.as_secs())
}
