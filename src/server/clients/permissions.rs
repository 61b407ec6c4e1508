//! Authorization of client requests. Permissions are part of the client's certificate, so checking them needs
//! neither a leader nor replicated state.

use kvstore_core::types::ClientId;
use kvstore_core::types::identity::{Identity, Permission, Principal};
use kvstore_core::wire::client::properties::Subject;
use kvstore_core::wire::client::users::UserQuery;
use kvstore_core::wire::client::{KeyRange, Op, Operation, RequestBody, RequestError, Txn, Write};

/// The empty prefix, which every key starts with.
const ALL_KEYS: &[u8] = b"";

/// Rejects a request that `identity` has no permission for. A plain-text client has no identity and may send
/// any request. A forwarded request also needs the permission of its caller.
///
/// Permissions on the keys that are attached to a lease depend on the state, and are checked later.
pub(super) fn check(identity: Option<&Identity>, body: &RequestBody) -> Result<(), RequestError> {
    if let RequestBody::AsUser { body, .. } = body {
        return check(identity, body);
    }
    if let RequestBody::Forwarded { caller, body } = body {
        check_identity(caller, body)?;
    }
    identity.map_or(Ok(()), |identity| check_identity(identity, body))
}

/// Rejects a request that `identity` itself has no permission for.
fn check_identity(identity: &Identity, body: &RequestBody) -> Result<(), RequestError> {
    if let RequestBody::Forwarded { caller, .. } = body
        && caller.cluster() != identity.cluster()
    {
        return Err(RequestError::Forbidden(format!(
            "{} has a certificate for cluster {:?}: use a certificate for cluster {:?}",
            caller.who(),
            caller.cluster(),
            identity.cluster()
        )));
    }
    let needed = match body.properties().subject {
        Subject::Write(write) => return check_write(identity, write),
        Subject::Txn(txn) => return check_txn(identity, txn),
        Subject::Key(key) => Permission::Read(key.as_ref().into()),
        Subject::Range(range) | Subject::Page(range) => Permission::Read(common_prefix(&range.keys).into()),
        Subject::Watch(keys) => Permission::Read(common_prefix(keys).into()),
        Subject::Renewal(_) => any_write(identity),
        Subject::Lease(..) | Subject::Leases => any_read(identity),
        // An announced gateway gets the calls of other users, so its sender must be trusted with all of their keys.
        Subject::Announce(_) => Permission::Write(ALL_KEYS.into()),
        Subject::Users(UserQuery::Users | UserQuery::Roles) => Permission::Admin,
        Subject::Status | Subject::Users(_) => Permission::Observe,
        Subject::Admin => Permission::Admin,
    };
    require(identity, &needed)
}

fn check_write(identity: &Identity, write: &Write) -> Result<(), RequestError> {
    let needed = match &write.operation {
        Operation::Put { key, .. } | Operation::Delete { key } | Operation::CompareAndSet { key, .. } => {
            Permission::Write(key.as_ref().into())
        }
        // Even a transaction that only reads takes a log entry and a session if it is sent as a write.
        Operation::Txn(txn) => {
            check_txn(identity, txn)?;
            any_write(identity)
        }
        Operation::GrantLease { .. } | Operation::RevokeLease { .. } => any_write(identity),
        Operation::Compact { .. } => Permission::Write(ALL_KEYS.into()),
        // Every client that writes must be able to close its ephemeral session on exit, so any write
        // permission is enough for that. Closing any other session requires `admin`, because knowing a
        // session's name does not prove ownership.
        Operation::CloseSession { client: closed @ ClientId::Ephemeral { .. } }
            if *closed == write.client =>
        {
            any_write(identity)
        }
        Operation::CloseSession { .. }
        | Operation::ChangeUsers(_)
        | Operation::SetHistoryLimit { .. }
        | Operation::SetHistoryAge { .. }
        | Operation::Follow { .. }
        | Operation::SetLeaseLimit { .. } => Permission::Admin,
    };
    require(identity, &needed)?;
    // A client that uses a session name can read that session's cached results and use up its sequence
    // numbers. Using a name therefore requires the permission to write a key of that name.
    let ClientId::Named(name) = &write.client else { return Ok(()) };
    let needed = Permission::Write(name.as_bytes().into());
    if !identity.may(&needed) {
        return Err(RequestError::Forbidden(format!(
            "the client name {name} requires the permission {needed}, which {} \
             lacks. Choose a --client-id that starts with a key prefix that you may write",
            identity.who()
        )));
    }
    Ok(())
}

/// Checks every compare and every operation of both branches. The decision therefore never depends on the
/// stored data, and a rejection reveals nothing about it.
fn check_txn(identity: &Identity, txn: &Txn) -> Result<(), RequestError> {
    for compare in &txn.compares {
        require(identity, &Permission::Read(common_prefix(&compare.keys).into()))?;
    }
    txn.ops().try_for_each(|op| match op {
        Op::Range(range) => require(identity, &Permission::Read(common_prefix(&range.keys).into())),
        Op::Put(put) => require(identity, &Permission::Write(put.key.as_ref().into())),
        Op::Delete(delete) => require(identity, &Permission::Write(common_prefix(&delete.keys).into())),
        Op::Txn(nested) => check_txn(identity, nested),
    })
}

fn require(identity: &Identity, needed: &Permission<'_>) -> Result<(), RequestError> {
    if identity.may(needed) {
        return Ok(());
    }
    Err(RequestError::Forbidden(format!(
        "{} lacks the permission {needed}. Ask the cluster's operator for a certificate that grants it",
        identity.who()
    )))
}

/// Returns the longest prefix within which all of `keys` lies.
fn common_prefix(keys: &KeyRange) -> &[u8] {
    // A range that lies within a prefix also lies within every shorter one, so a binary search finds the longest.
    let (mut within, mut beyond) = (0, keys.start.len() + 1);
    while beyond - within > 1 {
        let middle = within.midpoint(beyond);
        if keys.is_within_prefix(&keys.start[..middle]) { within = middle } else { beyond = middle }
    }
    &keys.start[..within]
}

/// Returns one of the write permissions of `identity`. If it has none, returns the permission to write every
/// key, so that a user without any write permission fails the check.
fn any_write(identity: &Identity) -> Permission<'_> {
    let found = granted(identity).iter().find(|permission| matches!(permission, Permission::Write(_)));
    found.cloned().unwrap_or(Permission::Write(ALL_KEYS.into()))
}

/// Returns one of the permissions of `identity` that allow reading. If it has none, returns the permission to
/// read every key, so that the check fails.
fn any_read(identity: &Identity) -> Permission<'_> {
    let found = granted(identity).iter().find(|permission| **permission != Permission::Observe);
    found.cloned().unwrap_or(Permission::Read(ALL_KEYS.into()))
}

fn granted(identity: &Identity) -> &[Permission<'_>] {
    if let Principal::User { permissions, .. } = identity.who() { permissions } else { &[] }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvstore_core::types::{ClientName, ClusterTime, LeaseId, LogIndex, NodeId, Revision, Sequence, Term};
    use kvstore_core::wire::client::{
        Compare, DeleteRange, ExportStep, MemberChange, Put, Range, RangeEnd, Relation, SeenMembers,
    };

    use super::*;

    fn write(client: ClientId, operation: Operation) -> RequestBody {
        RequestBody::Write(Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation })
    }

    /// Returns every kind of request, paired with the lowest permission that allows it: 0 for no permission,
    /// 1 for `read:app/`, 2 for `write:app/`, 3 for `write` and 4 for `admin`.
    fn requests() -> Vec<(usize, RequestBody)> {
        let local = ClientId::Ephemeral { born: ClusterTime(1), nonce: 2 };
        let other = ClientId::Ephemeral { born: ClusterTime(1), nonce: 3 };
        let [named, foreign] =
            [b"app/billing", b"all/billing"].map(|name| ClientId::Named(ClientName::new(name).unwrap()));
        let (inside, outside) = (Bytes::from_static(b"app/x"), Bytes::from_static(b"app"));
        let value = Bytes::new();
        let mut requests = vec![
            (0, RequestBody::Status),
            (0, RequestBody::Members),
            (2, write(local.clone(), Operation::CloseSession { client: local.clone() })),
            (4, write(local.clone(), Operation::CloseSession { client: other })),
            (4, write(local.clone(), Operation::CloseSession { client: named.clone() })),
            (4, write(named.clone(), Operation::CloseSession { client: named.clone() })),
            (4, RequestBody::Transfer { to: NodeId(1) }),
            (4, RequestBody::ListSessions),
            (4, RequestBody::Snapshot),
            (4, RequestBody::RecordBackup),
            (4, RequestBody::Backup { snapshot: None, offset: 0 }),
            (4, RequestBody::Export(ExportStep::Begin)),
            (
                4,
                RequestBody::ChangeMembers {
                    seen: SeenMembers { term: Term(1), index: LogIndex(1) },
                    change: MemberChange::Add { id: NodeId(4), read_only: true },
                },
            ),
        ];
        for (key, reads, writes) in [(inside, 1, 2), (outside, 3, 3)] {
            for stale in [false, true] {
                requests.push((reads, RequestBody::Get { key: key.clone(), stale }));
            }
            let operations = [
                Operation::Put { key: key.clone(), value: value.clone() },
                Operation::Delete { key: key.clone() },
                Operation::Txn(Txn::default().then(Put::new(key.clone(), ""))),
                Operation::CompareAndSet { key: key.clone(), expected: None, new: value.clone() },
            ];
            for operation in operations {
                requests.push((writes, write(local.clone(), operation.clone())));
                requests.push((writes, write(named.clone(), operation.clone())));
                requests.push((3, write(foreign.clone(), operation)));
            }
        }
        requests
    }

    fn logged(operation: Operation) -> RequestBody {
        write(ClientId::Ephemeral { born: ClusterTime(1), nonce: 2 }, operation)
    }

    /// Returns the requests for leases, the history and existing watches, numbered as in `requests`.
    fn keyless_requests() -> Vec<(usize, RequestBody)> {
        let id = LeaseId(7);
        vec![
            (0, RequestBody::History),
            (0, RequestBody::Warnings),
            (0, RequestBody::LeaderWarnings),
            (0, RequestBody::Roster { stale: false }),
            (3, RequestBody::Announce { id: 1, payload: "".into() }),
            (4, RequestBody::Hash { revision: Revision(0), stale: false }),
            (0, RequestBody::WatchCredit { watch: 1, bytes: 1 }),
            (0, RequestBody::CancelWatch { watch: 1 }),
            (0, RequestBody::WatchProgress),
            (1, RequestBody::LeaseInfo { id, keys_from: None }),
            (1, RequestBody::ListLeases),
            (2, RequestBody::RenewLease { id }),
            (2, logged(Operation::grant_lease(id, 1_000))),
            (2, logged(Operation::RevokeLease { id })),
            (2, logged(Operation::Txn(Txn::default()))),
            (3, logged(Operation::Compact { revision: Revision(1) })),
            (4, logged(Operation::SetLeaseLimit { max_leases: 1 })),
            (4, logged(Operation::SetHistoryLimit { max_bytes: 1 << 20 })),
            (4, logged(Operation::SetHistoryAge { max_age_ms: 1 })),
            (
                4,
                logged(Operation::Follow {
                    owner: 1,
                    step: kvstore_core::wire::client::FollowStep::Copy(Vec::new()),
                }),
            ),
        ]
    }

    /// Returns a request for every place in which a key range can appear, numbered as in `requests`.
    fn range_requests() -> Vec<(usize, RequestBody)> {
        let ranges = [
            (KeyRange::key("app/"), 1, 2),
            (KeyRange::prefix("app/"), 1, 2),
            (KeyRange::between("app/a", "app/z"), 1, 2),
            (KeyRange::between("app/a", "app0"), 1, 2),
            (KeyRange::between("app/a", "app0\0"), 3, 3),
            (KeyRange::between("app", "app/z"), 3, 3),
            (KeyRange::prefix("app"), 3, 3),
            (KeyRange::prefix(""), 3, 3),
            (KeyRange { start: "app/".into(), end: RangeEnd::Unbounded }, 3, 3),
        ];
        let mut requests = Vec::new();
        for (keys, reads, writes) in ranges {
            let (range, empty) = (Range::new(keys.clone()), Txn::default);
            let compare = Compare { keys: keys.clone(), ..Compare::version("", Relation::Equal, 0) };
            let placed = |op: Op| {
                let nested = empty().otherwise(op.clone());
                [empty().then(op.clone()), empty().otherwise(op), empty().otherwise(nested)]
            };
            requests.push((reads, RequestBody::ResultPage { range: range.clone(), stale: false }));
            let compares = [empty().when(compare.clone()), empty().then(empty().when(compare))];
            for txn in placed(range.clone().into()).into_iter().chain(compares) {
                requests.push((writes, logged(Operation::Txn(txn.clone()))));
                requests.push((reads, RequestBody::Read { txn, stale: false }));
            }
            let deletes = placed(DeleteRange::new(keys.clone()).into());
            requests.extend(deletes.map(|txn| (writes, logged(Operation::Txn(txn)))));
            requests.push((reads, RequestBody::Range { range, stale: true }));
            requests.push((
                reads,
                RequestBody::Watch { keys, from: Revision(0), previous: false, credit: 1, resumed: false },
            ));
        }
        requests
    }

    fn alice(permissions: &str) -> Identity {
        format!("kvstore://prod/user/alice{permissions}").parse().unwrap()
    }

    #[test]
    fn each_request_requires_its_permission() {
        let users = ["", "?can=read:app/", "?can=write:app/", "?can=write", "?can=admin"];
        for (lowest, body) in [requests(), keyless_requests(), range_requests()].concat() {
            for (number, permissions) in users.iter().enumerate() {
                let result = check(Some(&alice(permissions)), &body);
                assert_eq!(result.is_ok(), number >= lowest, "{permissions:?}: {body:?}: {result:?}");
                assert!(matches!(result, Ok(()) | Err(RequestError::Forbidden(_))));
            }
            let node: Identity = "kvstore://prod/node/2".parse().unwrap();
            assert_eq!((check(Some(&node), &body), check(None, &body)), (Ok(()), Ok(())));
        }
    }

    #[test]
    fn transaction_may_combine_permissions_and_its_error_names_the_missing_one() {
        let identity = alice("?can=read:config/,write:app/");
        let txn = Txn::default().when(Compare::version("config/on", Relation::Greater, 0));
        let txn = txn.then(Put::new("app/x", ""));
        assert_eq!(check(Some(&identity), &logged(Operation::Txn(txn.clone()))), Ok(()));
        let txn = txn.otherwise(DeleteRange::new(KeyRange::between("config/a", "config/z")));
        let result = check(Some(&identity), &logged(Operation::Txn(txn)));
        let is_named = |why: &str| why.contains("lacks the permission write:config/. ");
        assert!(matches!(&result, Err(RequestError::Forbidden(why)) if is_named(why)), "{result:?}");
    }
}
