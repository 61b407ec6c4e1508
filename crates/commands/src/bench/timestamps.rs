//! The time of sending that a put of `--op watch` carries in its value.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// The length of the timestamp at the start of each value: nanoseconds as hexadecimal digits.
pub(super) const TIMESTAMP_BYTES: usize = 16;

/// The origin of the timestamps.
pub(super) static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns `value` with its first [`TIMESTAMP_BYTES`] replaced by the current time.
pub(super) fn with_timestamp(value: &[u8]) -> Bytes {
    let timestamp = format!("{:0TIMESTAMP_BYTES$x}", ORIGIN.elapsed().as_nanos());
    [timestamp.as_bytes(), &value[TIMESTAMP_BYTES..]].concat().into()
}

pub(super) fn timestamp_of(value: &[u8]) -> Option<Duration> {
    let digits = str::from_utf8(value.get(..TIMESTAMP_BYTES)?).ok()?;
    u64::from_str_radix(digits, 16).ok().map(Duration::from_nanos)
}
