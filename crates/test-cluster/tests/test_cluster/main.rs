//! Tests the test cluster, and with it the client's mirrors, updates, replacements and operations.

mod add;
mod faults;
mod mirror;
mod operations;
mod registration;
mod replacement;
mod shared_locks;
mod ttl;
mod update;

use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// The timeout of a call that is expected to get no response.
const SHORT: Duration = Duration::from_millis(300);
/// The timeout of a wait that is expected to end.
const LONG: Duration = Duration::from_secs(60);
