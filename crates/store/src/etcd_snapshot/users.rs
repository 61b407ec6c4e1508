//! Reads and writes the three buckets in which etcd keeps its users, its roles and the *switch*,
//! which says whether authentication is on. A fourth, which etcd ignores, has the revoked
//! certificates.

use std::io::{Read, Seek};

use bytes::Bytes;
use kvstore_protocol::client::KeyRange;
use kvstore_protocol::client::users::{Access, Grant, MAX_USER_TABLE_BYTES, Secret};
use kvstore_wire::layout::{take_whole, to_bytes};
use prost::Message;

use super::EtcdSnapshotError as Error;
use super::bolt::{BoltReader, Bucket, Entry};
use crate::users::{Content, Role, Table, User};

pub(super) const SWITCH_BUCKET: &[u8] = b"auth";
pub(super) const USERS_BUCKET: &[u8] = b"authUsers";
pub(super) const ROLES_BUCKET: &[u8] = b"authRoles";
pub(super) const REVOCATIONS_BUCKET: &[u8] = b"kvstoreRevocations";
const ENABLED_KEY: &[u8] = b"authEnabled";
const REVISION_KEY: &[u8] = b"authRevision";

/// The maximum size of an imported table of users and roles, in bytes. A reset of the root password
/// can take a table slightly beyond `MAX_USER_TABLE_BYTES`, and a backup of that table must still
/// be restorable.
const MAX_IMPORTED_BYTES: usize = MAX_USER_TABLE_BYTES + (64 << 10);

/// etcd's message `authpb.User`.
#[derive(Message)]
struct UserRecord {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(bytes, tag = 2)]
    hash: Vec<u8>,
    #[prost(string, repeated, tag = 3)]
    roles: Vec<String>,
    /// The message `UserAddOptions`. prost decodes a `bool` from the first field of a message.
    #[prost(message, optional, tag = 4)]
    has_no_password: Option<bool>,
}

/// etcd's message `authpb.Role`.
#[derive(Message)]
struct RoleRecord {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(message, repeated, tag = 2)]
    grants: Vec<GrantRecord>,
}

/// etcd's message `authpb.Permission`.
#[derive(Message)]
struct GrantRecord {
    #[prost(uint32, tag = 1)]
    access: u32,
    #[prost(bytes = "bytes", tag = 2)]
    key: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    range_end: Bytes,
}

impl GrantRecord {
    /// Returns the grant, or `None` if it allows nothing in etcd. etcd stores grants of unknown
    /// types. Version 3.4 also stores empty ranges and ranges that start at the empty key, which
    /// etcd sorts after all other keys when it checks a permission.
    fn to_grant(&self) -> Option<Grant> {
        let keys = KeyRange::from_etcd(&self.key, &self.range_end);
        let access = *Access::ALL.get(self.access as usize)?;
        (!keys.start.is_empty() && !keys.is_empty()).then_some(Grant { keys, access })
    }
}

/// Reads the table of users and roles, and adds a warning to `warnings` if it drops any grant.
/// Damage to the record of whether authentication is on is an error, because assuming "off" would
/// open the store to every client.
pub(super) fn read(
    database: &mut BoltReader<impl Read + Seek>,
    [switch, users, roles, revocations]: [Option<Entry>; 4],
    warnings: &mut Vec<String>,
) -> Result<Table, Error> {
    let mut content = Content::default();
    database.for_each(switch, |entry| {
        match (&entry.key[..], &entry.value[..]) {
            (ENABLED_KEY, [flag @ (0 | 1)]) => content.is_enabled = *flag == 1,
            (REVISION_KEY, value) if let Ok(bytes) = value.try_into() => {
                content.revision = u64::from_be_bytes(bytes)
            }
            _ => return Err(entry.damaged("the state of authentication cannot be decoded")),
        }
        Ok(())
    })?;
    let mut total_bytes = 0;
    database.for_each(users, |entry| {
        let UserRecord { name, hash, mut roles, has_no_password } =
            decode(&entry, &mut total_bytes)?;
        check_name(&entry, &name)?;
        roles.sort();
        roles.dedup();
        let hash = (has_no_password != Some(true)).then(|| Secret::new(hash));
        content.users.insert(name, User { hash, roles });
        Ok(())
    })?;
    let mut dropped = 0;
    let mut first_role = None;
    database.for_each(roles, |entry| {
        let RoleRecord { name, grants: records } = decode(&entry, &mut total_bytes)?;
        check_name(&entry, &name)?;
        let grants = Vec::from_iter(records.iter().filter_map(GrantRecord::to_grant));
        if grants.len() < records.len() {
            dropped += records.len() - grants.len();
            first_role.get_or_insert_with(|| name.clone());
        }
        content.roles.insert(name, Role::new(grants));
        Ok(())
    })?;
    database.for_each(revocations, |entry| {
        total_bytes += entry.value.len();
        check_size(total_bytes)?;
        let revocation = take_whole(entry.value.clone());
        let damaged = |_| entry.damaged("a revoked certificate cannot be decoded");
        content.revocations.push(revocation.map_err(damaged)?);
        Ok(())
    })?;
    warnings.extend(first_role.map(|role| {
        format!(
            "grants that allow nothing in etcd are dropped, because they have an empty key, an \
             empty range or an unknown type (count: {dropped}, first role: {role:?})"
        )
    }));
    let encoded = to_bytes(&content);
    check_size(encoded.len())?;
    // Check that the table can be decoded again, because a node must be able to load its own
    // snapshot of it.
    take_whole::<Content>(encoded).map_err(|error| Error::Users(error.to_string()))?;
    Ok(Table::new(content))
}

/// Decodes a user or a role, and adds its size to `total_bytes`.
fn decode<M: Message + Default>(entry: &Entry, total_bytes: &mut usize) -> Result<M, Error> {
    *total_bytes += entry.value.len();
    check_size(*total_bytes)?;
    M::decode(entry.value.clone()).map_err(|_| entry.damaged("a user or a role cannot be decoded"))
}

/// Checks that a user or a role is stored under its `name`, as in every file of etcd. That name is
/// then unique and not empty, so it can be the key in a later snapshot.
fn check_name(entry: &Entry, name: &str) -> Result<(), Error> {
    if entry.key == name {
        Ok(())
    } else {
        Err(entry.damaged("a user or a role is stored under another name than its own"))
    }
}

fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes > MAX_IMPORTED_BYTES {
        Err(Error::Users(format!("they exceed {MAX_USER_TABLE_BYTES} bytes")))
    } else {
        Ok(())
    }
}

/// Returns the buckets for `content`, with their names.
pub(super) fn buckets(content: &Content) -> Vec<(&'static [u8], Bucket)> {
    let switch = vec![
        (ENABLED_KEY.to_vec(), vec![content.is_enabled.into()]),
        (REVISION_KEY.to_vec(), content.revision.to_be_bytes().to_vec()),
    ];
    let users = content.users.iter().map(|(name, User { hash, roles })| {
        let record = UserRecord {
            name: name.clone(),
            hash: hash.clone().unwrap_or_default().expose().to_vec(),
            roles: roles.clone(),
            has_no_password: Some(hash.is_none()),
        };
        (name.clone().into_bytes(), record.encode_to_vec())
    });
    let roles = content.roles.iter().map(|(name, role)| {
        let grants = role.grants.iter().map(|Grant { keys, access }| GrantRecord {
            access: *access as u32,
            key: keys.start.clone(),
            range_end: keys.etcd_end(),
        });
        (
            name.clone().into_bytes(),
            RoleRecord { name: name.clone(), grants: grants.collect() }.encode_to_vec(),
        )
    });
    let mut buckets = vec![
        (SWITCH_BUCKET, Bucket::of(switch)),
        (USERS_BUCKET, Bucket::of(users.collect())),
        (ROLES_BUCKET, Bucket::of(roles.collect())),
    ];
    if !content.revocations.is_empty() {
        let numbered = (0_u32..).zip(&content.revocations);
        let entries = numbered.map(|(at, it)| (at.to_be_bytes().to_vec(), to_bytes(it).to_vec()));
        buckets.push((REVOCATIONS_BUCKET, Bucket::of(entries.collect())));
    }
    buckets
}
