//! The URLs with which etcd's settings and member calls name a listener.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use kvstore_protocol::address;
use thiserror::Error;

/// A URL of the form `http://HOST:PORT` or `https://HOST:PORT`. The host may be a wildcard, and the
/// port may be 0. Only [`Url::parse_tcp_or_unix`] also returns `unix://PATH` and `unixs://PATH`,
/// which have the host `localhost` and port 0.
///
/// It is displayed, compared and sorted as it was written, because launchers look for their
/// spelling in the member list, and etcd derives member ids from it. Compare [`Url::address`] to
/// recognise one listener in two spellings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    text: String,
    /// The host as it appears in a `HOST:PORT`, so an IPv6 address is in brackets.
    pub(crate) host: String,
    port: u16,
}

/// A text that is not a [`Url`].
#[derive(Debug, Error)]
#[error("{0:?} is neither http://HOST:PORT nor https://HOST:PORT")]
pub struct InvalidUrl(String);

impl Url {
    /// Parses the URL of a listener that may also be a Unix socket.
    pub fn parse_tcp_or_unix(text: &str) -> Option<Self> {
        let unix = Self { text: text.to_owned(), host: "localhost".to_owned(), port: 0 };
        if unix.socket_path().is_some() { Some(unix) } else { Self::parse(text) }
    }

    /// Returns the path of a Unix socket, or `None` for a TCP URL. As in etcd, the path is
    /// everything after `://`, even if it looks like `HOST:PORT`.
    pub fn socket_path(&self) -> Option<&Path> {
        let (scheme, path) = self.text.split_once("://")?;
        (matches!(scheme, "unix" | "unixs") && !path.is_empty()).then_some(Path::new(path))
    }

    /// Returns whether the scheme is `https` or `unixs`.
    pub fn is_https(&self) -> bool {
        self.text.starts_with("https:") || self.text.starts_with("unixs:")
    }

    /// Returns the host: a name in lower case, or an IP address in its shortest form and without
    /// brackets.
    pub fn host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the canonical `HOST:PORT`, with an IPv6 address in brackets.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.trim().split_once("://")?;
        let scheme =
            ["http", "https"].into_iter().find(|known| known.eq_ignore_ascii_case(scheme))?;
        let (host, port) = rest.rsplit_once(':')?;
        let host = if host.is_empty() { "0.0.0.0" } else { host };
        // Check only the host, with a dummy port, because `address::parse` rejects port 0.
        address::parse(&format!("{host}:1"), "")?;
        let host = match host.trim_matches(['[', ']']).parse().map(|ip: IpAddr| ip.to_canonical()) {
            Ok(IpAddr::V4(ip)) => ip.to_string(),
            Ok(IpAddr::V6(ip)) => format!("[{ip}]"),
            // A URL escapes the `%` before the interface of a link-local address.
            Err(_) if host.contains('%') => host.replacen("%25", "%", 1),
            Err(_) => host.to_ascii_lowercase(),
        };
        if port.starts_with('+') {
            return None;
        }
        let port = port.parse().ok()?;
        Some(Self { text: format!("{scheme}://{rest}"), host, port })
    }
}

impl FromStr for Url {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        Self::parse(text).ok_or_else(|| InvalidUrl(text.to_owned()))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_keeps_its_spelling_and_has_a_canonical_address() {
        for (text, host, address) in [
            ("http://Etcd-0.Example:2380", "etcd-0.example", "etcd-0.example:2380"),
            ("https://[0:0::1]:02380", "::1", "[::1]:2380"),
            ("http://[::ffff:10.0.0.1]:1", "10.0.0.1", "10.0.0.1:1"),
            ("http://[fe80::1%25enP1]:1", "fe80::1%enP1", "[fe80::1%enP1]:1"),
            ("http://:0", "0.0.0.0", "0.0.0.0:0"),
        ] {
            let url: Url = text.parse().unwrap();
            assert_eq!((&*url.to_string(), url.host(), &*url.address()), (text, host, address));
        }
        assert!(" HTTPS://a:1".parse::<Url>().unwrap().is_https());
        assert!(!"http://https:1".parse::<Url>().unwrap().is_https());
    }

    #[test]
    fn anything_but_a_scheme_a_host_and_a_port_is_rejected() {
        let texts = "a:1 unix://a:1 http://a http://a: http://a:1/ http://a:+1 http://a:65536 \
             http://::1:1 http://user@a:1 http://a,b:1 http://10.0.0.256:1 http://[a]:1";
        for text in texts.split(' ') {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }
}
