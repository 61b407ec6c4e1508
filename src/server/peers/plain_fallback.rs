//! Dials in plain text while a running cluster migrates to TLS.

use litemap::LiteMap;

use super::dialler::DialFailure;

/// Chooses between TLS and plain text for each dial.
#[derive(Debug)]
pub(super) struct PlainFallback {
    /// Whether this node accepts plain text in addition to TLS.
    takes_plain: bool,
    /// The address book entries whose next dial uses plain text, because a node without TLS closed
    /// the previous one. The value is whether the plain-text dial has connected.
    plain_next: LiteMap<usize, bool>,
}

impl PlainFallback {
    pub(super) fn new(takes_plain: bool) -> Self {
        Self { takes_plain, plain_next: LiteMap::new() }
    }

    /// Records that a dial to `entry` has connected. Returns whether it must use plain text.
    pub(super) fn on_connected(&mut self, entry: usize) -> bool {
        let Some(is_tried) = self.plain_next.get_mut(&entry) else { return false };
        *is_tried = true;
        true
    }

    /// Records a failed dial to `entry`, which decides whether the next dial uses TLS or plain
    /// text. If two TLS connections to the entry (a dial and a dial-back) fail together, the second
    /// failure does not undo the switch to plain text.
    pub(super) fn on_dial_failed(&mut self, entry: usize, failure: DialFailure) {
        // After a refused connection, try TLS first, because the node may restart with TLS enabled.
        if self.plain_next.get(&entry) == Some(&true) || failure == DialFailure::ConnectionRefused {
            self.plain_next.remove(&entry);
        } else if self.takes_plain && failure == DialFailure::ClosedEarly {
            self.plain_next.insert(entry, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_was_down_is_dialled_over_tls_first() {
        let mut fallback = PlainFallback::new(true);
        fallback.on_dial_failed(0, DialFailure::ClosedEarly);
        fallback.on_dial_failed(0, DialFailure::ConnectionRefused);
        assert!(fallback.plain_next.is_empty());
    }

    #[test]
    fn plain_text_is_tried_once_however_many_dials_over_tls_failed_together() {
        for together in 1..=3 {
            let mut fallback = PlainFallback::new(true);
            (0..together).for_each(|_| fallback.on_dial_failed(0, DialFailure::ClosedEarly));
            assert!(fallback.plain_next.contains_key(&0));
            assert!(fallback.on_connected(0));
            fallback.on_dial_failed(0, DialFailure::Rejected);
            assert!(fallback.plain_next.is_empty());
        }
    }
}
