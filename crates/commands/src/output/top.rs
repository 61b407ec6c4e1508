//! Formats the samples of `top`.

use std::io::{self, Write};

use kvstore_cli::{status_json, write_table};
use kvstore_protocol::client::MemberNames;
use kvstore_protocol::client::load::{Dimension, Load};
use serde_json::{Value, json};

use super::{Output, put_bytes, row_name, scan_field, size, with_fields};
use crate::top::{Line, Sample, TopArguments};

/// Each table, with its heading and its field in JSON.
const TABLES: [(Dimension, &str, &str); 4] = [
    (Dimension::User, "USER", "users"),
    (Dimension::Address, "ADDRESS", "addresses"),
    (Dimension::Prefix, "PREFIX", "prefixes"),
    (Dimension::Gateway, "GATEWAY", "gateways"),
];
/// The most gateways that the column `VIA` names.
const MAX_VIA: usize = 2;
/// Moves the cursor to the top of the terminal, and erases the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

impl Output {
    /// Prints a sample of the load: as rates in text, or as totals in JSON. With `is_live`, the
    /// text replaces the previous sample on the screen.
    pub(crate) fn top(
        &mut self,
        sample: &Sample,
        names: &MemberNames,
        flags: &TopArguments,
        is_live: bool,
    ) -> io::Result<()> {
        let limit = flags.limit.unwrap_or(if is_live && !self.json { 5 } else { 10 });
        let tables = TABLES.map(|(dimension, ..)| sample.table(dimension, flags.sort, limit));
        let mut total = Load::default();
        tables[0].iter().for_each(|user| total.add(user.load));
        if self.json {
            return self.object(sample_object(sample, total, &tables));
        }
        if is_live {
            write!(self.out, "{CLEAR_SCREEN}")?;
        }
        let (members, seconds) = (sample.members.len(), sample.seconds);
        let complete = members - sample.missing().count();
        let [calls, bytes_in, bytes_out, watches, _] = rates(total, seconds);
        writeln!(
            self.out,
            "{complete} of {members} members for {seconds} s: {calls} calls/s, {bytes_in}/s in, \
             {bytes_out}/s out, {watches} watches"
        )?;
        for (member, why) in sample.missing() {
            let id = member.id.map_or("?".to_owned(), |id| names.label(id));
            let line = format!("missing: node {id} ({}): {why}", member.address);
            writeln!(self.out, "{}", scan_field(line.as_bytes()))?;
        }
        // All tables are printed as one, so that their columns line up.
        let mut rows = Vec::new();
        for ((dimension, heading, _), lines) in TABLES.into_iter().zip(&tables) {
            if !lines.is_empty() {
                let has_via = lines.iter().any(|line| !line.via.is_empty());
                let via = if has_via { "VIA" } else { " " };
                let heads = [heading, "CALLS/S", "IN/S", "OUT/S", "WATCHES", "WORK/S", via];
                rows.extend([[" "; 7], heads].map(|row| row.map(str::to_owned).to_vec()));
                rows.extend(lines.iter().map(|line| row(dimension, line, seconds)));
            }
        }
        write_table(&mut self.out, &[], rows)
    }
}

fn row(dimension: Dimension, line: &Line, seconds: u64) -> Vec<String> {
    let name = match (dimension, line.name.as_deref()) {
        (_, None) => "(other)".into(),
        (Dimension::User, Some(b"")) => "(no user)".into(),
        (Dimension::Prefix, Some(b"")) => "(no key)".into(),
        (Dimension::Prefix, Some(b"\0")) => "(all keys)".into(),
        (_, Some(name)) => row_name(name),
    };
    let via = match line.via.len() {
        // An empty cell would be shown as a dash.
        0 => " ".to_owned(),
        1..=MAX_VIA => line.via.join(", "),
        count => format!("{} and {} more", line.via[..MAX_VIA].join(", "), count - MAX_VIA),
    };
    [name.into_owned()].into_iter().chain(rates(line.load, seconds)).chain([via]).collect()
}

/// Formats the calls, the bytes in and the bytes out per second, the number of watches, and the
/// work per second.
fn rates(load: Load, seconds: u64) -> [String; 5] {
    [
        format!("{:.1}", load.calls as f64 / seconds as f64),
        size(load.bytes_in / seconds),
        size(load.bytes_out / seconds),
        load.watches.to_string(),
        size(load.weight() / seconds),
    ]
}

fn sample_object(sample: &Sample, total: Load, tables: &[Vec<Line>]) -> Value {
    let missing = sample.missing().map(|(member, why)| {
        json!({ "id": member.id.map(status_json::id), "addr": member.address, "message": why })
    });
    let mut object = json!({
        "ok": true,
        "seconds": sample.seconds,
        "members": sample.members.len(),
        "missing": Vec::from_iter(missing),
        "total": load_object(total),
    });
    for ((_, _, field), lines) in TABLES.into_iter().zip(tables) {
        object[field] = lines.iter().map(line_object).collect();
    }
    object
}

fn line_object(line: &Line) -> Value {
    let mut object = json!({});
    match &line.name {
        Some(name) => put_bytes(&mut object, "name", name),
        None => object["other"] = json!(true),
    }
    object["via"] = json!(line.via);
    with_fields(object, load_object(line.load))
}

fn load_object(load: Load) -> Value {
    json!({
        "calls": load.calls,
        "bytes_in": load.bytes_in,
        "bytes_out": load.bytes_out,
        "watches": load.watches,
        "work": load.weight(),
    })
}
