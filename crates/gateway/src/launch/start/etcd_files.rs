//! Reads the files that etcd or `etcdutl snapshot restore` has left in a data directory.
//!
//! etcd acknowledges a write once it is in its write-ahead log (WAL), and stores it in `snap/db` up to 100 ms later.
//! We import only that database, so the WAL must show that it is complete:
//!
//! * A running etcd keeps a spare WAL file named `N.tmp`, and deletes it only when it stops cleanly.
//! * A clean stop also writes out the commit index, which the database must have reached.
//!
//! The WAL may have entries beyond its commit index. This member has not acknowledged them. If another member has,
//! its commit index is higher, and its database is imported instead.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use kvstore::kv::EtcdSnapshot;
use kvstore_core::types::NodeId;
use kvstore_core::wire::entry::{MemberRecord, MemberRole};
use prost::Message;
use ring::digest::{SHA256, digest};

use super::main_address;
use crate::url::Url;

const DATABASE: &str = "snap/db";
/// The number of bytes at the start of a database that hold its two meta pages, at the largest page size.
const META_BYTES: u64 = 128 << 10;
/// A block of the unused part of a WAL file.
const ZEROS: &[u8] = &[0; 4096];
const IDS_RECORD: i64 = 1;
const STATE_RECORD: i64 = 3;
const CHECKSUM_RECORD: i64 = 4;
/// The advice for files that cannot be imported.
pub(super) const RESTORE: &str = "restore one snapshot on all members with `etcdutl snapshot restore`";

/// The content of etcd's data directory.
pub(super) struct EtcdFiles {
    pub(super) ids: Ids,
    pub(super) raft: RaftState,
    /// The members, sorted by id. They include the one in `ids`.
    pub(super) members: Vec<MemberRecord>,
    pub(super) database: EtcdSnapshot,
}

/// etcd's message `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = 1)]
    kind: i64,
    /// The CRC-32C of the data of all records up to this one, including those in earlier files.
    #[prost(uint32, tag = 2)]
    checksum: u32,
    #[prost(bytes, tag = 3)]
    data: Vec<u8>,
}

/// etcd's message `etcdserverpb.Metadata`.
#[derive(Message)]
pub(super) struct Ids {
    #[prost(uint64, tag = 1)]
    pub(super) member: u64,
    #[prost(uint64, tag = 2)]
    pub(super) cluster: u64,
}

/// etcd's message `raftpb.HardState`, without the vote.
#[derive(Message)]
pub(super) struct RaftState {
    #[prost(uint64, tag = 1)]
    pub(super) term: u64,
    #[prost(uint64, tag = 3)]
    pub(super) commit: u64,
}

/// A member as etcd's database describes it.
#[derive(serde::Deserialize)]
struct StoredMember {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
}

/// etcd's message `raftpb.ConfState`, with only the voters.
#[derive(serde::Deserialize)]
struct RaftConfiguration {
    #[serde(default)]
    voters: Vec<u64>,
}

/// Returns a text that changes whenever etcd runs on `directory` or a snapshot is restored into it, or `None` if it
/// has no database. Fails if etcd is running there.
pub(super) fn fingerprint(directory: &Path) -> Result<Option<String>> {
    let path = directory.join(DATABASE);
    let file = match File::open(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        opened => opened.with_context(|| cannot_read(&path))?,
    };
    ensure!(file.try_lock_shared().is_ok(), "etcd is still using {}: stop it first", path.display());
    let mut meta_pages = Vec::new();
    (&file).take(META_BYTES).read_to_end(&mut meta_pages).with_context(|| cannot_read(&path))?;
    // Two restores of one snapshot can have the same bytes. Archives preserve the time only in whole seconds.
    Ok(Some(format!(
        "{} {}\n",
        file.metadata()?.mtime(),
        BASE64_STANDARD.encode(digest(&SHA256, &meta_pages))
    )))
}

/// Reads etcd's files in `directory`, if there are any. Fails unless the database has every write that this member
/// has acknowledged.
pub(super) fn read(directory: &Path, wal_dir: Option<&Path>) -> Result<Option<EtcdFiles>> {
    let (path, wal_dir) = (directory.join(DATABASE), wal_dir.map_or(directory.join("wal"), Path::to_owned));
    let files = list(&wal_dir).with_context(|| cannot_read(&wal_dir))?;
    let Some(wal) = files.iter().filter(|file| file.extension() == Some("wal".as_ref())).max() else {
        ensure!(
            !path.exists(),
            "etcd's log is missing from {}. Check --wal-dir, or {RESTORE}",
            wal_dir.display()
        );
        return Ok(None);
    };
    let killed = format!(
        "etcd was not stopped cleanly, so {} may lack acknowledged writes. Start etcd again (with \
         --force-new-cluster if its quorum is lost) and stop it with SIGTERM once it serves, or {RESTORE}",
        path.display()
    );
    ensure!(!wal_dir.join("0.tmp").exists(), killed);
    // etcd alternates between two names and always starts with the first, so the second can outlast a clean stop.
    let spare = wal_dir.join("1.tmp");
    ensure!(!spare.exists(), "{killed}. If its last stop was clean, delete {}", spare.display());
    let parsed = parse_wal(&fs::read(wal).with_context(|| cannot_read(wal))?);
    let (ids, raft) = parsed.with_context(|| format!("{} is damaged: {RESTORE}", wal.display()))?;
    let database = File::open(&path).map_err(Into::into).and_then(EtcdSnapshot::read);
    let database = database.with_context(|| cannot_read(&path))?;
    ensure!(database.applied_index.is_none_or(|applied| applied >= raft.commit), killed);
    let configuration = serde_json::from_slice(database.raft_configuration.as_deref().unwrap_or(b"{}"));
    let RaftConfiguration { voters } = configuration.with_context(|| cannot_read(&path))?;
    let members: Option<Vec<_>> = database.members.iter().map(|json| parse_member(json, &voters)).collect();
    let mut members =
        members.filter(|members| members.iter().any(|record| record.id.0 == ids.member)).with_context(
            || format!("{} has no usable member list with this member: {RESTORE}", path.display()),
        )?;
    members.sort_by_key(|record| record.id);
    Ok(Some(EtcdFiles { ids, raft, members, database }))
}

fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

/// Returns the ids and the last Raft state in a WAL file, or `None` if it is damaged. Every file repeats both.
///
/// Each record follows a little-endian word whose low 56 bits are its length, and is padded to a multiple of 8 bytes.
/// The unused part of the file is zeroed.
fn parse_wal(mut bytes: &[u8]) -> Option<(Ids, RaftState)> {
    let (mut ids, mut raft, mut expected) = (None, None, 0);
    while let Some((word, rest)) = bytes.split_first_chunk().filter(|(word, _)| **word != [0; 8]) {
        let length = usize::try_from(u64::from_le_bytes(*word) & (u64::MAX >> 8)).ok()?;
        let Record { kind, checksum, data } = Record::decode(rest.get(..length)?).ok()?;
        expected = crc32c::crc32c_append(expected, &data);
        match kind {
            CHECKSUM_RECORD if ids.is_none() => expected = checksum,
            _ if checksum != expected => return None,
            IDS_RECORD => ids = Ids::decode(&data[..]).ok(),
            STATE_RECORD => raft = RaftState::decode(&data[..]).ok(),
            _ => {}
        }
        bytes = rest.get(length.next_multiple_of(8)..)?;
    }
    // Data after a zeroed word means that a part of the file was lost.
    ids.zip(raft).filter(|_| bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk)))
}

fn parse_member(json: &[u8], voters: &[u64]) -> Option<MemberRecord> {
    let StoredMember { id, peer_urls, is_learner } = serde_json::from_slice(json).ok()?;
    let urls: Vec<Url> = peer_urls.iter().map(|url| url.parse().ok()).collect::<Option<_>>()?;
    // etcd 3.5.16 leaves `isLearner` set after a promotion, and kubeadm adds every member as a learner. `voters` is
    // not enough by itself: etcd 3.4 lacks it, and a restored database may have that of the snapshot's cluster.
    let role = if is_learner && !voters.contains(&id) { MemberRole::Reader } else { MemberRole::Voter };
    Some(MemberRecord::invited(NodeId(id), role, main_address(&urls)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the records of a WAL file that continues the checksum of an earlier one, and commits the indexes 5 and 300.
    fn wal() -> Vec<Vec<u8>> {
        let state = |commit| (STATE_RECORD, RaftState { term: 2, commit }.encode_to_vec());
        let ids = (IDS_RECORD, Ids { member: 7, cluster: 8 }.encode_to_vec());
        let mut checksum = 1234;
        Vec::from([(CHECKSUM_RECORD, Vec::new()), ids, state(5), state(300)].map(|(kind, data)| {
            checksum = crc32c::crc32c_append(checksum, &data);
            let record = Record { kind, checksum, data }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            let word = record.len() as u64 | (0x80 | padding as u64) << 56;
            [&word.to_le_bytes()[..], &record, &vec![0; padding]].concat()
        }))
    }

    #[test]
    fn wal_yields_its_last_state() {
        let (ids, raft) = parse_wal(&[wal().concat(), vec![0; 64]].concat()).unwrap();
        assert_eq!((ids.member, ids.cluster, raft.commit), (7, 8, 300));
    }

    #[test]
    fn wal_with_a_truncated_altered_or_zeroed_record_is_rejected() {
        let damages: [fn(&mut Vec<u8>); 4] = [
            |record| _ = record.pop(),
            |record| *record.iter_mut().rfind(|byte| **byte != 0).unwrap() -= 1,
            |record| record[..8].fill(0),
            |record| record.fill(0xFF),
        ];
        for damage in damages {
            let mut records = wal();
            damage(&mut records[3]);
            assert!(parse_wal(&records.concat()).is_none());
        }
        assert!(parse_wal(&[]).is_none());
    }
}
