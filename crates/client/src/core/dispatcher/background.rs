//! The calls that a dispatcher makes by itself: lease renewals, refreshes of the member list, and
//! leader probes.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{MemberList, RequestBody, ResponseBody};
use kvstore_protocol::hello::MemberAddress;

use super::call::{Call, CallId, Pending};
use super::{CALM_HEDGE_DELAY, DEFAULT_TIMEOUT, Dispatcher};

/// The timeout of each member refresh and leader probe, and the minimum timeout of a lease renewal.
/// A call that fails is followed by another.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The schedule for asking a node for the current members.
///
/// A server hello also lists the members, but a connection can last for months. If all members are
/// replaced in that time, a client that relied on the hello would have no address left when the
/// connection ends.
#[derive(Debug)]
pub(super) struct MemberRefresh {
    interval: Duration,
    /// When the latest refresh began. Before the first refresh, when the first server hello
    /// arrived.
    last: Option<Instant>,
    is_running: bool,
}

impl MemberRefresh {
    pub(super) const NEVER: Self = Self { interval: Duration::MAX, last: None, is_running: false };

    pub(super) fn on_connected(&mut self, now: Instant) {
        self.last.get_or_insert(now);
    }

    fn next_due(&self) -> Instant {
        match self.last {
            Some(last) if !self.is_running => last + self.interval,
            _ => Instant::MAX,
        }
    }
}

impl Dispatcher {
    /// Makes the dispatcher ask for the current members once per `interval`, from its first
    /// connection on. By default it never does.
    pub fn set_member_refresh(&mut self, interval: Duration) {
        self.member_refresh.interval = interval;
    }

    /// Learns the addresses of the members in `list` that have joined, without waiting for the next
    /// refresh.
    pub(crate) fn add_members(&mut self, list: &MemberList) {
        for record in list.records().filter(|record| record.directory.is_some()) {
            self.known
                .add_member(&MemberAddress { id: record.id, address: record.address.clone() });
        }
    }

    /// Returns whether the dispatcher must be polled even while no caller is waiting for a result.
    /// For example, a dial that outlasts its call must still be completed, because a node does not
    /// wait long for the client hello. Likewise, a watch must notice that its node has failed.
    #[must_use]
    pub fn has_background_work(&self) -> bool {
        self.known.is_dialling()
            || self.known.has_overdue_dial()
            || !self.watches.is_empty()
            || self.leases.is_renewing()
            || self.member_refresh.is_running
    }

    /// Returns when the next lease renewal or refresh of the member list is due.
    pub(crate) fn next_background_call(&self) -> Instant {
        self.leases.next_due().min(self.member_refresh.next_due())
    }

    /// Starts renewing a lease whose grant was first sent at `sent`. The returned id identifies the
    /// lease to the methods below, until [`forget_lease`](Self::forget_lease).
    pub fn keep_lease(&mut self, id: LeaseId, ttl: Duration, sent: Instant) -> CallId {
        let call = self.calls.take_id();
        self.leases.insert(call, id, ttl, sent);
        call
    }

    /// Stops renewing a lease, and keeps its status.
    pub(super) fn stop_renewing(&mut self, lease: CallId) {
        self.cancel(lease);
        self.leases.stop(lease);
    }

    /// Stops renewing a lease, and discards its status.
    pub fn forget_lease(&mut self, lease: CallId) {
        self.cancel(lease);
        self.leases.remove(lease);
    }

    /// Starts the lease renewals and the refresh of the member list that are due.
    pub(super) fn begin_background_calls(&mut self, now: Instant) {
        while let Some((call, body, ttl)) = self.leases.next_call(now, || self.calls.take_id()) {
            // Slow disks can delay every renewal. One that takes half of the TTL still leaves time
            // for the next.
            let deadline = now + (ttl / 2).clamp(CALL_TIMEOUT, DEFAULT_TIMEOUT);
            self.begin_as(call, now, deadline, body);
        }
        if self.member_refresh.next_due() <= now {
            self.member_refresh.last = Some(now);
            self.member_refresh.is_running = true;
            let id = self.calls.take_id();
            let deadline = now + CALL_TIMEOUT;
            let refresh = Pending::new(id, Call::MemberRefresh, None, now, deadline, &self.known);
            self.calls.begin(refresh);
        }
    }

    /// Starts a leader probe, which is a `Members` request, if `pending` is due for one and none is
    /// running. The probe has no payload, so it is hedged without waiting for a large request to be
    /// sent. If the probe is redirected to a new leader, every call wakes.
    pub(super) fn probe_for_leader(&mut self, pending: &mut Pending, now: Instant) {
        if !pending.attempts.is_within_hedge_delay() {
            pending.probe_at = Instant::MAX;
        } else if pending.probe_at <= now {
            pending.probe_at = now + CALM_HEDGE_DELAY;
            if self.leader_probe.is_none() {
                self.leader_probe = Some(self.begin(now, now + CALL_TIMEOUT, RequestBody::Members));
            }
        }
    }

    /// Records the end of a refresh of the member list. `began` is when it started, and `response`
    /// is `None` if it failed.
    pub(super) fn on_member_refresh(&mut self, began: Instant, response: Option<ResponseBody>) {
        self.member_refresh.is_running = false;
        if let Some(ResponseBody::Status(status)) = response {
            self.known.learn(&status.members);
            self.cluster_clock.on_log_time(began, status.cluster_time);
        }
    }
}
