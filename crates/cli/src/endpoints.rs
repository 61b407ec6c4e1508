//! The options with which `kv_client` and `kv_gateway` find a cluster.

use std::ffi::OsString;

use kvstore_protocol::address::{self, Scheme};

/// The environment variable that lists the node addresses if no option does.
pub const ENDPOINTS_VARIABLE: &str = "KVSTORE_ENDPOINTS";

/// The nodes that a command line names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nodes {
    /// Each node's `HOST:PORT`, without duplicates.
    pub addresses: Vec<String>,
    /// The scheme of the addresses that were given as URLs. It applies to all of the addresses.
    pub scheme: Option<Scheme>,
}

/// Returns the nodes, given the values of `--port`, `--host` and `--endpoints`. If all three are
/// absent, uses `environment`, which is the value of an environment variable. `variable` is the
/// name of that variable, for error messages.
///
/// # Errors
/// Returns a message for the user if an address is malformed, there is none, or the schemes differ.
pub fn find_nodes(
    ports: &[String],
    host: Option<&str>,
    endpoints: &[String],
    variable: &str,
    environment: Option<OsString>,
) -> Result<Nodes, String> {
    let has_host = host.is_some();
    let host = host.unwrap_or("127.0.0.1");
    if address::join(host, 1).is_none() {
        return Err(format!(
            "--host {host:?} is not a valid host: give a name or an IP address, and use --port for \
             the port"
        ));
    }
    let ports = ports.iter().map(|list| ("--port", list.clone()));
    let endpoints = endpoints.iter().map(|list| ("--endpoints", list.clone()));
    let mut lists: Vec<(&str, String)> = ports.chain(endpoints).collect();
    if lists.is_empty() && !has_host {
        let list = environment.unwrap_or_default();
        lists.push((variable, list.to_string_lossy().into_owned()));
    }
    let mut parts = lists.iter().flat_map(|(_, list)| address::split_list(list));
    if has_host && parts.all(|part| part.contains(':')) {
        return Err(format!("--host {host} has no port: add --port"));
    }
    let mut nodes = Nodes::default();
    for (source, list) in &lists {
        for part in address::split_list(list) {
            let (scheme, node) = match Scheme::split(part) {
                (None, _) => (None, address::parse(part, host)),
                (scheme, rest) => (scheme, address::parse(rest.trim_end_matches('/'), "")),
            };
            let node = node.ok_or_else(|| {
                format!("{source}: {part:?} is not PORT, HOST:PORT or a URL with a port")
            })?;
            if scheme.is_some_and(|scheme| *nodes.scheme.get_or_insert(scheme) != scheme) {
                return Err(format!(
                    "{source} mixes http:// and https://: use one of them for all nodes"
                ));
            }
            if !nodes.addresses.contains(&node) {
                nodes.addresses.push(node);
            }
        }
    }
    if nodes.addresses.is_empty() {
        Err(format!("no node given: use --port, or set {variable}"))
    } else {
        Ok(nodes)
    }
}
