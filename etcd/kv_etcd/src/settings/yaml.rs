//! Translates etcd's YAML file into flags.
//!
//! The parser's events are used instead of a document tree, so that a scalar such as the name `007`
//! keeps its text.

use anyhow::{Result, bail, ensure};
use saphyr_parser::{Event, Parser, ScalarStyle};

/// Returns each key that is not null with its value. A nested key is `SECTION.KEY`, and a list is
/// joined with commas.
pub(super) fn flatten(text: &str) -> Result<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    // The keys that lead to the current position. The next scalar is a key if there are fewer keys
    // than open mappings.
    let mut keys: Vec<String> = Vec::new();
    let mut open_mappings = 0;
    let mut list: Option<Vec<String>> = None;
    for event in Parser::new_from_str(text.trim_start_matches('\u{feff}')) {
        let (event, span) = event?;
        let line = span.start.line();
        let expects_key = keys.len() < open_mappings;
        // Every event that does not continue the loop completes the value of the last key.
        let value = match (event, &mut list) {
            (
                Event::StreamStart
                | Event::StreamEnd
                | Event::DocumentStart(_)
                | Event::DocumentEnd,
                _,
            ) => {
                continue;
            }
            (Event::Scalar(item, ..), Some(list)) => {
                list.push(item.into_owned());
                continue;
            }
            (Event::Scalar(key, ..), None) if expects_key => {
                keys.push(key.into_owned());
                continue;
            }
            (Event::MappingStart(..), None) if !expects_key => {
                open_mappings += 1;
                continue;
            }
            (Event::SequenceStart(..), None) if !expects_key => {
                list = Some(Vec::new());
                continue;
            }
            (Event::MappingEnd, _) => {
                open_mappings -= 1;
                None
            }
            (Event::SequenceEnd, _) => list.take().map(|items| items.join(",")),
            (Event::Scalar(text, ScalarStyle::Plain, ..), _)
                if ["", "~", "null"].contains(&&*text) =>
            {
                None
            }
            (Event::Scalar(text, ..), _) => Some(text.into_owned()),
            _ => bail!("line {line} has an alias or a nested list: write the value out"),
        };
        ensure!(value.is_none() || !keys.is_empty(), "line {line} is not of the form KEY: VALUE");
        if let Some(value) = value {
            pairs.push((keys.join("."), value));
        }
        keys.pop();
    }
    Ok(pairs)
}

/// Returns the name of the flag that a key from [`flatten`] stands for.
pub(super) fn flag_name(key: &str) -> String {
    match key.split_once('.') {
        Some(("client-transport-security", key)) if key.starts_with("allowed-") => {
            format!("client-cert-{key}")
        }
        Some(("client-transport-security", key)) => key.to_owned(),
        Some(("peer-transport-security", key)) if key.starts_with("allowed-") => {
            format!("peer-cert-{key}")
        }
        // The sample file of etcd 3.3 has this spelling.
        Some(("peer-transport-security", key @ "peer-client-cert-auth")) => key.to_owned(),
        Some(("peer-transport-security", key)) => format!("peer-{key}"),
        Some(("socket-options", key)) => format!("socket-{key}"),
        _ => key.to_owned(),
    }
}
