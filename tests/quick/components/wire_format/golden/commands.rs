//! The bytes of the commands in log entries.

use super::*;

#[test]
fn command_of_a_named_addition() {
    let (write, head) =
        named_write(Operation::Add { key: Bytes::from_static(b"k"), amount: -2, ttl_ms: None });
    let command = Command::anonymous(write);
    assert!(command.encode_for(4).is_err() && command.encode_for(5).is_ok());
    assert_bytes(
        &command,
        &format!(
            "{ANONYMOUS_WRITE}
             {head}
             0E  operation: add
             01 00 00 00 6B  key: k
             FE FF FF FF FF FF FF FF  amount: -2"
        ),
    );
}

#[test]
fn command_of_a_named_compare_and_set() {
    let operation = Operation::CompareAndSet {
        key: Bytes::from_static(b"k"),
        expected: None,
        new: Bytes::from_static(b"new"),
        ttl_ms: None,
    };
    let (write, head) = named_write(operation);
    assert_bytes(
        &Command::anonymous(write),
        &format!(
            "{ANONYMOUS_WRITE}
             {head}
             03  operation: compare and set
             01 00 00 00 6B  key: k
             00  expected: absent
             03 00 00 00 6E 65 77  new: new"
        ),
    );
}

#[test]
fn command_that_closes_an_ephemeral_session() {
    let client = ClientId::Ephemeral { born: ClusterTime(1000), nonce: 0xAB };
    let operation = Operation::CloseSession { client: client.clone() };
    let write = Write { client, sequence: Sequence(2), acknowledged: Sequence(2), operation };
    assert_bytes(
        &Command::anonymous(write),
        "01  type: write
         00 00 00 00 00 00 00 00  anonymous account
         00  anonymous author
         00  client: ephemeral
         E8 03 00 00 00 00 00 00  born: 1000 ms
         AB 00 00 00 00 00 00 00  nonce
         02 00 00 00 00 00 00 00  sequence: 2
         02 00 00 00 00 00 00 00  acknowledged: 2
         04  operation: close session
         00  of a client: ephemeral
         E8 03 00 00 00 00 00 00  born: 1000 ms
         AB 00 00 00 00 00 00 00  nonce",
    );
}

#[test]
fn commands_that_expire_a_lease() {
    assert_bytes(&Command::Timestamp, "0E  type: only a timestamp");
    assert_bytes(
        &Command::ExpireLease { id: LeaseId(7), version: LogIndex(0x1234), unix_ms: 0 },
        "0D  type: expire a lease
         07 00 00 00 00 00 00 00  id
         34 12 00 00 00 00 00 00  version",
    );
}

#[test]
fn commands_of_a_client_with_a_certificate() {
    let (write, head) = named_write(Operation::SetLeaseLimit { max_leases: 9 });
    let rest = format!("{head}\n0A 09 00 00 00 00 00 00 00  operation: set the lease limit to 9");
    assert_bytes(
        &Command::Write { account: Account(0xAB), author: Author::Anonymous, write, unix_ms: 0 },
        &format!(
            "01  type: write
             AB 00 00 00 00 00 00 00  account
             00  anonymous author
             {rest}"
        ),
    );
}

#[test]
fn commands_that_grant_a_lease_omit_the_unused_optional_fields() {
    let proxied = Caller { client: Account(1), connection: Account(2) };
    let accounts = "01 00 00 00 00 00 00 00  caller's client
                    02 00 00 00 00 00 00 00  caller's connection";
    let v4 = "01 04 0A 00 00 07 02 01  address: 10.0.0.7:258";
    let v6 = "01 06 20 01 0D B8 00 00 00 00 00 00 00 00 00 00 00 01 02 01  [2001:db8::1]:258";
    for (caller, address, optional) in [
        (Caller::NONE, None, String::new()),
        (proxied, None, accounts.to_owned()),
        (proxied, Some("10.0.0.7:258"), format!("{accounts}\n{v4}")),
        (proxied, Some("[2001:db8::1]:258"), format!("{accounts}\n{v6}")),
    ] {
        let caller_address = address.map(|address| address.parse().unwrap());
        let (write, head) = named_write(Operation::GrantLease {
            id: LeaseId(7),
            ttl_ms: 9,
            caller,
            caller_address,
        });
        assert_bytes(
            &Command::anonymous(write),
            &format!(
                "{ANONYMOUS_WRITE}
                 {head}
                 06  operation: grant a lease
                 07 00 00 00 00 00 00 00  id: 7
                 09 00 00 00 00 00 00 00  TTL: 9 ms
                 {optional}"
            ),
        );
    }
}
