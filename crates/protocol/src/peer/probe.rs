//! The message with which members find out whether their links carry large messages.

use kvstore_core::wire::entry::Member;
use kvstore_core::wire::layout::{UpTo, layout};
use kvstore_core::wire::{Bytes, MAX_MEMBERS};

/// A probe of a link, or its echo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkProbe {
    /// Whether this is the response to a probe, which repeats its time and its padding.
    pub is_echo: bool,
    /// When the probe was sent, in nanoseconds on its sender's clock.
    pub sent_at: u64,
    /// Bytes without a meaning. A probe without any measures the round trip.
    pub padding: Bytes,
    /// In an echo, how many milliseconds padding has added to the sender's own probes of each link.
    pub delays: Vec<(Member, u64)>,
}

impl LinkProbe {
    /// The most padding in a probe, in bytes.
    pub const MAX_PADDING: usize = 256 << 10;
}

layout! {
    struct LinkProbe {
        is_echo, sent_at, padding: UpTo<{ LinkProbe::MAX_PADDING }>, delays: UpTo<MAX_MEMBERS>
    }
}
