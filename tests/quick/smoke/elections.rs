//! Checks how a client that is not a candidate learns the leader of an election.

use anyhow::Result;
use kvstore_testkit::setup::bootstrapped;

#[test]
fn observer_learns_of_each_leader_and_of_each_vacancy() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let (mut observer, leaders) = (client.observe("job")?, client.observe("job")?);
    let mut assert_leader = |expected: Option<&str>| -> Result<()> {
        let leader = client.leader("job")?.value;
        assert_eq!(leader.as_ref().map(|pair| &pair.value[..]), expected.map(str::as_bytes));
        assert_eq!(observer.next_change(), Some(Ok(leader)));
        Ok(())
    };
    assert_leader(None)?;
    // The oldest candidate leads, although its key sorts last.
    let grant = || client.grant_lease(std::time::Duration::from_secs(3_600));
    let mut leases = [grant()?.value, grant()?.value];
    leases.sort();
    let [low, high] = leases;
    let enter = |lease, value| client.put_with_lease(format!("job/{lease}"), value, lease);
    enter(high, "first")?;
    enter(low, "second")?;
    assert_leader(Some("first"))?;
    client.delete(format!("job/{high}"))?;
    assert_leader(Some("second"))?;
    client.delete(format!("job/{low}"))?;
    assert_leader(None)?;
    // A registration blocks the next candidate, but does not lead.
    client.put_with_lease("job/host", "registered", low)?;
    enter(high, "third")?;
    assert_eq!(client.leader("job")?.value, None);
    client.delete("job/host")?;
    assert_leader(Some("third"))?;

    let values = leaders.take(3).map(|leader| Ok(leader?.value)).collect::<Result<Vec<_>>>()?;
    assert_eq!(values, ["first", "second", "third"], "the iterator skips the vacancies");
    Ok(())
}
