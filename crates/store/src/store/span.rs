//! Half-open intervals of keys, and sets of them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvstore_protocol::client::{KeyRange, RangeEnd};

/// The keys from `start` up to but excluding `end`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The first key.
    pub start: Bytes,
    /// The exclusive end.
    pub end: End,
}

/// The end of a [`Span`]. A later end is greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// The span ends just before this key.
    Before(Bytes),
    /// The span includes every key after its start.
    Unbounded,
}

impl End {
    /// Returns whether `key` lies before this end.
    pub fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < &end[..],
            End::Unbounded => true,
        }
    }
}

impl Span {
    /// Returns the span with the same keys as `keys`.
    pub fn of(keys: &KeyRange) -> Self {
        let end = match &keys.end {
            RangeEnd::Single => End::Before([&keys.start[..], &[0]].concat().into()),
            RangeEnd::Before(end) => End::Before(end.clone()),
            RangeEnd::Unbounded => End::Unbounded,
        };
        Self { start: keys.start.clone(), end }
    }

    /// Returns the same keys as a range of the protocol.
    pub fn to_range(&self) -> KeyRange {
        let end = match &self.end {
            End::Before(end) => RangeEnd::Before(end.clone()),
            End::Unbounded => RangeEnd::Unbounded,
        };
        KeyRange { start: self.start.clone(), end }
    }

    /// Returns whether `key` lies in the span.
    pub fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && self.end.is_after(key)
    }

    /// Returns the size of the two keys that delimit the span.
    pub fn bytes(&self) -> usize {
        self.start.len() + if let End::Before(end) = &self.end { end.len() } else { 0 }
    }
}

/// A set of keys, stored as spans.
///
/// Invariant: the spans are disjoint and not empty. The map leads from the start of each to its
/// end.
#[derive(Default)]
pub(crate) struct Spans(BTreeMap<Bytes, End>);

impl Spans {
    /// Returns the number of spans.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether a span contains `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.end_of_span(key).is_some()
    }

    /// Returns the end of the span that contains `key`, if there is such a span.
    pub(crate) fn end_of_span(&self, key: &[u8]) -> Option<&End> {
        let (_, end) =
            self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        end.is_after(key).then_some(end)
    }

    /// Adds `span` to the set. Calls `on_new` with each part that was not in the set yet, in key
    /// order.
    pub(crate) fn insert(&mut self, span: Span, mut on_new: impl FnMut(Span)) {
        if !span.end.is_after(&span.start) {
            return;
        }
        let first = match self.0.range::<Bytes, _>(..=&span.start).next_back() {
            Some((start, _)) if self.contains(&span.start) => start.clone(),
            _ => span.start.clone(),
        };
        // Merge the spans that overlap the new one into it. The new span's keys below `covered`
        // were already in the set, or have been passed to `on_new`.
        let mut covered = End::Before(span.start.clone());
        while let Some((start, _)) = self.0.range::<Bytes, _>(&first..).next()
            && span.end.is_after(start)
        {
            let start = start.clone();
            let end = self.0.remove(&start).expect("the span was just found");
            if let End::Before(gap) = std::mem::replace(&mut covered, end)
                && gap < start
            {
                on_new(Span { start: gap, end: End::Before(start) });
            }
        }
        let end = match covered {
            End::Before(start) if span.end.is_after(&start) => {
                on_new(Span { start, end: span.end.clone() });
                span.end
            }
            covered => covered,
        };
        self.0.insert(first, end);
    }

    /// Consumes the set and returns its spans in key order.
    pub(crate) fn into_spans(self) -> impl Iterator<Item = Span> {
        self.0.into_iter().map(|(start, end)| Span { start, end })
    }
}
