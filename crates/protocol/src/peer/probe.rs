//! The message with which members find out whether their links carry large messages.

use kvstore_wire::entry::Member;
use kvstore_wire::layout::{UpTo, layout};
use kvstore_wire::{Bytes, MAX_MEMBERS};

/// A probe of a link, or its echo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkProbe {
    /// Whether this is the response to a probe. The response repeats the probe's `sent_at` and
    /// `padding`.
    pub is_echo: bool,
    /// When the probe was sent, in nanoseconds on its sender's clock.
    pub sent_at: u64,
    /// Filler bytes that make the probe large. A probe without padding measures the round trip.
    pub padding: Bytes,
    /// In an echo, the sender's results for its link to each member, in milliseconds:
    /// [`DROPPED_MS`](Self::DROPPED_MS) if a padded probe has not been echoed, and otherwise 0.
    pub delays: Vec<(Member, u64)>,
}

impl LinkProbe {
    /// The padding of a large probe, in bytes. It fills a jumbo frame.
    pub const PADDING: usize = 10_000;
    /// The delay from which a padded probe counts as dropped, in milliseconds.
    pub const DROPPED_MS: u64 = 2_000;
}

layout! {
    struct LinkProbe {
        is_echo, sent_at, padding: UpTo<{ LinkProbe::PADDING }>, delays: UpTo<MAX_MEMBERS>
    }
}
