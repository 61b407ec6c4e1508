//! Authorization of client requests. Permissions are part of the client's certificate, so checking them needs
//! neither a leader nor replicated state.

use crate::types::ClientId;
use crate::types::identity::{Identity, Permission, Principal};
use crate::wire::client::{Operation, RequestBody, RequestError, Write};

/// Returns the permission that a request requires.
///
/// The match has no wildcard arm, so a new request type does not compile until it is assigned a permission.
fn needs<'a>(identity: &'a Identity, body: &'a RequestBody) -> Permission<'a> {
    match body {
        RequestBody::Write(Write { client, operation, .. }) => match operation {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::CompareAndSet { key, .. } => {
                Permission::Write(key.as_ref().into())
            }
            // Every client that writes must be able to close its ephemeral session on exit, so any write
            // permission is enough for that. Closing any other session requires `admin`, because knowing a
            // session's name does not prove ownership.
            Operation::CloseSession { client: closed @ ClientId::Ephemeral { .. } } if closed == client => {
                any_write(identity)
            }
            Operation::CloseSession { .. } => Permission::Admin,
        },
        RequestBody::Get { key, .. } => Permission::Read(key.as_ref().into()),
        RequestBody::Scan { prefix, .. } => Permission::Read(prefix.as_ref().into()),
        RequestBody::Status | RequestBody::Members => Permission::Observe,
        RequestBody::Transfer { .. }
        | RequestBody::ListSessions
        | RequestBody::Snapshot
        | RequestBody::Backup { .. }
        | RequestBody::ChangeMembers { .. } => Permission::Admin,
    }
}

/// Returns one of the write permissions of `identity`. If it has none, returns the permission to write every
/// key, so that a user without any write permission fails the check.
fn any_write(identity: &Identity) -> Permission<'_> {
    let permissions =
        if let Principal::User { permissions, .. } = identity.who() { &permissions[..] } else { &[] };
    permissions
        .iter()
        .find(|right| matches!(right, Permission::Write(_)))
        .cloned()
        .unwrap_or(Permission::Write(b""[..].into()))
}

/// Rejects a request that `identity` has no permission for. A plain-text client has no identity and may send
/// any request.
pub(super) fn check(identity: Option<&Identity>, body: &RequestBody) -> Result<(), RequestError> {
    let Some(identity) = identity else { return Ok(()) };
    let needed = needs(identity, body);
    if !identity.may(&needed) {
        return Err(RequestError::Forbidden(format!(
            "{} lacks the permission {needed}. Ask the cluster's operator for a \
             certificate that grants it",
            identity.who()
        )));
    }
    // A client that uses a session name can read that session's cached results and use up its sequence
    // numbers. Using a name therefore requires the permission to write a key of that name.
    let RequestBody::Write(Write { client: ClientId::Named(name), .. }) = body else { return Ok(()) };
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{ClientName, ClusterTime, LogIndex, NodeId, Sequence, Term};
    use crate::wire::client::{MemberChange, SeenMembers};

    fn write(client: ClientId, operation: Operation) -> RequestBody {
        RequestBody::Write(Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation })
    }

    /// Returns every kind of request, paired with the lowest permission that allows it: 0 for no permission,
    /// 1 for `read:app/`, 2 for `write:app/` and 3 for `admin`.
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
            (3, write(local.clone(), Operation::CloseSession { client: other })),
            (3, write(local.clone(), Operation::CloseSession { client: named.clone() })),
            (3, write(named.clone(), Operation::CloseSession { client: named.clone() })),
            (3, RequestBody::Transfer { to: NodeId(1) }),
            (3, RequestBody::ListSessions),
            (3, RequestBody::Snapshot),
            (3, RequestBody::Backup { snapshot: None, offset: 0 }),
            (
                3,
                RequestBody::ChangeMembers {
                    seen: SeenMembers { term: Term(1), index: LogIndex(1) },
                    change: MemberChange::Add { id: NodeId(4), read_only: true },
                },
            ),
        ];
        for (key, reads, writes) in [(inside, 1, 2), (outside, 3, 3)] {
            for stale in [false, true] {
                requests.push((reads, RequestBody::Get { key: key.clone(), stale }));
                let scan = RequestBody::Scan { prefix: key.clone(), after: None, limit: 9, stale };
                requests.push((reads, scan));
            }
            let operations = [
                Operation::Put { key: key.clone(), value: value.clone() },
                Operation::Delete { key: key.clone() },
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

    #[test]
    fn each_request_requires_its_permission() {
        let users = ["", "?can=read:app/", "?can=write:app/", "?can=admin"];
        for (last, body) in requests() {
            for (number, permissions) in users.iter().enumerate() {
                let identity: Identity = format!("kvstore://prod/user/alice{permissions}").parse().unwrap();
                let result = check(Some(&identity), &body);
                assert_eq!(result.is_ok(), number >= last, "{permissions:?}: {body:?}: {result:?}");
                let is_named =
                    |right: &str| matches!(&result, Err(RequestError::Forbidden(why)) if why.contains(right));
                assert!(
                    result.is_ok()
                        || is_named(&needs(&identity, &body).to_string())
                        || is_named("write:all/billing")
                );
            }
            let node: Identity = "kvstore://prod/node/2".parse().unwrap();
            assert_eq!((check(Some(&node), &body), check(None, &body)), (Ok(()), Ok(())));
        }
    }
}
