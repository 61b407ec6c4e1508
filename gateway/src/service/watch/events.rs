//! Packs the changes of one watch into responses.

use kvstore::client::{Changes, Event, EventKind, Revision};

use crate::api::{self, EventType, WatchResponse};
use crate::service::convert;

/// The size up to which revisions share a response, and at which `fragment` splits one. Many gRPC libraries reject a
/// message above 4 MiB.
const RESPONSE_BYTES: usize = 1 << 20;

/// Consecutive whole revisions of one watch.
#[derive(Default)]
pub(super) struct Batch {
    events: Vec<Event>,
    bytes: usize,
    /// The revision of the last event, or `None` if the batch is empty.
    pub(super) last: Option<Revision>,
}

impl Batch {
    /// Returns whether the batch still fits in one response after adding `changes`.
    pub(super) fn has_capacity_for(&self, changes: &Changes) -> bool {
        self.bytes + bytes_of(changes) <= RESPONSE_BYTES
    }

    pub(super) fn push(&mut self, changes: Changes) {
        self.bytes += bytes_of(&changes);
        self.last = Some(changes.revision);
        self.events.extend(changes.events);
    }

    /// Returns one response without a header, or several fragments if the batch is too large and `may_fragment`.
    pub(super) fn into_responses(self, watch_id: i64, may_fragment: bool) -> Vec<WatchResponse> {
        let (mut responses, mut events, mut bytes) = (Vec::new(), Vec::new(), 0);
        for event in self.events {
            if may_fragment && !events.is_empty() && bytes + event.payload_bytes() > RESPONSE_BYTES {
                let events = std::mem::take(&mut events);
                responses.push(WatchResponse {
                    watch_id,
                    events,
                    fragment: true,
                    ..WatchResponse::default()
                });
                bytes = 0;
            }
            bytes += event.payload_bytes();
            events.push(to_api(event));
        }
        responses.push(WatchResponse { watch_id, events, ..WatchResponse::default() });
        responses
    }
}

fn bytes_of(changes: &Changes) -> usize {
    changes.events.iter().map(Event::payload_bytes).sum()
}

fn to_api(event: Event) -> api::Event {
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    api::Event {
        r#type: kind as i32,
        kv: Some(convert::key_value(event.pair)),
        prev_kv: event.previous.map(convert::key_value),
    }
}
