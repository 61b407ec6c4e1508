//! Tests how renewals share requests while the node takes long to commit them.

use kvstore_client::LeaseId;
use kvstore_client::nonblocking::{MAX_RENEWAL_REQUESTS, RequestBody};
use kvstore_protocol::client::RenewalResult;
use kvstore_protocol::client::users::AuthError;

use super::*;

const RENEWED: RenewalResult = RenewalResult::Renewed { ttl_ms: 21_000 };

impl Script {
    /// Sends renewals without giving the service a turn.
    fn renew(&mut self, stream: CallKey, ids: impl IntoIterator<Item = i64>) {
        for id in ids {
            let input = Input::Request(LeaseKeepAliveRequest { id }.into());
            self.service.on_input(self.now, stream, input, &mut self.callers);
        }
    }

    /// Renews all leases that the node has been asked to renew so far.
    fn commit_renewals(&mut self) {
        self.settle();
        let requests = std::mem::take(&mut self.node.lock().requests);
        for request in requests {
            let response = match &request.body {
                RequestBody::RenewLeases(batch) => {
                    ResponseBody::LeasesRenewed(batch.ids().map(|_| RENEWED).collect())
                }
                _ => ResponseBody::LeaseRenewed { ttl_ms: 21_000 },
            };
            self.node.lock().respond(&request, response);
        }
        self.settle();
    }

    /// Takes the lease and the TTL of each new response of `stream`.
    fn renewed(&mut self, stream: CallKey) -> Vec<(i64, i64)> {
        let responses = self.callers.responses.remove(&stream).unwrap_or_default();
        let lease_and_ttl = |response| match response {
            Response::LeaseGrant(renewed) => (renewed.id, renewed.ttl),
            other => panic!("{other:?}"),
        };
        responses.into_iter().map(lease_and_ttl).collect()
    }
}

#[test]
fn renewals_of_any_number_of_leases_and_streams_wait_for_at_most_one_earlier_commit() {
    for (streams, leases) in [(2, 10_000), (2_000, 1)] {
        let mut script = Script::start();
        let trickle = script.open(Method::LeaseKeepAlive);
        for _ in 0..MAX_RENEWAL_REQUESTS {
            script.request(trickle, LeaseKeepAliveRequest { id: 1 });
        }
        let streams: Vec<_> = (0..streams).map(|_| script.open(Method::LeaseKeepAlive)).collect();
        streams.iter().for_each(|stream| script.renew(*stream, 1..=leases));
        script.commit_renewals();
        script.commit_renewals();
        let expected: Vec<_> = (1..=leases).map(|id| (id, 21)).collect();
        assert!(streams.into_iter().all(|stream| script.renewed(stream) == expected));
        assert!(script.callers.ever_paused.is_empty());
    }
}

#[test]
fn stream_that_is_denied_or_cancelled_does_not_affect_the_others_in_its_batch() {
    let mut script = Script::start();
    let streams = [(); 4].map(|()| script.open(Method::LeaseKeepAlive));
    streams.iter().zip(1..).for_each(|(stream, id)| script.renew(*stream, [id]));
    script.settle();
    let [batch] = script.received();
    let [cancelled, denied, healthy, expired] = streams;
    script.input(cancelled, Input::Cancelled);
    let results = vec![RENEWED, RenewalResult::Skipped, RENEWED, RenewalResult::NotFound];
    script.respond(&batch, ResponseBody::LeasesRenewed(results));
    assert_eq!([healthy, expired].map(|stream| script.renewed(stream)), [[(3, 21)], [(4, 0)]]);
    let [alone] = script.received();
    assert_eq!(alone.body, RequestBody::RenewLease { id: LeaseId(2) });
    script.respond(&alone, ResponseBody::Error(AuthError::DENIED.into()));
    assert!(script.callers.ended.keys().eq([&denied]));
}

#[test]
fn stream_that_floods_is_paused_and_others_are_not() {
    let mut script = Script::start();
    let [greedy, modest] = [(); 2].map(|()| script.open(Method::LeaseKeepAlive));
    script.renew(greedy, 1..=1 << 18);
    script.renew(modest, 1..=100);
    assert_eq!(script.callers.ever_paused, [greedy]);
}
