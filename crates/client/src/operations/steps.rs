//! Turns an `async fn` that produces one item into a stream.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

type Step<T> = Pin<Box<dyn Future<Output = (T, Steps<T>)> + Send + Sync>>;

/// The rest of a stream: a future that returns the next item, and the steps after it. The stream
/// owns that future, so a caller that stops waiting loses no progress.
pub(super) struct Steps<T>(Option<Step<T>>);

impl<T> Steps<T> {
    pub(super) const END: Self = Self(None);

    pub(super) fn new(step: impl Future<Output = (T, Self)> + Send + Sync + 'static) -> Self {
        Self(Some(Box::pin(step)))
    }

    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<T>> {
        let Some(step) = &mut self.0 else { return Poll::Ready(None) };
        let (item, rest) = ready!(step.as_mut().poll(context));
        *self = rest;
        Poll::Ready(Some(item))
    }
}

impl<T> fmt::Debug for Steps<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps").field("has_ended", &self.0.is_none()).finish()
    }
}
