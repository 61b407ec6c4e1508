//! Decides whether an unknown key in the configuration file stops the start.
//!
//! etcd ignores such keys, so files that have worked for years contain them. But after some typing
//! errors, a member would run without a protection, on an empty directory, or in another cluster.

use anyhow::{Result, ensure};
use strsim::damerau_levenshtein;

use super::flags::{self, Flag};
use super::treatment::Treatment;
use super::yaml::{SECURITY_SECTIONS, Setting};

/// The most edits by which a key may differ from a critical name and still stop the start.
const MAX_EDITS: usize = 2;
/// The critical flags that are not in a group for security. The last three restricted access in
/// earlier versions.
const CRITICAL_NAMES: [&str; 6] =
    ["name", "data-dir", "wal-dir", "access", "ca-file", "peer-ca-file"];
/// The starts of further critical names.
const CRITICAL_PREFIXES: [&str; 2] = ["initial-cluster", "listen-"];

/// Returns the warning for an unknown `setting` in the file at `path`. It omits the value, which
/// may be a password.
///
/// # Errors
/// Fails if the key may stand for a setting that is unsafe to ignore.
pub(super) fn warning(setting: &Setting, path: &str) -> Result<String> {
    let key = &setting.key;
    let name = normalize(&setting.flag_name());
    let names = flags::all().map(|flag| flag.name).chain(SECURITY_SECTIONS);
    let plain_name = name.strip_prefix("experimental-").unwrap_or(&name);
    let distance = |known: &&str| {
        damerau_levenshtein(&name, known).min(damerau_levenshtein(plain_name, known))
    };
    let nearest = names.min_by_key(distance).unwrap_or_default();
    // Check each part, so that a wrong section cannot hide a critical key.
    ensure!(
        !normalize(key).split('.').any(resembles_critical_name),
        "unknown key {key} in {path}: correct or remove it. The nearest setting is {nearest}"
    );
    Ok(format!("ignoring the unknown key {key} in {path}. The nearest setting is {nearest}"))
}

fn normalize(key: &str) -> String {
    key.to_ascii_lowercase().replace('_', "-")
}

fn resembles_critical_name(key: &str) -> bool {
    let has_prefix = |name: &str| CRITICAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let is_critical = |flag: &Flag| flag.treatment == Treatment::Security || has_prefix(flag.name);
    let flags = flags::all().filter(is_critical).map(|flag| flag.name);
    let mut names = flags.chain(CRITICAL_NAMES).chain(SECURITY_SECTIONS);
    has_prefix(key) || names.any(|name| damerau_levenshtein(key, name) <= MAX_EDITS)
}
