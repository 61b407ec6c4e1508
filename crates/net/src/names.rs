//! Host name resolution, both blocking and on background threads.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use kvstore_core::worker::ThreadGroup;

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
    let host = host.strip_circumfix('[', ']').unwrap_or(host);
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

/// Receives the result of a lookup, on the thread that made it.
type Waiter = Box<dyn FnOnce(&io::Result<Vec<SocketAddr>>) + Send>;

/// Resolves names in the background. Each has its own thread, so that a slow lookup does not delay
/// the others.
///
/// Invariant: at most one thread for each name is blocked in the system's resolver. An unresponsive
/// name server blocks a lookup for much longer than a dial waits, so the threads of redials would
/// otherwise pile up. Results are not cached.
pub struct Resolver {
    threads: ThreadGroup,
    waiters: Arc<Mutex<BTreeMap<String, Vec<Waiter>>>>,
}

impl Resolver {
    /// Creates a resolver whose threads are named like `threads`. Joining that group does not wait
    /// for them, because a lookup cannot be cancelled, can take 30 seconds, and changes nothing.
    pub fn new(threads: &ThreadGroup) -> Self {
        Self { threads: threads.detached(), waiters: Arc::default() }
    }

    /// Passes the addresses of `HOST:PORT` to `on_found`, on another thread. If that name is already
    /// being looked up, the callers share the result.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned. `on_found` is not called in that case.
    pub fn look_up(
        &self,
        address: &str,
        on_found: impl FnOnce(&io::Result<Vec<SocketAddr>>) + Send + 'static,
    ) -> io::Result<()> {
        self.look_up_with(resolve, address, Box::new(on_found))
    }

    fn look_up_with(
        &self,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
        address: &str,
        waiter: Waiter,
    ) -> io::Result<()> {
        // The lock keeps a new thread from taking its waiters before the first one is listed.
        let mut waiters = self.waiters.lock().unwrap_or_else(PoisonError::into_inner);
        if !waiters.contains_key(address) {
            let (name, waiters) = (address.to_owned(), Arc::clone(&self.waiters));
            self.threads.spawn("name", move || {
                let found = resolve(&name);
                let due = waiters.lock().unwrap_or_else(PoisonError::into_inner).remove(&name);
                due.into_iter().flatten().for_each(|waiter| waiter(&found));
            })?;
        }
        waiters.entry(address.to_owned()).or_default().push(waiter);
        Ok(())
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Resolver").finish_non_exhaustive()
    }
}

/// The [`Resolver`] of a whole process, for use in a `static`.
///
/// The child of a `fork` inherits the list of lookups, but not the threads that would finish them. So
/// each process gets a resolver of its own.
#[derive(Debug)]
pub struct ProcessResolver {
    thread_prefix: &'static str,
    /// The resolver, and the id of the process that has created it.
    current: Mutex<Option<(u32, Arc<Resolver>)>>,
}

impl ProcessResolver {
    /// Creates a resolver whose threads' names start with `thread_prefix`.
    #[must_use]
    pub const fn new(thread_prefix: &'static str) -> Self {
        Self { thread_prefix, current: Mutex::new(None) }
    }

    /// Returns the resolver of the calling process.
    pub fn get(&self) -> Arc<Resolver> {
        self.of_process(std::process::id())
    }

    fn of_process(&self, process: u32) -> Arc<Resolver> {
        let create =
            || Arc::new(Resolver::new(&ThreadGroup::new(self.thread_prefix.to_owned(), drop)));
        // A lock that was held during a fork stays locked in the child, so never wait for this one. An
        // unshared resolver costs only a further thread.
        let Ok(mut current) = self.current.try_lock() else { return create() };
        current.take_if(|(creator, _)| *creator != process);
        Arc::clone(&current.get_or_insert_with(|| (process, create())).1)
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
    fn names_are_resolved_in_the_background() {
        let names = Resolver::new(&ThreadGroup::default());
        let [known, unknown] = ["localhost:9002", "no-such-name.invalid:9003"].map(|name| {
            let (sender, found) = mpsc::sync_channel(1);
            names.look_up(name, move |it| sender.send(it.as_ref().ok().cloned()).unwrap()).unwrap();
            found.recv().unwrap()
        });
        assert!(known.unwrap().iter().all(|it| it.ip().is_loopback() && it.port() == 9002));
        assert_eq!(unknown, None);
    }

    #[test]
    fn blocked_lookup_is_shared_and_delays_no_other_name() {
        let names = Resolver::new(&ThreadGroup::default());
        // The lookup finds the port that the test sends to it.
        let look_up = |name| {
            let ((respond, response), (sender, found)) =
                (mpsc::sync_channel(1), mpsc::sync_channel(1));
            let resolve =
                move |_: &str| Ok(vec![([127, 0, 0, 1], response.recv().unwrap()).into()]);
            let waiter: Waiter =
                Box::new(move |it| sender.send(it.as_ref().unwrap()[0].port()).unwrap());
            names.look_up_with(resolve, name, waiter).unwrap();
            (respond, found)
        };
        let [first, second, other] = ["db1:1", "db1:1", "db2:1"].map(look_up);
        assert!(second.0.send(2).is_err(), "the second caller started a lookup");
        other.0.send(3).unwrap();
        assert_eq!(other.1.recv(), Ok(3));
        first.0.send(1).unwrap();
        assert_eq!((first.1.recv(), second.1.recv()), (Ok(1), Ok(1)));

        let again = look_up("db1:1");
        again.0.send(4).unwrap();
        assert_eq!(again.1.recv(), Ok(4), "a finished lookup is not cached");
    }

    /// Returns whether `names` finds an address that needs no name server.
    fn finds_loopback(names: &Resolver) -> bool {
        let (sender, found) = mpsc::sync_channel(1);
        names.look_up("127.0.0.1:1", move |it| _ = sender.send(it.is_ok())).unwrap();
        found.recv_timeout(std::time::Duration::from_secs(10)) == Ok(true)
    }

    #[test]
    fn child_of_a_fork_waits_for_no_lookup_and_no_lock_of_its_parent() {
        let names = ProcessResolver::new("test-");
        let parent = names.of_process(1);
        assert!(Arc::ptr_eq(&parent, &names.of_process(1)));
        // This is what a child inherits: a lookup without a thread, and a lock without a holder.
        let mut inherited = parent.waiters.lock().unwrap();
        inherited.insert("127.0.0.1:1".to_owned(), Vec::new());
        assert!(finds_loopback(&names.of_process(2)));

        let _inherited = names.current.lock().unwrap();
        assert!(finds_loopback(&names.of_process(3)));
    }

    #[test]
    fn join_does_not_wait_for_a_lookup_that_hangs() {
        let threads = ThreadGroup::default();
        let (_release, released) = mpsc::channel::<()>();
        let names = Resolver::new(&threads);
        names.look_up("127.0.0.1:9001", move |_| _ = released.recv()).unwrap();
        assert_eq!(threads.join(std::time::Duration::ZERO), Ok(()));
    }
}
