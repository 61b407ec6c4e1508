//! Checks histories with known verdicts that other projects recorded. `recorded/README.md` gives
//! their source.

use std::fs;
use std::path::{Path, PathBuf};

use kvstore_testkit::checker::linearizability::{Judgement, Model, Operation, Violation, check};

use super::{STEP_LIMIT, jepsen, kv_log, one_key};

/// Returns the directory of a set of histories.
fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/slow/exhaustive/linearizability/recorded")
        .join(name)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns an error message if `verdict` is not the expected one.
fn disagreement<M: Model>(
    name: &str,
    holds: bool,
    verdict: &Judgement<Violation<M>>,
) -> Option<String> {
    match verdict {
        Judgement::Holds if holds => None,
        Judgement::Violated(_) if !holds => None,
        _ => Some(format!("{name} should hold: {holds}, but {verdict}")),
    }
}

fn answered<M: Model>(operations: &[Operation<M>]) -> usize {
    operations.iter().filter(|operation| operation.response.is_some()).count()
}

#[test]
fn jepsen_logs_of_etcd_get_their_known_verdicts() {
    let folder = folder("jepsen");
    let verdicts = read(&folder.join("verdicts.txt"));
    let mut checked = [0, 0];
    let mut wrong = Vec::new();
    for line in verdicts.lines() {
        let (name, verdict) = line.split_once(' ').expect("a name and a verdict");
        let holds = match verdict {
            "linearizable" => true,
            "not-linearizable" => false,
            _ => panic!("{name} has the verdict {verdict}"),
        };
        let operations = jepsen::parse(&read(&folder.join(name).with_extension("log")));
        assert!(answered(&operations) > 20, "{name} is nearly empty");
        wrong.extend(disagreement(name, holds, &check(&one_key(operations), STEP_LIMIT)));
        checked[usize::from(holds)] += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(checked.iter().all(|count| *count > 0), "both verdicts occur: {checked:?}");
    let logs = fs::read_dir(&folder).expect("a readable folder").flatten();
    let logs =
        logs.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "log"));
    assert_eq!(logs.count(), checked[0] + checked[1], "each log has a verdict");
}

#[test]
fn kv_histories_get_their_known_verdicts() {
    let folder = folder("kv");
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)
        .expect("a readable folder")
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let mut checked = [0, 0];
    let mut wrong = Vec::new();
    for file in
        files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "txt"))
    {
        let name = file.file_stem().and_then(|stem| stem.to_str()).expect("names are text");
        let holds = name.ends_with("-ok");
        assert!(holds || name.ends_with("-bad"), "{name} says nothing about its verdict");
        let keys = kv_log::parse(&read(file));
        assert!(keys.values().map(|operations| answered(operations)).sum::<usize>() > 20);
        wrong.extend(disagreement(name, holds, &check(&keys, STEP_LIMIT)));
        checked[usize::from(holds)] += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(checked.iter().all(|count| *count > 0), "both verdicts occur: {checked:?}");
}
