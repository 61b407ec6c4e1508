//! The configuration of a gateway. `kv_gateway` and `kv_etcd` each build one from their options.

use std::sync::Arc;

use kvstore_net::{ListenerKind, PortOptions};
use kvstore_tls::Credential;

use super::LocalNode;
use super::listener::{Endpoint, Security};
use crate::service::ServiceConfig;

/// Everything that a gateway needs to start.
pub struct Config {
    /// Where to listen. The first endpoint serves callers. An endpoint with TLS requires
    /// `service.listen_tls`.
    pub listen: Vec<Endpoint>,
    /// The socket options of the TCP endpoints.
    pub port_options: PortOptions,
    /// The host names that the `Host` header of an HTTP/1.1 request may have besides loopback
    /// names, or `None` to accept any name.
    pub hosts: Option<Vec<String>>,
    /// The names besides loopback names under which `/metrics` is served in plain text on loopback,
    /// or `None` for any name. A web page could otherwise read it through DNS rebinding.
    pub metrics_hosts: Option<Vec<String>>,
    /// The maximum number of concurrent calls on one HTTP/2 connection. Clients hold back further
    /// calls until one ends. As in etcd, all JSON calls together count as one such connection. With
    /// `None`, only [memory](crate::server::limits::max_streams) limits their number.
    pub max_streams: Option<u32>,
    /// How to reach the cluster.
    pub service: ServiceConfig,
    /// The node in this process, which is then the only one that the gateway uses.
    pub node: Option<Arc<dyn LocalNode>>,
}

impl Config {
    /// Warns of each of the gateway's certificates that is not valid yet.
    pub(super) fn log_early_certificates(&self) {
        let credentials = self.service.listen_tls.iter().chain(&self.service.tls);
        for warning in credentials.filter_map(Credential::early_start_warning) {
            log::warn!("{warning}");
        }
    }

    /// Logs which callers are accepted, and warns of each way to get in without authentication.
    pub(super) fn log_exposure(&self) {
        if let Some(tls) = &self.service.listen_tls {
            tls.log_cas();
        }
        for &Endpoint { ref address, kind, security, option, is_private } in &self.listen {
            let exposure = match (kind, &self.service.listen_tls) {
                (ListenerKind::Http, _) if security == Security::Tls || address.is_local() => {
                    continue;
                }
                (ListenerKind::Http, _) => "may read this gateway's /metrics, in plain text",
                (_, Some(tls)) if tls.cas().is_empty() && !is_private => {
                    "may read and write everything unless authentication is on: run `etcdctl auth \
                     enable`, or add --trusted-ca-file"
                }
                (_, Some(_)) if security != Security::Tls => {
                    "needs no certificate: remove its http:// URL"
                }
                _ => continue,
            };
            log::warn!("{option}: any client that can reach {address} {exposure}");
        }
    }
}
