//! **Not stable.** The client for the gateway and the benchmarks, which have their own [`mio`]
//! event loops.
//!
//! A [`Driver`] is the client that runs inside every blocking [`Client`](super::Client), so it
//! retries, fails over and resumes watches in the same way. It never blocks, and carries any number
//! of calls and watches on one connection per node. The cost of a turn depends on what has
//! happened, not on how many calls and watches are waiting.
//!
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use kvstore_client::nonblocking::mio::{Events, Poll, Token};
//! use kvstore_client::nonblocking::{Clock, Driver, Operation, Registration};
//! use kvstore_client::{KeyRange, WatchOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut poll = Poll::new()?;
//! let mut events = Events::with_capacity(64);
//! let clock = Clock::start();
//! let registry = Arc::new(poll.registry().try_clone()?);
//! let registration = Registration { registry, first_token: Token(0) };
//! let mut driver = Driver::connect(&["127.0.0.1:9001".to_owned()], None, registration)?;
//!
//! driver.watch(KeyRange::prefix("config/"), WatchOptions::default(), None)?;
//! let put = Operation::Put { key: "colour".into(), value: "blue".into(), ttl_ms: None };
//! driver.write(clock.now(), clock.now() + Duration::from_secs(5), put, None)?;
//! loop {
//!     let due = driver.turn(clock.now());
//!     while let Some((call, result)) = driver.next_finished() {
//!         println!("{call:?} finished at revision {}", result?.revision);
//!     }
//!     while let Some(watch) = driver.dispatcher.watches.next_updated() {
//!         while let Some(changes) = driver.dispatcher.watches.take_changes(watch)? {
//!             println!("{changes:?}");
//!         }
//!     }
//!     let has_requests = driver.dispatcher.watches.has_requests();
//!     let timeout = if has_requests { Duration::ZERO } else { due.since(clock.now()) };
//!     poll.poll(&mut events, Some(timeout))?;
//!     for event in &events {
//!         driver.on_event(event);
//!     }
//! }
//! # }
//! ```
//!
//! Every [`Instant`] that is passed to one driver must come from the same [`Clock`].
//!
//! A driver stays with the first cluster that it reached. If a call or watch fails with
//! [`Error::ClusterReplaced`](super::Error::ClusterReplaced), all later ones do too. Drop the
//! driver and create a new one, and do not resume its watches: the new cluster has a different
//! history.
//!
//! A proxy can limit each call to the permissions of its own client with
//! [`forward`](crate::unstable::dispatcher::Dispatcher::forward).
//!
//! A response holds at most one page of a range or of a lease's keys. If a transaction's results
//! are large, the response omits their key-value pairs. A [`Pager`] reads the rest.

#[doc(inline)]
pub use kvstore_core::time::{Clock, Instant};
pub use kvstore_protocol::client::users::{Proof, Requester};
pub use kvstore_protocol::client::{
    ExportId, ExportStep, Operation, Outcome, RequestBody, RequestError, ResponseBody,
};
#[doc(no_inline)]
pub use mio;

pub use super::core::Pager;
pub use super::core::dispatcher::{
    Absence, CallId, CallResult, Completion, DEFAULT_TIMEOUT, MAX_RENEWAL_REQUESTS, WatchId,
    WatchStatus, renewal_results,
};
pub use super::driver::{Driver, MEMBER_REFRESH, Network, Registration, TOKENS_PER_DRIVER};
