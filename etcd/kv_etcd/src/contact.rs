//! Chooses, among a member's advertised client URLs, the one that native clients and browsers are
//! sent to.

use kv_gateway::service::Attributes;
use kv_gateway::url::Url;
use kvstore::unstable::Contact;
use kvstore_protocol::address::{self, parse_reachable};
use kvstore_wire::entry::MemberRecord;

/// Returns the name and the client address that a member has published. Both are empty until its
/// first start.
pub(super) fn of_member(record: &MemberRecord) -> Contact {
    let Attributes { name, client_urls, .. } = Attributes::stored_in(record).unwrap_or_default();
    let urls: Vec<Url> = client_urls.iter().filter_map(|url| url.parse().ok()).collect();
    Contact { name, address: client_url(&urls, &record.address).map_or_default(Url::address) }
}

/// Returns the first of `urls` that other machines can dial. A loopback URL counts only if the
/// member's `peer_address` is on the loopback too. A loopback URL is etcd's default, and would
/// otherwise lead each client to its own machine.
pub(super) fn client_url<'a>(urls: &'a [Url], peer_address: &str) -> Option<&'a Url> {
    let mut dialable = urls.iter().filter(|url| parse_reachable(&url.address()).is_some());
    let remote = dialable.clone().find(|url| !address::is_loopback(url.host()));
    if kvstore_http::is_loopback(peer_address) { remote.or(dialable.next()) } else { remote }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_sent_only_to_urls_that_they_can_dial() {
        for (urls, peer_address, expected) in [
            ("http://127.0.0.1:2379,https://a:2379,https://b:2379", "a:2380", Some("a:2379")),
            ("http://localhost:2379,http://[::1]:2379", "a:2380", None),
            ("http://localhost:2379", "127.0.0.1:2380", Some("localhost:2379")),
            ("http://0.0.0.0:2379,http://a:0", "localhost:2380", None),
        ] {
            let urls: Vec<Url> = urls.split(',').map(|url| url.parse().unwrap()).collect();
            assert_eq!(
                client_url(&urls, peer_address).map(Url::address).as_deref(),
                expected,
                "{urls:?}"
            );
        }
    }
}
