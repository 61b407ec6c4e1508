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
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kvstore_core::wire::client::Following;

use crate::api::Member;
use crate::grpc_client::address_of;

/// How long a connection attempt may take. TCP repeats a lost attempt after 1 s.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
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

    /// Fails unless every member has stopped, or has started again on one of the `private` addresses.
    pub(super) fn check_stopped(&self, private: &[String]) -> Result<()> {
        check_refused(&self.public)?;
        let has_restarted = !private.is_empty() && private.iter().all(|address| accepts(address));
        if has_restarted { Ok(()) } else { check_refused(&self.peers) }
    }
}

/// Fails if [`Addresses::check_stopped`] could mistake one of the running `members` for a stopped one, or could never
/// succeed. A firewall can make a port look closed.
pub(super) fn check_observable(members: &[Member], private: &[String], unchecked: &[String]) -> Result<()> {
    let Addresses { public, peers } = Addresses::of(members).without(private).without(unchecked);
    let mut hidden: Vec<_> = peers.into_iter().filter(|address| !accepts(address)).collect();
    hidden.extend(public.iter().filter(|address| is_open(address).is_err()).cloned());
    ensure!(
        hidden.is_empty(),
        "cannot connect to {}, so the switch cannot see etcd stop there. Run this command on one of etcd's machines, \
         or use --unchecked for a member that stays down",
        hidden.join(",")
    );
    let serves = |member: &&[Member]| {
        Addresses::of(member).without(private).public.iter().any(|address| accepts(address))
    };
    let serving = || members.chunks(1).filter(serves).count();
    ensure!(
        !private.is_empty() || public.is_empty() || public.iter().any(|address| accepts(address)),
        "no member listens on the addresses that etcd advertises ({})",
        public.join(", ")
    );
    ensure!(
        private.is_empty() || private.iter().filter(|address| !accepts(address)).count() == serving(),
        "--private needs exactly one URL for each running member, on a port that is not open yet"
    );
    Ok(())
}

/// Returns whether a connection to `address` succeeds.
pub(super) fn accepts(address: &str) -> bool {
    is_open(address).unwrap_or(false)
}

/// Fails unless each of `addresses` refuses connections.
pub(super) fn check_refused(addresses: &[String]) -> Result<()> {
    addresses.iter().try_for_each(|address| match is_open(address) {
        Ok(false) => Ok(()),
        Ok(true) => bail!("{address} accepts connections"),
        Err(error) => {
            bail!("cannot reach {address} ({error}). If that member is gone, name it in --unchecked")
        }
    })
}

/// Returns whether `name` accepts a connection or refuses it, and fails if it does neither.
fn is_open(name: &str) -> io::Result<bool> {
    let mut errors = Vec::new();
    for address in name.to_socket_addrs()? {
        let Err(error) = TcpStream::connect_timeout(&address, DIAL_TIMEOUT) else { return Ok(true) };
        errors.push(error);
    }
    // A member may be behind an address that does not respond, but not behind one that this machine cannot use at all,
    // such as `::1` without IPv6.
    let decisive = errors.into_iter().min_by_key(|error| match error.kind() {
        ErrorKind::TimedOut | ErrorKind::HostUnreachable => 0,
        ErrorKind::ConnectionRefused => 1,
        _ => 2,
    });
    let error = decisive.ok_or(ErrorKind::NotFound)?;
    if error.kind() == ErrorKind::ConnectionRefused { Ok(false) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Port 1 belongs to an obsolete service. macOS would reject port 0 as an invalid address.
    const CLOSED: &str = "127.0.0.1:1";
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
            (CLOSED, open, Some(CLOSED), false, false),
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
            check_observable(&members, &[], &[public.into(), peer.into()]).unwrap();
        }
    }
}
