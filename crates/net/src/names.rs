//! Host name resolution, both blocking and on background threads.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use kvstore_core::worker::{ThreadGroup, Worker};

/// Resolves `HOST:PORT` to its distinct addresses, in the system's order of preference. This call
/// blocks.
///
/// # Errors
/// Fails if `address` has no valid port, the host cannot be resolved (`NotFound`), or resources
/// are [exhausted](crate::is_exhausted).
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port: u16 = port.parse().map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // Strip the brackets around an IPv6 address. The address may include an interface name
    // (`fe80::1%lo`), which only the system resolver can parse.
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let mut found = Vec::new();
    for address in (host, port).to_socket_addrs().map_err(lookup_error)? {
        if !found.contains(&address) {
            found.push(address);
        }
    }
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    Ok(found)
}

/// The addresses that a name resolved to, or an error message.
type LookupResult = Result<Vec<SocketAddr>, String>;

/// The name lookups in progress. Each runs on a separate thread, so that a slow lookup does not
/// delay the others.
#[derive(Debug)]
pub struct Resolver {
    threads: ThreadGroup,
    running: BTreeMap<String, Worker<(), LookupResult>>,
}

impl Resolver {
    /// Creates a resolver whose threads are named like `threads`. Joining that group does not wait
    /// for them, because a lookup cannot be cancelled, can take 30 seconds, and changes nothing.
    pub fn new(threads: &ThreadGroup) -> Self {
        Self { threads: threads.detached(), running: BTreeMap::new() }
    }

    /// Starts to resolve `HOST:PORT`, unless that lookup is already running. `wake` is called when
    /// it completes.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned. No result is reported in that case.
    pub fn look_up(&mut self, address: String, wake: impl Fn() + Send + 'static) -> io::Result<()> {
        if self.running.contains_key(&address) {
            return Ok(());
        }
        let name = address.clone();
        let find = move |()| resolve(&name).map_err(|error| error.to_string());
        let worker = Worker::start(&self.threads, "name", 1, find, wake)?;
        worker.submit(()).expect("a new worker's queue is empty");
        self.running.insert(address, worker);
        Ok(())
    }

    /// Removes and returns the completed lookups, each with its name.
    pub fn take_found(&mut self) -> Vec<(String, LookupResult)> {
        let found = self
            .running
            .iter()
            .filter_map(|(name, worker)| Some((name.clone(), worker.next_done()?)));
        let found: Vec<(String, LookupResult)> = found.collect();
        self.running.retain(|name, _| found.iter().all(|(other, _)| other != name));
        found
    }
}

/// Converts the resolver's error to `NotFound`, without the prefix that the standard library adds.
/// A lack of resources says nothing about the name, so that error is returned unchanged.
fn lookup_error(error: io::Error) -> io::Error {
    if crate::is_exhausted(&error) {
        return error;
    }
    let reason = error.to_string().replace("failed to lookup address information: ", "");
    io::Error::new(io::ErrorKind::NotFound, reason)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn lack_of_descriptors_is_not_reported_as_an_unknown_name() {
        assert!(crate::is_exhausted(&lookup_error(rustix::io::Errno::MFILE.into())));
    }

    #[test]
    fn ipv6_address_resolves_with_and_without_an_interface() {
        assert_eq!(resolve("[::1]:9001").unwrap(), ["[::1]:9001".parse().unwrap()]);
        let with_interface = resolve("[fe80::1%lo]:9001").unwrap();
        assert!(
            with_interface[0].is_ipv6() && with_interface[0].to_string().starts_with("[fe80::1%")
        );
        assert!(resolve("localhost:").is_err());
    }

    #[test]
    fn each_name_is_resolved_once_in_the_background() {
        let (woken, wakes) = mpsc::sync_channel(8);
        let mut names = Resolver::new(&ThreadGroup::default());
        for name in ["localhost:9002", "localhost:9002", "no-such-name.invalid:9003"] {
            let woken = woken.clone();
            names.look_up(name.to_owned(), move || woken.send(()).unwrap()).unwrap();
        }
        wakes.iter().take(2).for_each(drop);
        let found = names.take_found();
        let asked = ["localhost:9002", "no-such-name.invalid:9003"];
        assert_eq!(found.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), asked);
        let of_localhost = found[0].1.as_ref().unwrap();
        assert!(
            of_localhost.iter().all(|address| address.ip().is_loopback() && address.port() == 9002)
        );
        assert!(found[1].1.is_err());
    }

    #[test]
    fn join_does_not_wait_for_a_lookup_that_hangs() {
        let threads = ThreadGroup::default();
        let (_release, released) = mpsc::channel::<()>();
        let mut names = Resolver::new(&threads);
        names.look_up("127.0.0.1:9001".to_owned(), move || _ = released.recv()).unwrap();
        assert_eq!(threads.join(std::time::Duration::ZERO), Ok(()));
    }
}
