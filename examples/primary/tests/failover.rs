//! Rehearses the service's bad days on a test cluster.

use std::error::Error;
use std::time::Duration;

use kvstore_test_cluster::TestCluster;
use primary::{LAST_NUMBER, Primary};

type TestResult = Result<(), Box<dyn Error>>;

/// A TTL that ends soon after an instance is cut off.
const SHORT_TTL: Duration = Duration::from_secs(2);
/// A TTL that outlasts the test.
const LONG_TTL: Duration = Duration::from_secs(600);

#[test]
fn primary_keeps_its_office_when_the_leader_dies() -> TestResult {
    let cluster = TestCluster::start(3);
    let mut primary = Primary::elect(&cluster.client(), "first", LONG_TTL)?;
    assert_eq!(primary.issue()?, Some(1));
    cluster.kill(cluster.leader());
    assert_eq!(primary.issue()?, Some(2));
    Ok(())
}

#[test]
fn late_write_of_a_replaced_primary_fails() -> TestResult {
    let cluster = TestCluster::start(3);
    let (first_client, second_client) = (cluster.client(), cluster.client());
    let mut first = Primary::elect(&first_client, "first", SHORT_TTL)?;

    first_client.cut_off();
    // This waits until the first instance's lease has expired.
    let mut second = Primary::elect(&second_client, "second", LONG_TTL)?;
    assert_eq!([second.issue()?, second.issue()?], [Some(1), Some(2)]);

    // Without the fence, the first instance would now issue number 1 again.
    first_client.heal();
    assert_eq!(first.issue()?, None);
    assert_eq!(second_client.get_text(LAST_NUMBER)?.value.as_deref(), Some("2"));
    Ok(())
}

#[test]
fn number_whose_response_is_lost_is_issued_once() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    let mut primary = Primary::elect(&client, "first", LONG_TTL)?;
    client.lose_next_write_response();
    let number = std::thread::scope(|scope| {
        scope.spawn(|| {
            client.wait_until_cut_off();
            client.heal();
        });
        primary.issue()
    });
    assert_eq!([number?, primary.issue()?], [Some(1), Some(2)]);
    Ok(())
}
