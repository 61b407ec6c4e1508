//! Assembles a result that does not fit in one response: a range, the results of a transaction, or
//! the keys of a lease.

mod range;
mod txn;

use std::ops::ControlFlow;

use bytes::Bytes;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    KeyValue, Operation, Outcome, Range, RequestBody, ResponseBody, StoreError, Txn,
};

pub(crate) use self::range::RangePager;
use self::range::successor;
use self::txn::TxnPager;
use super::dispatcher::{CallResult, Completion};
use super::{Error, Rejection, Reply};
use crate::core::Result;

/// How many times a read may start again because the revision of its first response is no longer
/// available.
const MAX_RESTARTS: u32 = 3;

/// Reads a result of any size, with as many requests as that takes. It does no I/O: send its
/// [`request`](Self::request) and pass the result to [`on_result`](Self::on_result), until that
/// returns the whole response.
///
/// The assembled response is what a node would send if it limited neither the size of a response
/// nor the work per request. For a range with a limit, the pager holds at most twice that many
/// pairs, plus one page.
#[derive(Debug)]
pub struct Pager {
    state: State,
    /// The header of the first response, which becomes that of the whole result.
    first: Option<Reply<()>>,
    restarts: u32,
    /// Whether the caller has taken pairs, so that the read cannot start again at another revision.
    is_committed: bool,
}

#[derive(Debug)]
enum State {
    /// A range. It has a pager once a node has responded with less than its whole result.
    Range { range: Range, pager: Option<Box<RangePager>> },
    /// A read-only transaction. It has a pager once a node has responded with an `Outline`, which
    /// describes results that are too large for one response.
    Read { txn: Txn, pager: Option<Box<TxnPager>> },
    /// A transaction that has been applied, with the `cached` flag of its
    /// [`ResponseBody::Written`].
    Written { pager: Box<TxnPager>, cached: bool },
    /// A lease, with the keys that have been listed and their size in bytes.
    Lease { id: LeaseId, keys_from: Option<Bytes>, keys: Vec<Bytes>, bytes: usize },
}

impl Pager {
    /// Creates a pager whose response is a [`ResponseBody::Range`] with all pairs that `range`
    /// selects.
    #[must_use]
    pub fn range(range: Range) -> Self {
        Self::new(State::Range { range, pager: None })
    }

    /// Creates a pager whose response is the [`ResponseBody::Txn`] of the read-only `txn`.
    #[must_use]
    pub fn read_only(txn: Txn) -> Self {
        Self::new(State::Read { txn, pager: None })
    }

    /// Creates a pager whose response is a [`ResponseBody::Lease`], with all keys of the lease if
    /// `keys` is set. Its pages have no common revision, so a key that is attached or detached
    /// meanwhile may or may not be listed.
    #[must_use]
    pub fn lease(id: LeaseId, keys: bool) -> Self {
        Self::new(State::Lease { id, keys_from: keys.then(Bytes::new), keys: Vec::new(), bytes: 0 })
    }

    /// Handles the `response` to a write of `operation`. If the outcome is an [`Outcome::Outline`],
    /// whose results must still be fetched, returns a pager that reads them. Otherwise returns the
    /// whole response.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the `Outline` does not match the operation.
    pub fn after_write(
        operation: &Operation,
        response: Completion,
    ) -> Result<ControlFlow<Completion, Self>> {
        let header = response.header();
        let ResponseBody::Written { outcome: Outcome::Outline(outline), cached } = response.value
        else {
            return Ok(ControlFlow::Break(response));
        };
        let Operation::Txn(txn) = operation else { return Err(Error::unexpected_result()) };
        let mut state =
            State::Written { pager: TxnPager::new(txn, outline, header.revision)?.into(), cached };
        Ok(match state.take() {
            Some(body) => ControlFlow::Break(header.with_value(body)),
            None => ControlFlow::Continue(Self { first: Some(header), ..Self::new(state) }),
        })
    }

    fn new(state: State) -> Self {
        Self { state, first: None, restarts: 0, is_committed: false }
    }

    /// Returns the next request, which never changes the store. With `stale`, a node reads pairs
    /// from its local state, which may be out of date. A response may be discarded and requested
    /// again.
    #[must_use]
    pub fn request(&self, stale: bool) -> RequestBody {
        match &self.state {
            State::Range { range, pager: None } => {
                RequestBody::Range { range: range.clone(), stale }
            }
            State::Range { pager: Some(pager), .. } => pager.request(stale),
            State::Read { txn, pager: None } => RequestBody::Read { txn: txn.clone(), stale },
            State::Read { pager: Some(pager), .. } | State::Written { pager, .. } => {
                RequestBody::ResultPage { range: pager.next_page(), stale }
            }
            State::Lease { id, keys_from, .. } => {
                RequestBody::LeaseInfo { id: *id, keys_from: keys_from.clone() }
            }
        }
    }

    /// Returns the size of the part of the result that the pager holds, in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        match &self.state {
            State::Range { pager, .. } => pager.as_ref().map_or(0, |pager| pager.held_bytes()),
            State::Read { pager, .. } => pager.as_ref().map_or(0, |pager| pager.held_bytes()),
            State::Written { pager, .. } => pager.held_bytes(),
            State::Lease { bytes, .. } => *bytes,
        }
    }

    /// Takes the next pairs of a [range](Self::range), if any are known before it is complete. The
    /// whole response then omits them. The read stays at their revision, and fails with
    /// [`StoreError::Compacted`] if the history drops it.
    pub fn take_pairs(&mut self) -> Option<Vec<KeyValue>> {
        let State::Range { pager: Some(pager), .. } = &mut self.state else { return None };
        self.is_committed |= pager.has_output();
        pager.has_output().then(|| pager.take().pairs)
    }

    /// Returns [`Error::ResultsLost`] if this pager reads the results of a write. A caller that
    /// gives up on it must report that error, because any other would say that the write was not
    /// applied.
    #[must_use]
    pub fn results_lost(&self) -> Option<Error> {
        if let State::Written { pager, .. } = &self.state { Some(pager.lost()) } else { None }
    }

    /// Handles the result of [`request`](Self::request). Returns the whole response, or `None` if
    /// that needs another request. The pager must not be used after a response or an error.
    ///
    /// # Errors
    /// After a write, the only error is [`Error::ResultsLost`]. A read returns the error of its
    /// request, unless the pager can continue with different requests. It returns
    /// [`Rejection::Busy`] if four attempts in a row failed because their revision was compacted.
    pub fn on_result(&mut self, result: CallResult) -> Result<Option<Completion>> {
        if let Ok(reply) = &result {
            self.first.get_or_insert(reply.header());
        }
        match self.state.on_result(result).map_err(|error| self.results_lost().unwrap_or(error)) {
            // Only a stale read from a lagging node lacks the revision of an earlier page.
            Err(Error::Store(StoreError::FutureRevision { .. })) if self.is_committed => {
                Err(Error::NoLeader)
            }
            // The first page's revision is unavailable, so start again: the caller may not have
            // asked for that revision. `FutureRevision` occurs if a stale read reaches a lagging
            // node.
            Err(Error::Store(StoreError::Compacted { .. } | StoreError::FutureRevision { .. }))
                if self.first.is_some() && !self.is_committed =>
            {
                self.restart().map(|()| None)
            }
            body => Ok(body?.and_then(|body| Some(self.first.take()?.with_value(body)))),
        }
    }

    fn restart(&mut self) -> Result<()> {
        if self.restarts == MAX_RESTARTS {
            let message = "the history was compacted while the result was being read";
            return Err(Rejection::Busy.error(message));
        }
        self.first = None;
        self.restarts += 1;
        match &mut self.state {
            State::Range { pager, .. } => *pager = None,
            State::Read { pager, .. } => *pager = None,
            State::Written { .. } | State::Lease { .. } => return Err(Error::unexpected_result()),
        }
        Ok(())
    }
}

impl State {
    /// Handles the result of the next request, and returns the whole response if it is complete.
    fn on_result(&mut self, result: CallResult) -> Result<Option<ResponseBody>> {
        match self {
            State::Range { range, pager } => match result {
                Ok(Reply { value: ResponseBody::Range(whole), .. })
                    if pager.is_none() && !whole.more =>
                {
                    return Ok(Some(ResponseBody::Range(whole)));
                }
                _ => pager
                    .get_or_insert_with(|| RangePager::new(range.clone()).into())
                    .on_result(result)?,
            },
            State::Read { pager: Some(pager), .. } | State::Written { pager, .. } => {
                pager.on_result(result)?
            }
            State::Read { txn, pager } => match result? {
                Reply { value: ResponseBody::Outline(outline), revision, .. } => {
                    *pager = Some(TxnPager::new(txn, outline, revision)?.into());
                }
                whole => return Ok(Some(whole.value)),
            },
            State::Lease { keys_from, keys, bytes, .. } => match result?.value {
                ResponseBody::Lease(Some(mut page)) => {
                    *bytes +=
                        page.keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum::<usize>();
                    let next = page.keys.last().map(|last| successor(last));
                    keys.append(&mut page.keys);
                    if !page.more {
                        page.keys = std::mem::take(keys);
                        return Ok(Some(ResponseBody::Lease(Some(page))));
                    }
                    *keys_from = Some(next.ok_or_else(Error::unexpected_result)?);
                }
                ended => return Ok(Some(ended)),
            },
        }
        Ok(self.take())
    }

    /// Takes the whole response if all of its pairs have been read.
    fn take(&mut self) -> Option<ResponseBody> {
        match self {
            State::Range { pager, .. } => pager
                .take_if(|pager| pager.is_done())
                .map(|mut done| ResponseBody::Range(done.take())),
            State::Read { pager, .. } => pager.as_mut()?.take().map(ResponseBody::Txn),
            State::Written { pager, cached } => Some(ResponseBody::Written {
                outcome: Outcome::Txn(pager.take()?),
                cached: *cached,
            }),
            State::Lease { .. } => None,
        }
    }
}
