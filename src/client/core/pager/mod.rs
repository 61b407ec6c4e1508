//! Assembles a result that does not fit in one response.

mod range;

pub(in crate::client) use self::range::RangePager;
use super::session::Completion;
use super::{Error, Reply};
use crate::wire::client::{Range, RequestBody, ResponseBody, StoreError};

/// How often a read starts again because the revision of its first response is no longer available.
const MAX_RESTARTS: u32 = 3;

/// Reads a result of any size, with as many requests as that takes. It does no I/O: send its
/// [`request`](Self::request) and pass the result to [`on_result`](Self::on_result), until that returns the whole
/// response.
///
/// All pairs of a result come from one state of the store. For a range with a limit, the pager holds at most
/// twice that many pairs and one page.
#[derive(Debug)]
pub struct Pager {
    state: RangePager,
    /// The header of the first response, which becomes that of the whole result.
    first: Option<Reply<()>>,
    restarts: u32,
}

impl Pager {
    /// Creates a pager whose result is a [`ResponseBody::Range`] with all pairs that `range` selects.
    #[must_use]
    pub fn range(range: Range) -> Self {
        Self { state: RangePager::new(range), first: None, restarts: 0 }
    }

    /// Returns the next request. With `stale`, a node serves it from its local state, which may be out of date.
    /// Only [`on_result`](Self::on_result) changes it, so a response may be discarded and requested again.
    #[must_use]
    pub fn request(&self, stale: bool) -> RequestBody {
        RequestBody::Range { range: self.state.next_page(), stale }
    }

    /// Returns the size of the part of the result that the pager holds, in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.state.held_bytes()
    }

    /// Handles the result of [`request`](Self::request). Returns the whole response, or `None` if that needs
    /// another request. The pager must not be used after a response or an error.
    ///
    /// # Errors
    /// The error of the request, unless other requests can avoid it. [`Error::Busy`] if the history dropped the
    /// revision of four attempts in a row.
    pub fn on_result(&mut self, result: Result<Completion, Error>) -> Result<Option<Completion>, Error> {
        match self.advance(result) {
            // The caller may not have named that revision. A future one comes from a lagging node, in a stale read.
            Err(Error::Store(StoreError::Compacted { .. } | StoreError::FutureRevision { .. }))
                if self.first.is_some() =>
            {
                self.restart().map(|()| None)
            }
            body => Ok(body?.and_then(|body| Some(self.first.take()?.map(|()| body)))),
        }
    }

    fn advance(&mut self, result: Result<Completion, Error>) -> Result<Option<ResponseBody>, Error> {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.state.on_error(error).map(|()| None),
        };
        self.first.get_or_insert(reply.header());
        let ResponseBody::Range(page) = reply.value else { return Err(Error::unexpected_result()) };
        self.state.on_page(reply.revision, page)?;
        Ok(self.state.is_done().then(|| ResponseBody::Range(self.state.take())))
    }

    fn restart(&mut self) -> Result<(), Error> {
        if self.restarts == MAX_RESTARTS {
            return Err(Error::Busy("the history was compacted while the result was being read".into()));
        }
        *self = Self { restarts: self.restarts + 1, ..Self::range(self.state.range().clone()) };
        Ok(())
    }
}
