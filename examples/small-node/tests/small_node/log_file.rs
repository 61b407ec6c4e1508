//! The recovery of the log file.

use std::fs;
use std::path::Path;

use kvstore_core::raft::{ClusterTime, Entry, HardState, LogIndex, NodeId, Payload, Term};
use small_node::log_file::{LogFile, Recovered};
use small_node::members::member;
use tempfile::TempDir;

const FILE: &str = "node-1.log";

fn entry(index: u64, term: u64) -> Entry {
    Entry::new(LogIndex(index), Term(term), ClusterTime::ZERO, Payload::Command("command".into()))
}

fn vote(term: u64) -> HardState {
    HardState { term: Term(term), voted_for: Some(member(NodeId(term))) }
}

fn open(directory: &Path) -> (LogFile, Recovered) {
    LogFile::open(&directory.join(FILE)).unwrap()
}

/// Writes two records. Returns the contents of the file, and the length of its first record.
fn two_records(directory: &Path) -> (Vec<u8>, usize) {
    let (mut file, _) = open(directory);
    file.append(Some(vote(1)), vec![entry(1, 1)]).unwrap();
    let first = fs::read(directory.join(FILE)).unwrap().len();
    file.append(Some(vote(2)), vec![entry(2, 2)]).unwrap();
    (fs::read(directory.join(FILE)).unwrap(), first)
}

#[test]
fn replay_keeps_the_latest_vote_and_replaces_entries() {
    let directory = TempDir::new().unwrap();
    let (mut file, _) = open(directory.path());
    file.append(Some(vote(1)), vec![entry(1, 1), entry(2, 1), entry(3, 1)]).unwrap();
    file.append(Some(vote(2)), Vec::new()).unwrap();
    file.append(None, vec![entry(2, 2)]).unwrap();
    let expected = Recovered { hard_state: vote(2), entries: vec![entry(1, 1), entry(2, 2)] };
    assert_eq!(open(directory.path()).1, expected);
}

#[test]
fn replay_removes_a_last_record_that_is_torn_at_any_byte() {
    let directory = TempDir::new().unwrap();
    let (contents, first) = two_records(directory.path());
    for length in first..contents.len() {
        // After a power failure, the file may be too short, or end in zeros.
        let zeros = vec![0; contents.len() - length];
        for torn in [contents[..length].to_vec(), [&contents[..length], &zeros].concat()] {
            fs::write(directory.path().join(FILE), torn).unwrap();
            let (mut file, recovered) = open(directory.path());
            assert_eq!(recovered, Recovered { hard_state: vote(1), entries: vec![entry(1, 1)] });
            file.append(None, vec![entry(2, 1)]).unwrap();
            assert_eq!(open(directory.path()).1.entries, [entry(1, 1), entry(2, 1)]);
        }
    }
}

#[test]
fn damage_before_the_last_record_is_an_error_and_changes_nothing() {
    let directory = TempDir::new().unwrap();
    let (contents, first) = two_records(directory.path());
    for offset in 0..first {
        let mut damaged = contents.clone();
        damaged[offset] ^= 0x40;
        fs::write(directory.path().join(FILE), &damaged).unwrap();
        let error = LogFile::open(&directory.path().join(FILE)).err().expect("an error");
        assert!(error.to_string().starts_with("the log is damaged at byte 0;"), "{error}");
        assert_eq!(fs::read(directory.path().join(FILE)).unwrap(), damaged);
    }
}
