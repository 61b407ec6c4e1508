//! Learns why `h2` has rejected a stream or a connection.
//!
//! `h2` resets a malformed stream without returning it, and its errors carry only a code such as
//! `PROTOCOL_ERROR`. The reason appears only in a `tracing` event, so this module subscribes to
//! those events while `h2` is polled.

use std::cell::RefCell;
use std::fmt::Debug;
use std::sync::LazyLock;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// How the messages about a caller's violations of HTTP/2 begin.
const PREFIXES: [&str; 3] = ["malformed", "stream error", "connection error"];

static DISPATCH: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Recorder));

thread_local! {
    /// The first violation during the current call to [`observe`].
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `poll`, and returns the first violation that `h2` has reported meanwhile.
pub(super) fn observe(poll: impl FnOnce()) -> Option<String> {
    tracing::dispatcher::with_default(&DISPATCH, poll);
    FIRST.take()
}

struct Recorder;

impl Subscriber for Recorder {
    /// Selects the debug events whose only field is a message. That excludes the frequent events
    /// for each frame, which have other fields. `tracing` caches the result, so the excluded events
    /// cost nothing.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() == Level::DEBUG
            && metadata.fields().iter().all(|field| field.name() == "message")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |_: &Field, message: &dyn Debug| {
            if FIRST.with_borrow(Option::is_none) {
                let text = format!("{message:?}");
                FIRST.set(PREFIXES.iter().any(|prefix| text.starts_with(prefix)).then_some(text));
            }
        });
    }

    // `enabled` selects no span, so the methods for spans do nothing.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
