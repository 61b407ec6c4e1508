//! `kv_client top`: asks each member for its reports of the load, and adds them up in samples.
//! [`kvstore_protocol::client::load`] describes the exchange.

mod sample;

use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use kvstore_cli::with_hint;
use kvstore_client::unstable::{Admin, NodeView};
use kvstore_client::{Client, Error, Options};
use kvstore_protocol::client::load::{Load, LoadReports};
pub(crate) use sample::{Line, Sample};

use crate::Failure;

/// The time between two requests to a member. A second is a multiple of it.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of each member's responses that precede the first sample. The first request makes the
/// node count. The second response has the reports with which the gateways have begun to count, and
/// the third has their first reports with watches.
const WARM_UP_RESPONSES: usize = 3;
/// A member whose last response is this long before the end of a sample counts as missing.
const MAX_SILENCE: Duration = Duration::from_secs(1);
/// The longest wait for one response. The first may include a login.
const MAX_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// The length of a sample, in seconds
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,
    /// Exit after N samples [default: 1, or no limit on a terminal]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// The most rows in each table. The rest is added up as `(other)` [default: 10, or 5 while
    /// the screen refreshes]
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
    /// The order of the rows
    #[arg(long, value_name = "BY", value_enum, default_value_t = Order::Load)]
    pub(crate) sort: Order,
}

/// The number by which the rows are sorted, largest first.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Order {
    /// The work: the node's estimate for searching and sorting keys, plus the bytes, plus 1 KiB for
    /// each call and each watch
    #[value(alias = "work")]
    Load,
    /// The calls
    Calls,
    /// The bytes in both directions
    Bytes,
    /// The open watches
    Watches,
}

impl Order {
    fn of(self, load: Load) -> u64 {
        match self {
            Self::Load => load.weight(),
            Self::Calls => load.calls,
            Self::Bytes => load.bytes_in.saturating_add(load.bytes_out),
            Self::Watches => load.watches,
        }
    }
}

/// The index of a member, and the result of one request to it.
type Poll = (usize, Result<LoadReports, Error>);

/// Takes consecutive samples. Each member has its own thread, so that an unresponsive one does not
/// delay the others. The threads end after this is dropped.
pub(crate) struct Sampler {
    members: Vec<NodeView>,
    polls: Receiver<Poll>,
    /// The time from which all threads count their intervals.
    origin: Instant,
}

impl Sampler {
    /// Makes `members` count, and returns once they and their gateways do. `options` are for the
    /// connections to them.
    ///
    /// # Errors
    /// Fails if no member accepts the request.
    pub(crate) fn start(members: Vec<NodeView>, options: &Options) -> Result<Self, Failure> {
        let (sender, polls) = mpsc::sync_channel(members.len());
        let origin = Instant::now();
        for (index, member) in members.iter().enumerate() {
            if !member.address.is_empty() {
                let mut options = options.clone().with_timeout(options.timeout.min(MAX_TIMEOUT));
                options.endpoints = vec![member.address.clone()];
                let (client, sender) = (Client::connect(options)?, sender.clone());
                thread::spawn(move || poll(index, &client, origin, &sender));
            }
        }
        drop(sender);
        let sampler = Self { members, polls, origin };
        sampler.warm_up()?;
        Ok(sampler)
    }

    /// Waits until each member that was reachable has failed or sent [`WARM_UP_RESPONSES`].
    fn warm_up(&self) -> Result<(), Failure> {
        let needed = |member: &NodeView| if member.status.is_ok() { WARM_UP_RESPONSES } else { 0 };
        let mut awaited: Vec<usize> = self.members.iter().map(needed).collect();
        let (mut has_succeeded, mut first_error) = (false, None);
        while awaited.iter().any(|count| *count > 0)
            && let Ok((index, result)) = self.polls.recv()
        {
            match result {
                Ok(_) => (has_succeeded, awaited[index]) = (true, awaited[index].saturating_sub(1)),
                Err(error) if std::mem::take(&mut awaited[index]) > 0 => {
                    first_error.get_or_insert(error);
                }
                Err(_) => {}
            }
        }
        first_error.filter(|_| !has_succeeded).map_or(Ok(()), |error| Err(error.into()))
    }

    /// Collects the reports of the next `seconds`.
    pub(crate) fn sample(&self, seconds: u64) -> Sample<'_> {
        // Start and end a sample halfway between two polls of the members, so that every sample
        // covers the same number of polls.
        let start = next_poll(self.origin, Instant::now()) - POLL_INTERVAL / 2;
        let end = start + Duration::from_secs(seconds);
        let mut responded_at = vec![None; self.members.len()];
        let mut sample = Sample::new(&self.members, seconds);
        while let Some(left) = end.checked_duration_since(Instant::now())
            && let Ok((index, result)) = self.polls.recv_timeout(left)
        {
            match result {
                Ok(reports) => {
                    responded_at[index] = Some(Instant::now());
                    sample.add(index, reports);
                }
                Err(error) => sample.on_failure(index, with_hint(&error).to_string()),
            }
        }
        for (index, at) in responded_at.into_iter().enumerate() {
            if at.is_some_and(|at| at + MAX_SILENCE < end) {
                sample.on_failure(index, "it has stopped responding".to_owned());
            }
        }
        sample
    }
}

/// Asks one member for its reports at every interval, until the receiver of `polls` is dropped.
fn poll(index: usize, client: &Client, origin: Instant, polls: &SyncSender<Poll>) {
    let mut after = None;
    loop {
        let result = client.load_reports(after).map(|reply| reply.value);
        after = result.as_ref().map_or(after, |reports| Some(reports.last));
        if polls.send((index, result)).is_err() {
            return;
        }
        let now = Instant::now();
        thread::sleep(next_poll(origin, now) - now);
    }
}

/// Returns the first time after `now` that is a whole number of intervals after `origin`.
fn next_poll(origin: Instant, now: Instant) -> Instant {
    let into_interval = now.duration_since(origin).as_nanos() % POLL_INTERVAL.as_nanos();
    now + POLL_INTERVAL - Duration::from_nanos(into_interval as u64)
}
