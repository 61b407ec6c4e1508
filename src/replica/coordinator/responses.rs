//! Queues the responses and errors for clients.

use kvstore_protocol::client::{RequestError, RequestResult, ResponseBody, StoreError};

use super::Replica;
use crate::replica::transport::{Header, Waiter};

impl Replica {
    /// Returns the header of a response that reflects this node's current state.
    pub(super) fn header(&self) -> Header {
        Header {
            revision: self.state.revision(),
            index: self.state.index(),
            term: self.raft.term(),
        }
    }

    /// Queues a response that reflects this node's current state.
    pub(super) fn respond(&mut self, waiter: Waiter, body: ResponseBody) {
        self.responses.at(self.header()).respond(waiter, body);
    }

    /// Sends `body` unless its payload exceeds `max_bytes`, and adds its size to `work_bytes`.
    pub(super) fn respond_within(
        &mut self,
        waiter: Waiter,
        body: ResponseBody,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> RequestResult {
        let result_bytes = body.payload_bytes();
        *work_bytes += result_bytes as u64;
        if result_bytes > max_bytes && !body.is_error() {
            return Err(RequestError::Store(StoreError::ResultTooLarge));
        }
        self.respond(waiter, body);
        Ok(())
    }

    pub(super) fn reject(&mut self, waiter: Waiter, error: RequestError) {
        self.respond(waiter, ResponseBody::Error(error));
    }

    /// Rejects `waiters` with `LeadershipLost`, because this node can no longer determine whether
    /// their log entries will be committed.
    pub(super) fn reject_lost(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            self.membership.reconfiguration.take_notice(waiter);
            self.reject(waiter, RequestError::LeadershipLost);
        }
    }

    pub(super) fn not_leader(&self) -> RequestError {
        if self.raft.is_leader() && self.permissions().redirects_reads() {
            RequestError::NotLeader { term: self.raft.term(), leader: None }
        } else {
            self.membership.not_leader(&self.raft)
        }
    }
}
