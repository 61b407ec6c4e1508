//! What a standby gateway announces through the nodes, and the check that one is ready for each of etcd's addresses.

use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvstore_client::Client;
use kvstore_client::unstable::Admin;
use kvstore_core::wire::client::Topic;
use kvstore_net::tls::provider;
use prost::Message;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::source::Source;
use super::standby::POLL_PERIOD;
use crate::grpc_client::{TlsFiles, address_of};

/// How long the standby gateways get to announce themselves again. It covers an election.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// How a standby gateway will serve after the switch.
#[derive(Message)]
pub(super) struct Readiness {
    /// The `HOST:PORT` addresses that will reach it.
    #[prost(string, repeated, tag = 1)]
    pub(super) addresses: Vec<String>,
    #[prost(bool, tag = 2)]
    pub(super) serves_tls: bool,
    /// The certificates in its `--cert-file`, in DER.
    #[prost(bytes = "vec", repeated, tag = 3)]
    pub(super) chain: Vec<Vec<u8>>,
    /// Whether it has `--access`.
    #[prost(bool, tag = 4)]
    pub(super) has_users: bool,
    /// Whether the nodes grant it the `admin` permission.
    #[prost(bool, tag = 5)]
    pub(super) is_admin: bool,
}

/// Fails unless each of the `public` addresses has a running standby gateway that can serve etcd's clients.
pub(super) fn check_standbys(cluster: &Client, source: &mut Source, public: &[String]) -> Result<()> {
    let (start, has_users) = (Instant::now(), source.has_authentication()?);
    let urls: Vec<_> = source.members()?.into_iter().flat_map(|member| member.client_urls).collect();
    for address in public {
        let url = urls.iter().find(|url| address_of(url).is_ok_and(|other| other == *address));
        let uses_tls = url.unwrap_or(&source.urls[0]).starts_with("https:");
        wait_for_standby(cluster, address, start)?
            .check(address, uses_tls, source.tls.as_ref(), has_users)
            .with_context(|| format!("the standby gateway for {address} is not ready"))?;
    }
    Ok(())
}

/// Returns an announcement for `address` that was made after `start`. An older one may be that of a dead gateway.
fn wait_for_standby(cluster: &Client, address: &str, start: Instant) -> Result<Readiness> {
    let resolved = address.to_socket_addrs().into_iter().flatten().map(|socket| socket.to_string());
    let names: Vec<_> = resolved.chain([address.to_owned()]).collect();
    loop {
        let waited = start.elapsed();
        let announcements = cluster
            .announcements(Topic::Standbys)
            .context("cannot list the standby gateways, which needs nodes of release 0.2")?;
        let found = (announcements.value.into_iter())
            .filter(|announcement| u128::from(announcement.age_ms) < waited.as_millis())
            .filter_map(|announcement| Readiness::decode(announcement.payload).ok())
            .find(|standby| standby.addresses.iter().any(|name| names.contains(name)));
        match found {
            Some(standby) => return Ok(standby),
            None if waited < ANNOUNCE_TIMEOUT => thread::sleep(POLL_PERIOD),
            None => bail!(
                "no gateway stands by for {address}. Start `kv_gateway --standby` there and read its log, or use \
                 --unchecked if the address is forwarded"
            ),
        }
    }
}

impl Readiness {
    /// Fails if a client of the member at `address` would notice a difference. `trust` has the CAs of such a client.
    fn check(&self, address: &str, uses_tls: bool, trust: Option<&TlsFiles>, has_users: bool) -> Result<()> {
        ensure!(
            self.is_admin,
            "its --tls certificate lacks the permission admin, which `etcdctl snapshot save` needs. Create one with \
             `kvstore certs gateway --can admin`"
        );
        let chain: Vec<_> = self.chain.iter().map(|der| CertificateDer::from_slice(der)).collect();
        match (chain.split_first(), trust) {
            _ if !uses_tls => ensure!(!self.serves_tls, "it serves TLS, but etcd's clients use plain text"),
            (None, _) => bail!("etcd's clients use TLS. Give it the member's --cert-file and --key-file"),
            (_, None) => bail!("its certificate cannot be verified. Add --cacert to this command"),
            (Some((leaf, intermediates)), Some(trust)) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = ServerName::try_from(host.trim_matches(['[', ']']))?;
                WebPkiServerVerifier::builder_with_provider(Arc::new(trust.roots()?), provider())
                    .build()?
                    .verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now())
                    .context("etcd's clients would reject its --cert-file")?;
            }
        }
        ensure!(self.has_users || !has_users, "etcd has users. Give it --access");
        Ok(())
    }
}
