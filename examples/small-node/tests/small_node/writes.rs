//! Writes, their sessions, and the limits on their size.

use anyhow::Result;

use crate::setup::{client, running};

#[test]
fn late_attempt_of_an_older_write_is_ignored() -> Result<()> {
    let cluster = running(1)?;
    client(&cluster, 0, "--client-id alice --seq 1 put colour red")?;
    client(&cluster, 0, "--client-id alice --seq 2 put colour blue")?;
    let error = client(&cluster, 0, "--client-id alice --seq 1 put colour red").unwrap_err();
    assert!(error.to_string().contains("already used a higher --seq"), "{error}");
    assert_eq!(client(&cluster, 0, "get colour")?, "blue\n");
    Ok(())
}

#[test]
fn long_value_is_rejected_with_its_limit() -> Result<()> {
    let cluster = running(1)?;
    let error = client(&cluster, 0, &format!("put key {}", "x".repeat(257))).unwrap_err();
    assert!(error.to_string().contains("257 bytes exceeds the limit of 256"), "{error}");
    let error = client(&cluster, 0, "get key").unwrap_err();
    assert!(error.to_string().contains("no such key"), "{error}");
    Ok(())
}
