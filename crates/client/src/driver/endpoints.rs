//! Parses the endpoints of a client, and decides whether it uses TLS.

use kvstore_protocol::address::{self, Scheme};
use kvstore_tls::Credential;

use crate::core::{Rejection, Result};

/// Returns the `HOST:PORT` of each endpoint, and the credential with which to dial them.
///
/// A URL's scheme applies to the whole cluster, because the client also dials the members that it
/// learns of, whose addresses have no scheme.
pub(super) fn parse(
    endpoints: &[String],
    tls: Option<Credential>,
) -> Result<(Vec<String>, Option<Credential>)> {
    let invalid = |message: &str| Rejection::Invalid.error(message);
    if endpoints.is_empty() {
        return Err(invalid("no endpoint given: specify at least one node as HOST:PORT"));
    }
    let (mut has_http, mut has_https) = (false, false);
    let mut addresses = Vec::new();
    for endpoint in endpoints {
        let (scheme, text) = Scheme::split(endpoint);
        has_http |= scheme == Some(Scheme::Http);
        has_https |= scheme == Some(Scheme::Https);
        let text = if scheme.is_some() { text.trim_end_matches('/') } else { text };
        addresses.push(address::parse(text, "").ok_or_else(|| {
            let endpoint = address::hide_passwords(endpoint);
            invalid(&format!("endpoint {endpoint:?} is not HOST:PORT or http[s]://HOST:PORT"))
        })?);
    }
    let tls = match (has_http, has_https, tls) {
        (true, true, _) => {
            return Err(invalid("the endpoints mix http:// and https://: use one for all nodes"));
        }
        (true, _, Some(_)) => {
            return Err(invalid("an http:// endpoint is plain text, but TLS is set: use https://"));
        }
        (_, true, None) => {
            Some(Credential::from_pem(None, None).map_err(|error| invalid(&error.to_string()))?)
        }
        (_, _, tls) => tls,
    };
    Ok((addresses, tls))
}
