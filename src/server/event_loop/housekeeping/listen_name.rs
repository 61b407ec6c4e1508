//! Notices that the name on which a node listens has moved to another address, as after a new DHCP
//! lease. The node's socket stays bound to the old one.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvstore_core::time::{Duration, Instant};
use kvstore_net::Resolver;
use kvstore_protocol::address;

/// How often the name is looked up.
const PERIOD: Duration = Duration::from_secs(10);

/// The name on which a node listens, and the address that it had at the start.
pub(in crate::server) struct ListenName {
    name: String,
    bound: SocketAddr,
    check_at: Instant,
    /// Whether the last lookup has led to a warning.
    has_moved: Arc<AtomicBool>,
}

impl ListenName {
    /// Returns `None` if the `HOST:PORT` in `listen` cannot move.
    pub(in crate::server) fn new(listen: &str, bound: SocketAddr) -> Option<Self> {
        let host = listen.rsplit_once(':')?.0.trim_matches(['[', ']']);
        (host.parse::<IpAddr>().is_err() && !address::is_loopback(host)).then(|| Self {
            name: listen.to_owned(),
            bound,
            check_at: Instant::ZERO + PERIOD,
            has_moved: Arc::default(),
        })
    }

    /// Starts a lookup if one is due. Its thread logs the warning.
    pub(super) fn check(&mut self, now: Instant, resolver: &Resolver) {
        if now < self.check_at {
            return;
        }
        self.check_at = now + PERIOD;
        let (name, bound, has_moved) = (self.name.clone(), self.bound, Arc::clone(&self.has_moved));
        // A failed lookup proves nothing, and the next one repeats it.
        _ = resolver.look_up(&self.name, move |found| {
            let Ok(found) = found else { return };
            let warning = warning(&name, bound, found);
            if !has_moved.swap(warning.is_some(), Ordering::Relaxed)
                && let Some(warning) = warning
            {
                log::warn!("{warning}");
            }
        });
    }
}

fn warning(name: &str, bound: SocketAddr, found: &[SocketAddr]) -> Option<String> {
    let new = found.first().filter(|_| found.iter().all(|it| it.ip() != bound.ip()))?.ip();
    Some(format!("{name} is now at {new}, but this node still listens on {bound}: restart it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_names_the_old_address_once_the_name_has_lost_it() {
        let [old, new] = ["10.0.0.1:1", "10.0.0.2:1"].map(|it| it.parse().unwrap());
        assert_eq!(warning("db:1", old, &[new, old]), None);
        let expected =
            "db:1 is now at 10.0.0.2, but this node still listens on 10.0.0.1:1: restart it";
        assert_eq!(warning("db:1", old, &[new]).unwrap(), expected);
        let can_move = |listen| ListenName::new(listen, old).is_some();
        assert_eq!(
            ["db:1", "localhost:1", "[::]:1", "10.0.0.1:1"].map(can_move),
            [true, false, false, false]
        );
    }
}
