//! Finds the other gateways, whose URLs the member list reports.
//!
//! Each gateway announces its URLs to the leader, separated by commas, and gets all announcements in return. It
//! remembers them itself, so its list has no gap while there is no leader, or a new one that has heard nothing yet.
//!
//! A gateway that has died stays listed for [`ANNOUNCEMENT_TTL`]. If it vanished immediately,
//! `etcdctl endpoint health --cluster` would never report a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvstore_client::nonblocking::{Completion, Instant, RequestBody, ResponseBody};
use kvstore_client::{Error, Rejection, StoreError};
use kvstore_core::wire::client::{ANNOUNCEMENT_TTL, Announcement};

use super::ServiceConfig;

/// The most discovered URLs that a gateway remembers.
const MAX_URLS: usize = 256;

/// The URLs of this gateway and of those that it has discovered.
pub(super) struct Discovery {
    /// The id of this gateway's announcement, or `None` if it takes no part in discovery.
    id: Option<u64>,
    local: Vec<String>,
    /// When each discovered URL expires.
    found: BTreeMap<String, Instant>,
    has_warned: bool,
}

impl Discovery {
    /// Creates the state of a gateway that knows only itself.
    pub(super) fn new(config: &ServiceConfig, random_id: impl FnOnce() -> u64) -> Self {
        let id = config.discovers.then(random_id);
        Self { id, local: config.advertise.clone(), found: BTreeMap::new(), has_warned: false }
    }

    /// Returns the request that announces this gateway, or `None` if it takes no part in discovery.
    pub(super) fn request(&self) -> Option<RequestBody> {
        Some(RequestBody::Announce { id: self.id?, payload: self.local.join(",").into() })
    }

    /// Records the result of [`request`](Self::request).
    pub(super) fn on_result(&mut self, now: Instant, result: &Result<Completion, Error>) {
        match result {
            Ok(Completion { value: ResponseBody::Announcements(list), .. }) => self.merge(now, list),
            Err(
                error @ (Error::Rejected { reason: Rejection::Forbidden, .. }
                | Error::Store(StoreError::Auth(_))),
            ) if !self.has_warned => {
                log::warn!("cannot announce this gateway, so it lists only its --advertise URLs: {error}");
                self.has_warned = true;
            }
            // Other probes report an outage, and a node of version 0.1.0 does not know the request.
            _ => {}
        }
    }

    fn merge(&mut self, now: Instant, list: &[Announcement]) {
        self.found.retain(|_, expiry| now < *expiry);
        for Announcement { age_ms, payload, .. } in list {
            let expiry = now + ANNOUNCEMENT_TTL.saturating_sub(Duration::from_millis((*age_ms).into()));
            for url in String::from_utf8_lossy(payload).split(',') {
                // A client uses TLS for all of its endpoints or for none.
                let is_usable = self.local.iter().any(|local| scheme(local) == scheme(url));
                if let Some(known) = self.found.get_mut(url) {
                    *known = expiry.max(*known);
                } else if is_usable && self.found.len() < MAX_URLS {
                    self.found.insert(url.to_owned(), expiry);
                }
            }
        }
    }

    /// Returns the URLs to report to callers.
    pub(super) fn urls(&self) -> BTreeSet<&str> {
        self.local.iter().chain(self.found.keys()).map(String::as_str).collect()
    }
}

fn scheme(url: &str) -> Option<&str> {
    url.split_once("://").map(|(scheme, _)| scheme)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_hearing(payload: String) -> Discovery {
        let local = vec!["https://a:1".to_owned()];
        let mut discovery = Discovery { id: Some(1), local, found: BTreeMap::new(), has_warned: false };
        discovery.merge(Instant::ZERO, &[Announcement { id: 2, age_ms: 1_000, payload: payload.into() }]);
        discovery
    }

    #[test]
    fn url_outlasts_a_new_leader_until_its_announcement_expires() {
        let mut discovery = after_hearing("https://b:1".to_owned());
        discovery.merge(Instant::ZERO + (ANNOUNCEMENT_TTL - Duration::from_secs(2)), &[]);
        assert_eq!(discovery.urls(), ["https://a:1", "https://b:1"].into());
        discovery.merge(Instant::ZERO + (ANNOUNCEMENT_TTL - Duration::from_secs(1)), &[]);
        assert_eq!(discovery.urls(), ["https://a:1"].into());
    }

    #[test]
    fn urls_are_limited_in_scheme_and_number() {
        assert_eq!(after_hearing("http://b:1,,https".to_owned()).urls(), ["https://a:1"].into());
        let many = (0..2 * MAX_URLS).map(|port| format!("https://b:{port}")).collect::<Vec<_>>();
        assert_eq!(after_hearing(many.join(",")).urls().len(), 1 + MAX_URLS);
    }
}
