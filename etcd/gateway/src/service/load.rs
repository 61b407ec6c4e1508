//! What the server needs from the service to report the load for `kv_client top`: the users of
//! tokens, the open watches, and the connections to the nodes.

use std::sync::Arc;

use kvstore_client::unstable::dispatcher::LinkId;
use kvstore_protocol::client::load::LoadReport;
use kvstore_protocol::client::users::Secret;

use super::Service;
use crate::call::CallKey;

impl Service {
    /// Declares to the nodes that this gateway counts the load of its own callers, so that the
    /// nodes do not count its requests a second time. Call it before the first turn.
    pub(crate) fn declare_gateway(&mut self) {
        self.is_declared = true;
        self.cluster.declare_gateway(self.is_first);
    }

    /// Takes the connection of a node that has asked for a report. Only the first loop is asked.
    pub(crate) fn take_report_request(&mut self) -> Option<LinkId> {
        self.cluster.driver.dispatcher.take_report_request()
    }

    /// Queues `report` for the node at `link`. The next turn sends it.
    pub(crate) fn send_report(&mut self, link: LinkId, report: &LoadReport) {
        self.cluster.driver.dispatcher.send_report(link, report);
    }

    /// Returns the user of `token`, if the nodes have accepted it.
    pub(crate) fn user_of(&self, token: &Secret) -> Option<Arc<str>> {
        self.cluster.known().verdicts.user_of(token)
    }

    /// Returns the start of the keys of the watch `id` on the stream `call`, unless it has ended.
    pub(crate) fn watched_key(&self, call: CallKey, id: i64) -> Option<&[u8]> {
        self.basic.watches.first_key(call, id)
    }

    /// Returns the call, the id and the first watched key of each watch that comes after `last`, in
    /// order. If `last` is `None`, returns all watches.
    pub(crate) fn watches_after(
        &self,
        last: Option<(CallKey, i64)>,
    ) -> impl Iterator<Item = ((CallKey, i64), &[u8])> {
        self.basic.watches.after(last)
    }
}
