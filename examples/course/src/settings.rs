//! The environment variables that the checks read.

use std::env;
use std::str::FromStr;
use std::time::Duration;

fn variable<T: FromStr>(name: &str, default: T) -> T {
    let Ok(text) = env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name} has the invalid value {text:?}"))
}

/// Returns how long a check waits for something that a correct server does immediately.
pub(crate) fn check_timeout() -> Duration {
    Duration::from_secs(variable("COURSE_WAIT_SECONDS", 5))
}
