//! Host name lookups that concurrent dials share.
//!
//! A lookup cannot be cancelled, and an unresponsive name server blocks it for far longer than the
//! dial timeout. If every redial started a separate lookup, the blocked threads would pile up.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use kvstore_core::time::Duration;
use litemap::LiteMap;

/// The lookups in flight, by `HOST:PORT`.
///
/// Invariant: at most one thread per name is blocked in the resolver. Results are not cached.
#[derive(Debug)]
pub(super) struct Lookups(Mutex<LiteMap<String, Arc<Lookup>>>);

/// The result of a lookup, in a form that every waiting thread can clone. The error is kept as its
/// kind and text, because `io::Error` cannot be cloned.
type SharedResult = Result<Vec<SocketAddr>, (ErrorKind, String)>;

#[derive(Debug, Default)]
struct Lookup {
    result: Mutex<Option<SharedResult>>,
    finished: Condvar,
}

impl Lookups {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(LiteMap::new()))
    }

    /// Resolves `name` with `resolver`. If another thread is already resolving it, waits up to
    /// `timeout` for that thread's result instead.
    pub(super) fn resolve(
        &self,
        name: &str,
        timeout: Duration,
        resolver: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut in_flight = lock();
        if let Some(lookup) = in_flight.get(name).cloned() {
            drop(in_flight);
            return lookup.wait(timeout);
        }
        let lookup = Arc::clone(in_flight.entry(name.to_owned()).or_default());
        drop(in_flight);
        let result = resolver(name);
        lock().remove(name);
        lookup.finish(&result);
        result
    }
}

impl Lookup {
    fn finish(&self, result: &io::Result<Vec<SocketAddr>>) {
        let result = result.as_ref().cloned().map_err(|error| (error.kind(), error.to_string()));
        *self.result.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        self.finished.notify_all();
    }

    fn wait(&self, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
        let result = self.result.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.finished.wait_timeout_while(result, timeout, |result| result.is_none());
        let (result, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match result.clone() {
            Some(result) => result.map_err(|(kind, text)| io::Error::new(kind, text)),
            None => Err(io::Error::new(ErrorKind::TimedOut, "the name server does not respond")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn blocked_lookup_is_shared_and_delays_no_other_name() {
        let lookups = &Lookups::new();
        let at = |port| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        let resolve =
            |name, port| lookups.resolve(name, Duration::from_millis(1), |_| Ok(at(port)));
        thread::scope(|scope| {
            let ((started, has_started), (respond, response)) = (mpsc::channel(), mpsc::channel());
            let blocked = move |_: &str| {
                started.send(()).unwrap();
                Ok(response.recv().unwrap())
            };
            scope.spawn(move || lookups.resolve("db1:1", Duration::ZERO, blocked));
            has_started.recv().unwrap();
            assert_eq!(resolve("db1:1", 2).unwrap_err().kind(), ErrorKind::TimedOut);
            assert_eq!(resolve("db2:1", 3).unwrap(), at(3));

            let shared = Arc::clone(lookups.0.lock().unwrap().get("db1:1").unwrap());
            respond.send(at(1)).unwrap();
            assert_eq!(shared.wait(Duration::from_secs(60)).unwrap(), at(1));
        });
        assert_eq!(resolve("db1:1", 4).unwrap(), at(4), "a finished lookup is not cached");
    }
}
