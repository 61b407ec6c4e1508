//! The options with which `kv_client` and `kv_gateway` find a cluster.

use std::ffi::OsString;

use kvstore_core::wire::address;

/// The environment variable that lists the node addresses if no option does.
pub const ENDPOINTS_VARIABLE: &str = "KVSTORE_ENDPOINTS";
/// The environment variable that names the credential if `--tls` is not given.
pub const TLS_VARIABLE: &str = "KVSTORE_TLS";

/// Returns the node addresses as `HOST:PORT`, without duplicates, given the values of `--port`, `--host` and
/// `--endpoints`. Uses `environment`, the value of [`ENDPOINTS_VARIABLE`], only if all three are absent.
///
/// # Errors
/// Returns a message for the user if an address is malformed or there is none.
pub fn find_nodes(
    ports: &[String],
    host: Option<&str>,
    endpoints: &[String],
    environment: Option<OsString>,
) -> Result<Vec<String>, String> {
    let has_host = host.is_some();
    let host = host.unwrap_or("127.0.0.1");
    if address::join(host, 1).is_none() {
        return Err(format!(
            "--host {host:?} is not a valid host: give a name or an IP address, and use --port for the port"
        ));
    }
    let ports = ports.iter().map(|list| ("--port", list.clone()));
    let endpoints = endpoints.iter().map(|list| ("--endpoints", list.clone()));
    let mut lists: Vec<(&str, String)> = ports.chain(endpoints).collect();
    if lists.is_empty() && !has_host {
        let list = environment.unwrap_or_default();
        lists.push((ENDPOINTS_VARIABLE, list.to_string_lossy().into_owned()));
    }
    let mut parts = lists.iter().flat_map(|(_, list)| address::split_list(list));
    if has_host && parts.all(|part| part.contains(':')) {
        return Err(format!("--host {host} has no port: add --port"));
    }
    let mut nodes = Vec::new();
    for (source, list) in &lists {
        for part in address::split_list(list) {
            let node = address::parse(part, host);
            let node = node.ok_or_else(|| format!("{source}: {part:?} is neither PORT nor HOST:PORT"))?;
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
    }
    match nodes.is_empty() {
        true => Err(format!("no node given: use --port, or set {ENDPOINTS_VARIABLE}")),
        false => Ok(nodes),
    }
}
