//! Reads the variables with which etcdctl finds a cluster and logs in.
//!
//! etcdctl has a variable for every flag. Those for other purposes are deliberately ignored:
//! `ETCDCTL_PREFIX` must not widen a delete, and `ETCDCTL_INSECURE_SKIP_TLS_VERIFY` must not turn
//! verification off.

use std::env;
use std::ffi::OsString;

use kvstore_cli::{Nodes, Scheme, find_nodes};

use super::{Arguments, parse_timeout};

pub(crate) const ENDPOINTS_VARIABLE: &str = "ETCDCTL_ENDPOINTS";

/// The default of etcdctl, at which `kv_etcd` listens by default.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// Returns the endpoints that etcdctl would use.
pub(crate) fn endpoints() -> Result<OsString, &'static str> {
    match env::var_os(ENDPOINTS_VARIABLE) {
        Some(endpoints) => Ok(endpoints),
        // Do not fall back to the default endpoint, which could belong to a different cluster from
        // the one that the user means.
        None if variable("ETCDCTL_DISCOVERY_SRV").is_some() => {
            Err("ETCDCTL_DISCOVERY_SRV is not supported: pass --endpoints")
        }
        None => Ok(DEFAULT_ENDPOINT.into()),
    }
}

/// Returns whether etcdctl's variables are meant for `nodes`, which the user has named with an
/// option or `KVSTORE_ENDPOINTS`. If so, and `nodes` has no scheme, sets the one that etcdctl would
/// use. Variables that are meant for another cluster would break the connection with their
/// certificates, and reveal that cluster's password.
pub(crate) fn adopt(nodes: &mut Nodes, arguments: &Arguments) -> bool {
    let Some(list) = env::var_os(ENDPOINTS_VARIABLE) else {
        if is_verified_by_etcdctl_ca(arguments) {
            nodes.scheme.get_or_insert(Scheme::Https);
        }
        return nodes.scheme == Some(Scheme::Https);
    };
    let Ok(theirs) = find_nodes(&[], None, &[], ENDPOINTS_VARIABLE, Some(list)) else {
        return false;
    };
    let is_same_cluster = nodes.addresses.iter().any(|node| theirs.addresses.contains(node));
    if is_same_cluster {
        nodes.scheme = nodes.scheme.or(theirs.scheme);
    }
    is_same_cluster
}

/// Returns whether `--endpoints` names the nodes and only `ETCDCTL_CACERT` names a CA. etcdctl then
/// uses TLS, so its password reaches only a node that has a certificate from that CA.
fn is_verified_by_etcdctl_ca(arguments: &Arguments) -> bool {
    let has_other_ca = matches!(arguments.tls.files(None), Ok(Some(files)) if files.ca.is_some());
    !arguments.endpoints.is_empty() && variable("ETCDCTL_CACERT").is_some() && !has_other_ca
}

/// Fills in the settings that neither an option nor a `KVSTORE_*` variable has set.
pub(crate) fn complete(arguments: &mut Arguments) -> Result<(), String> {
    arguments.tls = arguments.tls.clone().or_etcdctl_variables()?;
    // Setting this variable to false turns TLS on without naming a certificate file. Go reads `0`,
    // `f` and `false` as false.
    if variable("ETCDCTL_INSECURE_TRANSPORT").is_some_and(|text| text.starts_with(['0', 'f', 'F']))
    {
        arguments.nodes.scheme.get_or_insert(Scheme::Https);
    }
    arguments.user = arguments.user.take().or_else(|| variable("ETCDCTL_USER"));
    if let Some(user) = &mut arguments.user
        && !user.is_empty()
        && !user.contains(':')
        && variable("ETCDCTL_USER").is_none_or(|name| name == *user)
        && let Some(password) = variable("ETCDCTL_PASSWORD")
    {
        *user = format!("{user}:{password}");
    }
    if arguments.limit().is_none()
        && let Some(text) = variable("ETCDCTL_COMMAND_TIMEOUT")
    {
        let invalid = |why| format!("ETCDCTL_COMMAND_TIMEOUT is {text:?}, but {why}");
        arguments.timeout = Some(parse_timeout(&text).map_err(invalid)?);
    }
    Ok(())
}

/// Returns the value of a variable. As in etcdctl, an empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
