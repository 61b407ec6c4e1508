//! Tests the waiters of the Lock and Election services, at chosen points of their progress.

use std::time::Duration;

use anyhow::Result;
use kv_gateway::api::{
    CampaignRequest, Code, LockRequest, ObserveRequest, Response, Status, UnlockRequest,
};
use kv_gateway::call::{CallKey, Input};
use kvstore_client::{KeyRange, LeaseId, Range};
use kvstore_testkit::setup::{eventually, stop};
use rustix::process::Signal;

use super::super::{grant, kill};
use super::{Fixture, get, rejection};

/// The key of another client that holds the lock `job`.
const HOLDER: &str = "job/holder";

impl Fixture {
    /// Starts a service whose cluster has the leases 1 to 3.
    fn with_leases(limits: &[&str]) -> Result<Self> {
        let mut fixture = Self::with_limits(limits)?;
        for id in 1..=3 {
            let call = fixture.call(grant(id, 600));
            fixture.wait_for(call)??;
        }
        Ok(fixture)
    }

    fn lock(&mut self, lease: i64) -> CallKey {
        self.call(LockRequest { name: "job".into(), lease })
    }

    /// Calls `Lock`, and runs until it waits for its predecessor.
    fn join(&mut self, lease: i64) -> Result<CallKey> {
        let before = self.watches();
        let call = self.lock(lease);
        self.run_until(|fixture| fixture.watches() == before + 2)?;
        Ok(call)
    }

    fn watches(&self) -> usize {
        self.gauge("kv_gateway_watches")
    }

    pub(super) fn gauge(&self, name: &str) -> usize {
        let mut page = kvstore_process::Exposition::new("");
        self.service.write_metrics(self.clock.now(), &mut page);
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        page.finish().lines().find_map(value).expect("the gauge exists")
    }

    /// Runs until the service has a unary call, and then until it has none.
    fn finish_step(&mut self) -> Result<()> {
        let calls = |fixture: &Self| fixture.gauge("kv_gateway_calls_in_flight");
        assert!(calls(self) > 0);
        self.run_until(|fixture| calls(fixture) == 0)
    }

    fn queue(&self) -> Result<Vec<String>> {
        let pairs = self.native.range(Range::new(KeyRange::prefix("job/")))?.value.pairs;
        Ok(pairs.iter().map(|pair| pair.key.escape_ascii().to_string()).collect())
    }

    /// Returns the queue once all calls have ended and left it.
    fn final_queue(&mut self) -> Result<Vec<String>> {
        self.run_until(|fixture| fixture.service.is_idle())?;
        self.queue()
    }

    /// Calls `Lock`, and returns when a node has applied its write, but the service has not read
    /// the response.
    fn lock_unnoticed(&mut self, lease: i64) -> Result<CallKey> {
        let before = self.native.get(HOLDER)?.revision;
        let call = self.lock(lease);
        stop(&self.cluster, 0)?;
        self.run_until(|_| true)?;
        self.cluster.signal(0, Signal::CONT)?;
        eventually("the write", || {
            self.native.get(HOLDER).ok().filter(|reply| reply.revision > before)
        })?;
        Ok(call)
    }
}

/// Promise: Locks through the gateway.
#[test]
fn waiter_leaves_the_queue_however_it_ends() -> Result<()> {
    let mut fixture = Fixture::with_leases(&[])?;
    let before = fixture.native.get(HOLDER)?.revision;
    let unsent = fixture.lock(1);
    fixture.input(unsent, Input::Cancelled);
    assert!(fixture.service.is_idle());

    // This write takes the lock, which is free.
    let in_flight = fixture.lock_unnoticed(1)?;
    fixture.input(in_flight, Input::Cancelled);
    assert_eq!(fixture.final_queue()?, [""; 0]);
    assert_eq!(fixture.native.put(HOLDER, "")?.revision.0, before.0 + 3);

    let waiting = fixture.join(1)?;
    kill(&mut fixture.cluster, 0)?;
    fixture.input(waiting, Input::Cancelled);
    let without_leader = fixture.lock(2);
    fixture.run_until(|_| true)?;
    fixture.input(without_leader, Input::Cancelled);
    fixture.cluster.start(0)?;
    assert_eq!(fixture.final_queue()?, [HOLDER]);

    let stopped = fixture.join(1)?;
    fixture.timeout = Duration::from_millis(200);
    let overdue = fixture.lock(2);
    assert_eq!(fixture.wait_for(overdue)?.unwrap_err().code, Code::DEADLINE_EXCEEDED);
    fixture.service.shut_down(fixture.clock.now(), &mut fixture.callers);
    let late = fixture.lock(3);
    assert_eq!(fixture.final_queue()?, [HOLDER]);
    assert_eq!(
        fixture.callers.ended[4..],
        [stopped, late].map(|call| (call, Err(Status::STOPPED)))
    );
    assert_eq!(fixture.callers.responses.len(), 3, "only the grants have responses");
    Ok(())
}

#[test]
fn cancellation_spares_the_other_calls_with_the_same_lease() -> Result<()> {
    let mut fixture = Fixture::with_leases(&[])?;
    // The lock is held, and a repeated call is cancelled.
    let first = fixture.lock(1);
    fixture.wait_for(first)??;
    let repeated = fixture.lock_unnoticed(1)?;
    fixture.input(repeated, Input::Cancelled);
    assert_eq!(fixture.final_queue()?, ["job/1"]);

    // The call that created the key is cancelled after its retry has joined. Then the retry is
    // cancelled too.
    let first = fixture.join(2)?;
    let retry = fixture.join(2)?;
    fixture.input(first, Input::Cancelled);
    fixture.finish_step()?;
    assert_eq!(fixture.queue()?, ["job/1", "job/2"]);
    fixture.input(retry, Input::Cancelled);
    assert_eq!(fixture.final_queue()?, ["job/1"]);

    // The later of two calls is cancelled.
    let first = fixture.join(2)?;
    let second = fixture.join(2)?;
    fixture.input(second, Input::Cancelled);
    fixture.finish_step()?;
    fixture.native.delete("job/1")?;
    fixture.wait_for(first)??;
    assert_eq!(fixture.final_queue()?, ["job/2"]);
    Ok(())
}

#[test]
fn attempts_that_all_end_during_an_outage_leave_the_lock_free() -> Result<()> {
    let mut fixture = Fixture::with_leases(&[])?;
    kill(&mut fixture.cluster, 0)?;
    for _ in 0..3 {
        let attempt = fixture.lock(1);
        fixture.run_until(|_| true)?;
        fixture.input(attempt, Input::Cancelled);
    }
    fixture.cluster.start(0)?;
    assert_eq!(fixture.final_queue()?, [""; 0]);
    Ok(())
}

#[test]
fn stale_waiter_does_not_take_the_lock_again_after_its_retry_has_released_it() -> Result<()> {
    let mut fixture = Fixture::with_leases(&[])?;
    fixture.native.put(HOLDER, "")?;
    let stale = fixture.join(1)?;
    // This is what the retry does through another gateway.
    fixture.native.put("job/1", "")?;
    fixture.native.delete(HOLDER)?;
    let released = fixture.native.delete("job/1")?.revision;
    assert_eq!(
        fixture.wait_for(stale)?,
        Err(Status::new(Code::UNKNOWN, "mutex: session is expired"))
    );
    assert_eq!(fixture.native.get("job/1")?.revision, released);
    Ok(())
}

/// Promise: Locks through the gateway.
#[test]
fn waiter_fails_once_its_key_has_gone() -> Result<()> {
    let mut fixture = Fixture::with_leases(&[])?;
    let expired = Err(Status::new(Code::UNKNOWN, "mutex: session is expired"));
    fixture.native.put(HOLDER, "")?;
    let waiter = fixture.join(1)?;
    fixture.native.revoke_lease(LeaseId(1))?;
    assert_eq!(fixture.wait_for(waiter)?, expired);

    // The history has neither deletion, and a new key has the name of the first waiter's.
    let waiter = fixture.lock_unnoticed(2)?;
    fixture.native.delete(HOLDER)?;
    fixture.native.delete("job/2")?;
    fixture.native.compact(fixture.native.put("job/2", "")?.revision)?;
    assert_eq!(fixture.wait_for(waiter)?, expired);
    assert_eq!(fixture.final_queue()?, ["job/2"]);

    // A waiter whose key still exists is served after such a gap.
    let waiter = fixture.lock_unnoticed(3)?;
    fixture.native.delete("job/2")?;
    fixture.native.compact(fixture.native.put("other", "")?.revision)?;
    Ok(fixture.wait_for(waiter)??)
}

#[test]
fn waiters_have_a_share_and_are_served_without_watches() -> Result<()> {
    let mut fixture = Fixture::with_leases(&["waiters=256", "watches=1"])?;
    fixture.native.put(HOLDER, "")?;
    let waiter = fixture.lock(1);
    fixture.finish_step()?;
    let observers: Vec<_> =
        (0..225).map(|_| fixture.call(ObserveRequest { name: "other".into() })).collect();
    assert_eq!(fixture.callers.ended[3..], [(observers[224], rejection("waiters", 256))]);
    let unlock = fixture.call(UnlockRequest { key: HOLDER.into() });
    fixture.connection = 1;
    let other = fixture.call(CampaignRequest { name: "free".into(), lease: 2, value: "v".into() });
    [unlock, waiter, other].into_iter().try_for_each(|call| Ok(fixture.wait_for(call)??))
}

#[test]
fn one_connection_may_have_thousands_of_waiters() -> Result<()> {
    let mut fixture = Fixture::start()?;
    (0..5_000).for_each(|_| _ = fixture.lock(1));
    assert_eq!(fixture.callers.ended, []);
    Ok(())
}

#[test]
fn observer_that_stops_reading_gets_the_last_value_later() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let values = |fixture: &Fixture, call| -> Vec<u8> {
        let value = |response: &Response| match response {
            Response::Leader(leader) => leader.kv.as_ref().expect("it has a pair").value[0],
            other => panic!("{other:?}"),
        };
        fixture.callers.responses.get(&call).into_iter().flatten().map(value).collect()
    };
    fixture.native.put(HOLDER, [1])?;
    let observer = fixture.call(ObserveRequest { name: "job".into() });
    fixture.run_until(|fixture| values(fixture, observer) == [1])?;
    fixture.native.put(HOLDER, [2])?;
    fixture.run_until(|fixture| values(fixture, observer) == [1, 2])?;
    fixture.native.put(HOLDER, [3])?;
    fixture.block(observer, 0)?;
    fixture.native.put("job/next", [4])?;
    fixture.native.delete(HOLDER)?;
    let read = fixture.call(get(HOLDER));
    fixture.wait_for(read)??;
    assert_eq!(values(&fixture, observer), [1, 2]);
    fixture.unblock(observer);
    fixture.run_until(|fixture| values(fixture, observer).last() == Some(&4))
}
