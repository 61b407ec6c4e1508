//! Packs the changes of one watch into responses.

use kvstore_client::{Changes, Event, EventKind, Revision};
use prost::Message;

use crate::api::{self, EventType, ResponseHeader, WatchResponse};
use crate::call::{SharedEvents, SharedResponse};
use crate::service::convert;

/// The size up to which revisions share a response, and at which `fragment` splits one. Many gRPC
/// libraries reject a message above 4 MiB.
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

    /// Returns one response without a header, or several fragments if the batch is too large and
    /// `may_fragment`.
    pub(super) fn into_responses(self, watch_id: i64, may_fragment: bool) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        let mut events = Vec::new();
        let mut size = FragmentSize::default();
        let response =
            |events, fragment| WatchResponse { watch_id, events, fragment, ..Default::default() };
        for event in self.events.into_iter().map(to_api) {
            if may_fragment && size.begins_next(&event) {
                responses.push(response(std::mem::take(&mut events), true));
            }
            events.push(event);
        }
        responses.push(response(events, false));
        responses
    }
}

/// Like [`Batch::into_responses`], for the events of a large revision. Returns nothing if there are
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
    fn begins_next(&mut self, event: &api::Event) -> bool {
        let bytes = event.encoded_len();
        let is_full = self.0 > 0 && self.0 + bytes > RESPONSE_BYTES;
        self.0 = if is_full { bytes } else { self.0 + bytes };
        is_full
    }
}

pub(super) fn bytes_of(changes: &Changes) -> usize {
    changes.events.iter().map(Event::payload_bytes).sum()
}

pub(super) fn to_api(event: Event) -> api::Event {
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
