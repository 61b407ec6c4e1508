//! Addresses as people write them. The canonical form is `HOST:PORT`, an IPv6 address in brackets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};

use super::MAX_ADDRESS_BYTES;

/// The parts of a list such as `a, b,,c,`: commas and blanks part them, however many stand together.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(|sign: char| sign == ',' || sign.is_whitespace()).filter(|part| !part.is_empty())
}

/// `HOST:PORT`, or a `PORT` of `local_host`, in the canonical form. `None` if it is neither.
#[must_use]
pub fn parse(text: &str, local_host: &str) -> Option<String> {
    match text.rsplit_once(':') {
        // Of `::1:9001` nobody can tell whether its end is a port.
        Some((host, _)) if host.contains(':') && !host.starts_with('[') => None,
        Some((host, port)) => join(host, port.parse().ok()?),
        None => join(local_host, text.parse().ok()?),
    }
}

/// A host and its port in the canonical form; `None` if nobody can be there. An IPv6 address may stand in
/// brackets, or not.
#[must_use]
pub fn join(host: &str, port: u16) -> Option<String> {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let in_brackets = format!("[{bare}]:{port}");
    if port == 0 {
        None
    } else if in_brackets.parse::<SocketAddrV6>().is_ok() || is_of_interface(bare) {
        Some(in_brackets)
    } else {
        is_name(host).then(|| format!("{host}:{port}"))
    }
}

/// An IPv6 address on the network of an interface that is given by its name, such as `fe80::1%eth0`.
fn is_of_interface(host: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|sign| sign.is_alphanumeric() || "-._".contains(sign))
    };
    host.split_once('%').is_some_and(|(address, name)| address.parse::<Ipv6Addr>().is_ok() && is_name(name))
}

/// Whether a host is "any address", in whatever way it is written: nobody else finds anything there. A lone 0 is one
/// to the system.
#[must_use]
pub fn is_wildcard(host: &str) -> bool {
    bare(host) == "0" || address(host).is_some_and(|address| address.is_unspecified())
}

/// Whether only programs on this machine reach a host. Any other name than this one may lead anywhere tomorrow.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || address(host).is_some_and(|address| address.is_loopback())
}

fn address(host: &str) -> Option<IpAddr> {
    bare(host).parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Without the brackets that an address may stand in.
fn bare(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// A `HOST:PORT` at which others may find something, in the canonical form.
#[must_use]
pub fn parse_reachable(text: &str) -> Option<String> {
    parse(text, "").filter(|address| address.rsplit_once(':').is_some_and(|(host, _)| !is_wildcard(host)))
}

/// Whether this can be the name of a host, or an IPv4 address. A mistyped address is neither: nobody shall wait
/// for it to appear, as for a name.
fn is_name(host: &str) -> bool {
    let looks_like_v4 = host.split('.').count() == 4 && host.chars().all(|sign| ".0123456789".contains(sign));
    if looks_like_v4 {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    let is_part = |sign: char| sign.is_alphanumeric() || "-._".contains(sign);
    let fits = host.len() + ":65535".len() <= MAX_ADDRESS_BYTES;
    !host.is_empty() && fits && host.chars().all(is_part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_in_each_form_are_read() {
        for (text, expected) in [
            ("9001", "own:9001"),
            ("db1:9001", "db1:9001"),
            ("node_1.db-2.example:09001", "node_1.db-2.example:9001"),
            ("10.0.0.1:9001", "10.0.0.1:9001"),
            ("[::1]:9001", "[::1]:9001"),
            ("[fe80::1%2]:9001", "[fe80::1%2]:9001"),
            ("[fe80::1%eth0]:9001", "[fe80::1%eth0]:9001"),
        ] {
            assert_eq!(parse(text, "own").as_deref(), Some(expected), "{text}");
        }
        for host in ["::1", "[::1]"] {
            assert_eq!(parse("9001", host).as_deref(), Some("[::1]:9001"), "{host}");
        }
    }

    #[test]
    fn what_is_no_address_is_refused() {
        for text in [
            "",
            "x",
            "0",
            "65536",
            "-1",
            ":9001",
            "db1",
            "db1:",
            "db1:0",
            "db1:9001:",
            "db1:9001:9002",
            "::1:9001",
            "[::1]",
            "[db1]:9001",
            "[::1:9001",
            "http://db1:9001",
            "2=db1:9001",
            "a b:9001",
            "10.0.0.256:9001",
        ] {
            assert_eq!(parse(text, "own"), None, "{text}");
        }
        assert_eq!(join("db1:9001", 9001), None);
    }

    #[test]
    fn lists_are_read_as_people_type_them() {
        for list in ["a,b", "a, b", " a ,,b, ", "a b", "a\nb\n"] {
            assert_eq!(split_list(list).collect::<Vec<_>>(), ["a", "b"], "{list:?}");
        }
        assert_eq!(split_list(" , ").count(), 0);
    }
}
