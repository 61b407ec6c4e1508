//! Runs the fuzz targets of `tests/tools/fuzz` on a stable toolchain, with the checked-in corpora
//! and mutations of them. Save a failing input from `cargo fuzz` in its corpus as `regression-...`
//! to keep testing it.

#[expect(unreachable_pub, reason = "this module is also the library of `tests/tools/fuzz`")]
mod targets;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use kvstore_protocol::client::RoleName;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The directory with one corpus for each target, relative to the root of the repository.
const CORPORA: &str = "tests/tools/fuzz/corpus";
/// The number of generated inputs per target.
const MADE_INPUTS: usize = 40_000;
/// The number of generated inputs for a slow target that opens a directory or a database, or
/// verifies a signature, for each input.
const FEWER_INPUTS: usize = 4_000;
/// The approximate maximum length of a generated input.
const MADE_BYTES: usize = 600;

fn try_target(name: &str, target: fn(&[u8]), made: usize) {
    let corpus = corpus(name);
    assert!(corpus.len() >= 5, "only {} kept inputs", corpus.len());
    for input in corpus.iter() {
        try_input(name, target, input);
    }
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..made {
        try_input(name, target, &made_of(&corpus, &mut rng));
    }
}

/// Returns a target's checked-in inputs, sorted by file name.
fn corpus(name: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(CORPORA).join(name);
    let files =
        fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = files.map(|file| file.expect("a readable folder").path()).collect();
    // Skip the files that `cargo fuzz` generated. Their names have no dash.
    paths.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().contains('-')));
    paths.sort();
    paths.iter().map(|path| fs::read(path).expect("a readable file")).collect()
}

/// Generates an input by splicing two corpus inputs, mutating some bytes, and sometimes appending
/// random bytes.
fn made_of(corpus: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let mut input = Vec::new();
    for _ in 0..2 {
        let kept = &corpus[rng.random_range(0..corpus.len())];
        let start = if input.is_empty() { 0 } else { rng.random_range(0..=kept.len()) };
        input.extend_from_slice(&kept[start..rng.random_range(start..=kept.len())]);
    }
    input.truncate(MADE_BYTES);
    for _ in 0..rng.random_range(0..8) {
        let at = rng.random_range(0..=input.len());
        match rng.random_range(0..3) {
            0 if at < input.len() => input[at] = rng.random(),
            1 if at < input.len() => drop(input.remove(at)),
            _ => input.insert(at, rng.random()),
        }
    }
    if rng.random_bool(0.2) {
        input.extend((0..rng.random_range(0..MADE_BYTES)).map(|_| rng.random::<u8>()));
    }
    input
}

/// Runs `target` on one input. If it panics, saves the input and prints how to add it to the
/// corpus.
fn try_input(name: &str, target: fn(&[u8]), input: &[u8]) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| target(input))) {
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-input"));
        fs::write(&kept, input).expect("the target directory can be written to");
        eprintln!("{name} fails on {}: copy it to {CORPORA}/{name}/regression-N", kept.display());
        resume_unwind(panic);
    }
}

#[test]
fn frames_are_the_same_however_they_are_split() {
    try_target("frame_decoder", targets::frame_decoder, MADE_INPUTS);
}

#[test]
fn values_that_can_be_decoded_have_one_encoding() {
    try_target("messages", targets::messages, MADE_INPUTS);
}

#[test]
fn unauthenticated_peers_deliver_no_messages() {
    try_target("handshake", targets::handshake, MADE_INPUTS);
}

#[test]
fn requests_over_http_are_the_same_however_they_are_split() {
    try_target("http_requests", targets::http_requests, MADE_INPUTS);
}

#[test]
fn damaged_log_recovers_a_prefix_or_is_rejected() {
    try_target("log_scanner", targets::log_scanner, FEWER_INPUTS);
}

#[test]
fn raft_core_keeps_its_invariants_on_any_input() {
    try_target("raft_step", targets::raft_step, MADE_INPUTS);
}

#[test]
fn raft_corpus_reaches_every_role() {
    let corpus = corpus("raft_step");
    let roles: Vec<RoleName> =
        corpus.iter().flat_map(|input| targets::raft_step::roles_taken(input)).collect();
    for role in [RoleName::Follower, RoleName::PreCandidate, RoleName::Candidate, RoleName::Leader]
    {
        assert!(roles.contains(&role), "no kept input makes the core a {role:?}");
    }
}

#[test]
fn changed_certificate_is_rejected() {
    try_target("certificates", targets::certificates, FEWER_INPUTS);
}

#[test]
fn timer_wheel_matches_its_model() {
    try_target("timer_wheel", targets::timer_wheel, MADE_INPUTS);
}

#[test]
fn snapshot_is_read_the_same_however_it_is_cut() {
    try_target("snapshot_reader", targets::snapshot_reader, FEWER_INPUTS);
}

#[test]
fn damaged_snapshot_of_etcd_is_read_or_rejected() {
    try_target("etcd_snapshot", targets::etcd_snapshot, FEWER_INPUTS);
}
