//! Checks the sample encodings that each release has recorded. `tests/golden/README.md` describes
//! them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;

use anyhow::{Result, ensure};
use bytes::Bytes;
use kvstore_testkit::released::{for_each_release, golden_directory};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::Format;

/// The number of random values from which a release's samples are chosen.
const CANDIDATES: usize = 100_000;

/// Checks that each recorded sample of the format `name` has kept its meaning and its encoding.
pub(super) fn check<F: Format>(name: &str, values: impl Strategy<Value = F>) -> Result<()> {
    let file = format!("messages/{name}.txt");
    if std::env::var_os("RECORD_RELEASE").is_some() {
        record(&file, values)?;
    }
    for_each_release(&file, |path| {
        let text = fs::read_to_string(path)?;
        ensure!(!text.is_empty(), "there are no samples");
        for sample in Vec::from_iter(text.lines()).chunks(2) {
            let (hex, recorded) = (sample[0], sample[1]);
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16);
            let bytes = (0..hex.len()).step_by(2).map(byte).collect::<Result<Bytes, _>>()?;
            let value = F::read(bytes.clone())?;
            let decoded = format!("{value:?}");
            // Skipping words allows for new fields, but not for changed or reordered values.
            let mut decoded_words = words(&decoded);
            let is_kept = words(recorded).all(|word| decoded_words.any(|other| other == word));
            ensure!(is_kept, "recorded: {recorded}\n decoded: {decoded}");
            ensure!(value.encoded() == bytes, "{recorded} is now encoded differently");
        }
        Ok(())
    })
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', ',', '(', ')', '{', '}', '[', ']']).filter(|word| !word.is_empty())
}

/// Writes the shortest values that together show each variant of each field.
fn record<F: Format>(file: &str, values: impl Strategy<Value = F>) -> Result<()> {
    let mut runner = TestRunner::deterministic();
    let mut candidates = Vec::from_iter((0..CANDIDATES).map(|_| {
        let value = values.new_tree(&mut runner).expect("a value").current();
        (value.encoded(), format!("{value:?}"))
    }));
    candidates.sort_by_key(|(bytes, _)| bytes.len());

    let path = golden_directory().join(env!("CARGO_PKG_VERSION")).join(file);
    fs::create_dir_all(path.parent().expect("a directory"))?;
    let mut out = File::create_new(path)?;
    let mut shown = BTreeSet::new();
    for (bytes, value) in &candidates {
        // Strings are random, so only the names outside them count.
        let plain = value.replace("\\\\", "").replace("\\\"", "");
        let is_name = |word: &&str| word.chars().all(|c| c.is_alphabetic() || "_:".contains(c));
        let names = Vec::from_iter(plain.split('"').step_by(2).flat_map(words).filter(is_name));
        let before = shown.len();
        shown.extend(names.windows(2).filter(begins_with_field).map(|pair| pair.join(" ")));
        shown.extend(names.iter().map(ToString::to_string));
        if shown.len() > before {
            let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
            writeln!(out, "{hex}\n{value}")?;
        }
    }
    Ok(())
}

/// Returns whether the first of two names is that of a field, whose value begins with the second.
fn begins_with_field(pair: &&[&str]) -> bool {
    pair[0].ends_with(':')
}
