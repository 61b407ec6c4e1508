//! The environment variables that the servers and the checks read.

use std::env;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

fn variable<T: FromStr>(name: &str, default: T) -> T {
    let Ok(text) = env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name} has the invalid value {text:?}"))
}

/// Returns the address that a server listens on.
pub(crate) fn address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, variable("COURSE_PORT", 7878)).into()
}

/// Returns how long a connection may be idle, from step 5 on.
pub(crate) fn idle_timeout() -> Duration {
    Duration::from_millis(variable("COURSE_IDLE_MS", 60_000))
}

/// Returns the file that holds the puts, from step 6 on.
pub(crate) fn log_path() -> PathBuf {
    variable("COURSE_LOG", "target/sockets.log".into())
}

/// Returns how long a check waits for something that a correct server does immediately.
pub(crate) fn check_timeout() -> Duration {
    Duration::from_secs(variable("COURSE_WAIT_SECONDS", 5))
}
