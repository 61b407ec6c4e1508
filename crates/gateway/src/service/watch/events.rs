//! Packs the changes of one watch into responses.

use kvstore_client::{Changes, Event, EventKind, Revision};

use crate::api::{self, EventType, ResponseHeader, WatchResponse};
use crate::call::{EncodedEvent, SharedEvents, SharedResponse};
use crate::service::convert;

/// The size up to which revisions share a response, and at which `fragment` splits one. Many gRPC
/// libraries reject a message above 4 MiB.
const RESPONSE_BYTES: usize = 1 << 20;

/// Consecutive whole revisions of one watch.
#[derive(Default)]
pub(super) struct Batch {
    events: Vec<EncodedEvent>,
    bytes: usize,
    /// The revision of the last event, or `None` if the batch is empty.
    pub(super) last: Option<Revision>,
}

impl Batch {
    /// Adds the `events` of `revision`. If they do not fit in one response with the earlier ones,
    /// returns those as a batch of their own.
    pub(super) fn push(
        &mut self,
        revision: Revision,
        events: impl Iterator<Item = EncodedEvent>,
    ) -> Option<Self> {
        let start = self.events.len();
        self.events.extend(events);
        let bytes: usize = self.events[start..].iter().map(|event| event.bytes().len()).sum();
        if bytes > 0 && start > 0 && self.bytes + bytes > RESPONSE_BYTES {
            let events = self.events.split_off(start);
            return Some(std::mem::replace(self, Self { events, bytes, last: Some(revision) }));
        }
        self.bytes += bytes;
        self.last = (bytes > 0).then_some(revision).or(self.last);
        None
    }

    /// Passes one response with this `head` to `send`, or several fragments if the batch is too
    /// large and `may_fragment`.
    pub(super) fn send(
        self,
        head: WatchResponse,
        may_fragment: bool,
        mut send: impl FnMut(SharedResponse<Vec<EncodedEvent>>),
    ) {
        let mut events = self.events;
        if may_fragment && self.bytes > RESPONSE_BYTES {
            let mut size = FragmentSize::default();
            for event in std::mem::take(&mut events) {
                if size.begins_next(&event) {
                    let head = WatchResponse { fragment: true, ..head.clone() };
                    send(SharedResponse { head, events: std::mem::take(&mut events) });
                }
                events.push(event);
            }
        }
        send(SharedResponse { head, events });
    }
}

/// Like [`Batch::send`], for the events of a large revision. Returns nothing if there are
/// none.
pub(super) fn shared_responses(
    watch_id: i64,
    header: Option<ResponseHeader>,
    mut events: SharedEvents,
    may_fragment: bool,
) -> Vec<SharedResponse> {
    let head = |fragment| WatchResponse {
        header: header.clone(),
        watch_id,
        fragment,
        ..Default::default()
    };
    let mut responses = Vec::new();
    let mut rest = events.clone();
    let mut size = FragmentSize::default();
    while may_fragment && let Some(event) = rest.next() {
        if size.begins_next(&event) {
            let mut fragment = events.clone();
            let index = rest.indexes.start - 1;
            fragment.indexes.end = index;
            events.indexes.start = index;
            responses.push(SharedResponse { head: head(true), events: fragment });
        }
    }
    if events.clone().next().is_some() {
        responses.push(SharedResponse { head: head(false), events });
    }
    responses
}

/// The bytes of the events in the current fragment.
#[derive(Default)]
struct FragmentSize(usize);

impl FragmentSize {
    /// Adds `event`, and returns whether it is the first of a further fragment.
    fn begins_next(&mut self, event: &EncodedEvent) -> bool {
        let bytes = event.bytes().len();
        let is_full = self.0 > 0 && self.0 + bytes > RESPONSE_BYTES;
        self.0 = if is_full { bytes } else { self.0 + bytes };
        is_full
    }
}

pub(super) fn bytes_of(changes: &Changes) -> usize {
    changes.events.iter().map(Event::payload_bytes).sum()
}

pub(super) fn encode(event: Event) -> EncodedEvent {
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    api::Event {
        r#type: kind as i32,
        kv: Some(convert::key_value(event.pair)),
        prev_kv: event.previous.map(convert::key_value),
    }
    .into()
}
