//! Half-open intervals of keys, and sets of them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvstore_core::wire::client::{KeyRange, RangeEnd};

/// The keys from `start` up to but excluding `end`. An `end` of `None` is after every key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) start: Bytes,
    pub(crate) end: Option<Bytes>,
}

impl Span {
    /// Returns the span with the same keys as `keys`.
    pub(crate) fn of(keys: &KeyRange) -> Self {
        let end = match &keys.end {
            RangeEnd::Single => Some([&keys.start[..], &[0]].concat().into()),
            RangeEnd::Before(end) => Some(end.clone()),
            RangeEnd::Unbounded => None,
        };
        Self { start: keys.start.clone(), end }
    }

    /// Returns whether `key` is before the end of the span.
    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// A set of keys, stored as spans.
///
/// Invariant: the spans are disjoint and not empty. The map leads from the start of each to its end.
#[derive(Debug, Default)]
pub(crate) struct Spans(BTreeMap<Bytes, Option<Bytes>>);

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
    pub(crate) fn end_of_span(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let (_, end) = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        end.as_deref().is_none_or(|end| key < end).then_some(end)
    }

    /// Adds `span` to the set. Calls `on_new` with each part that was not in the set yet, in key order.
    pub(crate) fn insert(&mut self, span: Span, mut on_new: impl FnMut(Span)) {
        if !span.ends_after(&span.start) {
            return;
        }
        let first = match self.0.range::<Bytes, _>(..=&span.start).next_back() {
            Some((start, _)) if self.contains(&span.start) => start.clone(),
            _ => span.start.clone(),
        };
        // The spans that overlap the new one are merged into it. The keys below `covered` are dealt with.
        let mut covered = Some(span.start.clone());
        while let Some((start, _)) = self.0.range::<Bytes, _>(&first..).next()
            && span.ends_after(start)
        {
            let start = start.clone();
            let end = self.0.remove(&start).expect("the span was just found");
            if let Some(gap) = std::mem::replace(&mut covered, end).filter(|gap| *gap < start) {
                on_new(Span { start: gap, end: Some(start) });
            }
        }
        let end = match covered {
            Some(start) if span.ends_after(&start) => {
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
