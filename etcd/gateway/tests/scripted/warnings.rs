//! Tests what the gateway does with a node's warnings.

use kv_gateway::api::{AlarmMember, AlarmRequest, AlarmType, PutRequest, StatusRequest};
use kvstore_client::NodeId;
use kvstore_protocol::client::{Warning, WarningKind};
use kvstore_testkit::logged::logged;

use super::*;

impl Script {
    fn warn(&mut self, kind: WarningKind, member: u64, message: &str) {
        self.node.lock().warnings =
            vec![Warning { kind, member: NodeId(member), message: message.into() }];
    }

    fn call(&mut self, request: Request) -> CallKey {
        let call = self.open(request.method());
        self.request(call, request);
        self.wait_until(|script| script.callers.ended.contains_key(&call));
        call
    }

    /// Completes a renewal, which shows that the cluster serves.
    fn commit(&mut self) {
        let stream = self.open(Method::LeaseKeepAlive);
        self.request(stream, LeaseKeepAliveRequest { id: 1 });
        let [renewal] = self.received();
        self.respond(&renewal, ResponseBody::LeaseRenewed { ttl_ms: 10_000 });
    }

    fn status_errors(&mut self) -> Vec<String> {
        let call = self.call(StatusRequest {}.into());
        let [Response::Status(status)] = &self.callers.responses[&call][..] else {
            panic!("no status")
        };
        status.errors.clone()
    }
}

#[test]
fn slow_member_is_named_in_the_log_but_is_no_error_of_the_endpoint() {
    let mut script = Script::start();
    script.warn(WarningKind::Slow, 2, "node 2 is slow");
    let put = PutRequest { key: "colour".into(), value: "secret".into(), ..PutRequest::default() };
    let lines = logged("", || _ = script.call(put.into()));
    let count = |expected: &str| lines.iter().filter(|line| *line == expected).count();
    assert_eq!(count("the cluster reports: node 2 is slow"), 1, "{lines:?}");
    let slow_call = "slow call: Put \"colour\" from an unknown address failed after 7000 ms (queue \
         0, cluster 7000), request 12 bytes, result 0 bytes; node 2 is slow";
    assert_eq!(count(slow_call), 1, "{lines:?}");
    let mut page = kvstore_process::Exposition::new("");
    script.service.write_metrics(script.now, &mut page);
    let page = page.finish();
    let slow: Vec<_> =
        page.lines().filter(|line| line.starts_with("kv_gateway_slow_member")).collect();
    assert_eq!(slow, [format!("kv_gateway_slow_member{{member=\"{}\"}} 1", NodeId(2))]);
    assert!(script.status_errors().is_empty() && !script.service.is_corrupt(script.now));
}

#[test]
fn corrupt_member_has_an_alarm_until_its_warning_ends() {
    let mut script = Script::start();
    script.warn(WarningKind::Corrupt, 2, "node 2 differs");
    script.wait_until(|script| script.service.is_corrupt(script.now));
    assert_eq!(script.status_errors(), ["memberID:2 alarm:CORRUPT "]);
    // Like a quarantined node, this one serves no reads.
    let call = script.call(AlarmRequest::default().into());
    let [Response::Alarm(list)] = script.responses(call) else { panic!("no alarms") };
    assert_eq!(list.alarms, [AlarmMember { member_id: 2, alarm: AlarmType::Corrupt as i32 }]);
    script.node.lock().warnings.clear();
    script.wait_until(|script| !script.service.is_corrupt(script.now));
    assert!(script.status_errors().is_empty());
}

#[test]
fn cluster_that_serves_is_unhealthy_only_if_its_leader_is_corrupt() {
    for (member, is_leader) in [(1, true), (2, false)] {
        let mut script = Script::start();
        script.warn(WarningKind::Corrupt, member, "it differs");
        script.wait_until(|script| script.service.is_corrupt(script.now));
        script.commit();
        assert_eq!(script.service.is_corrupt(script.now), is_leader);
    }
}

#[test]
fn write_to_a_cluster_that_serves_waits_for_three_slow_syncs() {
    let mut script = Script::start();
    script.commit();
    script.call(PutRequest { key: "colour".into(), ..PutRequest::default() }.into());
    assert!(script.now > Instant::from_millis(15_000));
}
