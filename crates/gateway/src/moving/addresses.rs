//! etcd's addresses, and the evidence that its members have stopped.
//!
//! A fenced member still renews leases and serves watches, so the cluster must not take over while one runs. A closed
//! client port proves little: after SIGTERM, a member closes it first, and serves its open streams for several more
//! seconds. It closes its *peer* port last, after its server has stopped. The evidence is therefore that a peer port,
//! which accepted connections before, refuses them. A timeout is never evidence.
//!
//! With `--private`, the members start again and reopen their peer ports. A member opens its client ports only once it
//! has its peer port, so a newly opened private port also shows that the previous process has stopped.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kvstore_core::wire::client::Following;

use crate::api::Member;
use crate::grpc_client::{address_of, dial};

/// How long a connection attempt may take.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Marks a peer address in the cluster's following state, which has one list for both kinds.
const PEER_PREFIX: &str = "peer/";

/// The `HOST:PORT` addresses of etcd's members. The cluster stores them, because a switch must be able to continue when
/// etcd no longer responds.
pub(super) struct Addresses {
    /// The addresses that etcd advertises to its clients.
    pub(super) public: Vec<String>,
    /// The addresses at which the members reach each other.
    pub(super) peers: Vec<String>,
}

impl Addresses {
    /// Returns the sorted addresses that `members` advertise.
    pub(super) fn of(members: &[Member]) -> Self {
        let collect = |urls: fn(&Member) -> &Vec<String>| {
            let addresses = members.iter().flat_map(urls).filter_map(|url| address_of(url).ok());
            addresses.collect::<BTreeSet<_>>().into_iter().collect()
        };
        Self { public: collect(|member| &member.client_urls), peers: collect(|member| &member.peer_urls) }
    }

    /// Like [`of`](Self::of), but without the `private` addresses. Members that an undone switch has restarted may
    /// advertise only those, and the public addresses then come from `following`.
    pub(super) fn current(members: &[Member], private: &[String], following: Option<&Following>) -> Self {
        let mut addresses = Self::of(members).without(private);
        if let Some(following) = following.filter(|_| addresses.public.is_empty()) {
            addresses.public = Self::from_stored(&following.addresses).public;
        }
        addresses
    }

    /// Parses the result of [`to_stored`](Self::to_stored).
    pub(super) fn from_stored(stored: &[String]) -> Self {
        Self {
            public: stored.iter().filter(|entry| !entry.starts_with(PEER_PREFIX)).cloned().collect(),
            peers: stored
                .iter()
                .filter_map(|entry| entry.strip_prefix(PEER_PREFIX))
                .map(Into::into)
                .collect(),
        }
    }

    /// Returns the list for the cluster's following state.
    pub(super) fn to_stored(&self) -> Vec<String> {
        let peers = self.peers.iter().map(|address| format!("{PEER_PREFIX}{address}"));
        self.public.iter().cloned().chain(peers).collect()
    }

    pub(super) fn without(mut self, excluded: &[String]) -> Self {
        self.public.retain(|address| !excluded.contains(address));
        self.peers.retain(|address| !excluded.contains(address));
        self
    }

    /// Fails unless every public address refuses connections.
    pub(super) fn check_closed(&self) -> Result<()> {
        check_refused(&self.public)
    }

    /// Fails unless every member has stopped, or has started again on one of the `private` addresses.
    pub(super) fn check_stopped(&self, private: &[String]) -> Result<()> {
        self.check_closed()?;
        let has_restarted = !private.is_empty() && private.iter().all(|address| accepts(address));
        if has_restarted { Ok(()) } else { check_refused(&self.peers) }
    }
}

/// Fails if [`Addresses::check_stopped`] could mistake one of the running `members` for a stopped one, or could never
/// succeed. A firewall can make a port look closed.
pub(super) fn check_observable(members: &[Member], private: &[String], unchecked: &[String]) -> Result<()> {
    let mut serving = 0;
    for member in members.chunks(1) {
        let Addresses { public, peers } = Addresses::of(member).without(private).without(unchecked);
        let is_serving = count_open(&public)? > 0;
        ensure!(
            count_open(&peers)? > 0 || peers.is_empty() || !is_serving,
            "the peer address {} of a running member refuses connections, so the switch cannot see it stop. Run this \
             command on one of etcd's machines",
            peers.join(", ")
        );
        serving += usize::from(is_serving);
    }
    let Addresses { public, .. } = Addresses::of(members).without(unchecked);
    ensure!(
        serving > 0 || public.is_empty() || !private.is_empty(),
        "no member listens on the addresses that etcd advertises ({}), so the switch cannot see it stop",
        public.join(", ")
    );
    ensure!(
        private.is_empty() || private.len() - count_open(private)? >= serving,
        "--private needs a URL for each of the {serving} members that serve clients, on a port that is not open yet"
    );
    Ok(())
}

/// Returns whether a connection to `address` succeeds.
pub(super) fn accepts(address: &str) -> bool {
    is_open(address).unwrap_or(false)
}

fn check_refused(addresses: &[String]) -> Result<()> {
    for address in addresses {
        ensure!(!is_open(address)?, "{address} still accepts connections");
    }
    Ok(())
}

fn count_open(addresses: &[String]) -> Result<usize> {
    addresses.iter().map(|address| is_open(address).map(usize::from)).sum()
}

/// Returns whether `address` accepts a connection or refuses it, and fails if it does neither.
fn is_open(address: &str) -> Result<bool> {
    match dial(address, DIAL_TIMEOUT) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(false),
        Err(error) => bail!(
            "cannot reach {address} ({error}), so cannot see etcd stop there. Run this command on one of etcd's \
             machines, or add `--unchecked {address}` if that machine is off"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// No process can listen on port 0.
    const CLOSED: &str = "127.0.0.1:0";
    /// TCP cannot connect to a multicast address.
    const UNREACHABLE: &str = "224.0.0.1:2380";

    #[test]
    fn only_a_closed_peer_port_or_a_restart_shows_that_a_member_has_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let [open, restarted] = &[&listener, &other].map(|socket| socket.local_addr().unwrap().to_string());
        let (open, restarted) = (open.as_str(), restarted.as_str());
        for (public, peer, private, is_observable, is_stopped) in [
            (open, open, None, true, false),
            (open, CLOSED, None, false, false),
            (open, UNREACHABLE, None, false, false),
            (CLOSED, open, None, false, false),
            (CLOSED, UNREACHABLE, None, false, false),
            (UNREACHABLE, CLOSED, None, false, false),
            (CLOSED, CLOSED, None, false, true),
            (open, open, Some(CLOSED), true, false),
            (open, open, Some(restarted), false, false),
            (CLOSED, open, Some(CLOSED), true, false),
            (CLOSED, open, Some(restarted), true, true),
        ] {
            let [client_urls, peer_urls] = [public, peer].map(|address| vec![format!("http://{address}")]);
            let members = [Member { client_urls, peer_urls, ..Member::default() }];
            let private = Vec::from_iter(private.map(str::to_owned));
            let stored = Addresses::from_stored(&Addresses::of(&members).to_stored());
            assert_eq!(
                (check_observable(&members, &private, &[]).is_ok(), stored.check_stopped(&private).is_ok()),
                (is_observable, is_stopped),
                "{public}, {peer}, {private:?}"
            );
            check_observable(&members, &private, &[public.into(), peer.into()]).unwrap();
        }
    }
}
