//! Finds out when a node won an election.
//!
//! The node's log output cannot show that precisely. A node logs at the end of a turn, and the line
//! then passes through two threads and a pipe, so a response to a client can overtake it. The event
//! stream of the live view has the time of the event itself.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use kvstore_local_cluster::{Cluster, LogLine, TIMEOUT};
use serde_json::Value;

/// Returns the time at which a node won the election that it reports in `line`, an `elected leader`
/// line.
///
/// # Errors
/// Fails if the node cannot be reached, or does not report that election within [`TIMEOUT`].
pub(super) fn won_at(cluster: &Cluster, line: &LogLine) -> Result<SystemTime> {
    let term = line.text.split(' ').find_map(|word| word.strip_prefix("term="));
    let term: u64 = term.context("the log line of an election has no term")?.parse()?;

    let endpoint = cluster.endpoint(line.node);
    let mut stream = TcpStream::connect(&endpoint).context("cannot connect to the new leader")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET /events HTTP/1.1\r\nHost: {endpoint}\r\n\r\n")?;

    // The stream starts with the steps of past elections, and never ends.
    let deadline = Instant::now() + TIMEOUT;
    for text in BufReader::new(stream).lines().take_while(|_| Instant::now() < deadline) {
        let text = text.context("cannot read the events of the new leader")?;
        let Some(data) = text.strip_prefix("data: ") else { continue };
        let step: Value = serde_json::from_str(data)?;
        if step["what"] == "elected" && step["term"] == term {
            let micros = step["at_us"].as_u64().context("the event of an election has no time")?;
            return Ok(SystemTime::UNIX_EPOCH + Duration::from_micros(micros));
        }
    }
    bail!("the node at {endpoint} did not report its election in term {term}")
}
