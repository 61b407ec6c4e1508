//! Formats the preview and the result of `import` and `revert`.

use std::io::{self, Write};

use kvstore_client::{KeyChange, Replacement, Reply};
use serde_json::json;

use super::{MAX_EXCERPT_BYTES, Output, excerpt, put_bytes, scan_field, size};

/// How many bytes before their first difference the excerpts of two long values start.
const CONTEXT_BYTES: usize = 20;

impl Output {
    /// Prints one line for each change and for each key that is left alone, and flushes them.
    /// JSON always has the values.
    pub(crate) fn preview(&mut self, plan: &Replacement, has_values: bool) -> io::Result<()> {
        for change in &plan.changes {
            let (key, old, new) = (&change.key, change.old.as_deref(), change.new.as_deref());
            if !self.json {
                writeln!(self.out, "{}", change_line(key, old, new, has_values))?;
                continue;
            }
            let kind = if new.is_some() { "put" } else { "delete" };
            let mut object = json!({ "ok": true, "type": kind, "falls": falls(old, new) });
            for (name, bytes) in [("key", Some(&key[..])), ("previous", old), ("value", new)] {
                if let Some(bytes) = bytes {
                    put_bytes(&mut object, name, bytes);
                }
            }
            self.object(object)?;
        }
        for key in &plan.leased {
            if self.json {
                let mut object = json!({ "ok": true, "type": "leased" });
                put_bytes(&mut object, "key", key);
                self.object(object)?;
            } else {
                writeln!(self.out, "! {}\tleft alone: it has or had a lease", scan_field(key))?;
            }
        }
        if !self.json && !plan.changes.is_empty() {
            let [created, updated, deleted] = counts(plan);
            writeln!(self.out, "{created} to create, {updated} to update, {deleted} to delete")?;
        }
        self.flush()
    }

    /// Prints the result of `plan`, which has been applied in this many `transactions`. That is 0
    /// after a dry run, or if the plan has no changes.
    pub(crate) fn replaced<T>(
        &mut self,
        reply: &Reply<T>,
        plan: &Replacement,
        transactions: usize,
    ) -> io::Result<()> {
        let [created, updated, deleted] = counts(plan);
        let more = json!({
            "created": created,
            "updated": updated,
            "deleted": deleted,
            "leased": plan.leased.len(),
            "transactions": transactions,
        });
        let words = match transactions {
            0 if plan.changes.is_empty() => "OK (nothing to change)".to_owned(),
            0 => "OK (dry run)".to_owned(),
            1 => format!("OK revision={}", reply.revision),
            _ => format!("OK revision={} transactions={transactions}", reply.revision),
        };
        match plan.leased.len() {
            0 => self.print_result(reply, more, words),
            count => self.print_result(reply, more, format!("{words} left_out={count}")),
        }
    }
}

/// Counts the keys that `plan` creates, updates and deletes.
fn counts(plan: &Replacement) -> [usize; 3] {
    let count =
        |is_counted: fn(&&KeyChange) -> bool| plan.changes.iter().filter(is_counted).count();
    let (created, deleted) = (count(|it| it.old.is_none()), count(|it| it.new.is_none()));
    [created, plan.changes.len() - created - deleted, deleted]
}

pub(super) fn change_line(
    key: &[u8],
    old: Option<&[u8]>,
    new: Option<&[u8]>,
    has_values: bool,
) -> String {
    let (sign, values) = match (old, new) {
        (Some(old), Some(new)) => {
            let shared = old.iter().zip(new).take_while(|(old, new)| old == new).count();
            let from = shared.saturating_sub(CONTEXT_BYTES);
            ('~', format!("{} -> {}", sized_excerpt(old, from), sized_excerpt(new, from)))
        }
        (Some(old), None) => ('-', sized_excerpt(old, 0)),
        (None, new) => ('+', sized_excerpt(new.unwrap_or_default(), 0)),
    };
    let mark = if falls(old, new) { "\t(the number falls)" } else { "" };
    let values = if has_values { format!("\t{values}") } else { String::new() };
    format!("{sign} {}{values}{mark}", scan_field(key))
}

/// Formats the [`excerpt`] of `value`, with the value's size if that is only a part of it.
fn sized_excerpt(value: &[u8], from: usize) -> String {
    let shown = excerpt(value, from);
    if value.len() <= MAX_EXCERPT_BYTES {
        shown
    } else {
        format!("{shown} ({})", size(value.len() as u64))
    }
}

/// Returns whether a number gets lower, so that a counter would repeat its values. A deleted key
/// counts as 0, as it does for `add`.
fn falls(old: Option<&[u8]>, new: Option<&[u8]>) -> bool {
    let number = |value: &[u8]| str::from_utf8(value.trim_ascii_end()).ok()?.parse::<i64>().ok();
    old.and_then(number).zip(new.map_or(Some(0), number)).is_some_and(|(old, new)| new < old)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(old: Option<&str>, new: Option<&str>) -> String {
        change_line(b"k", old.map(str::as_bytes), new.map(str::as_bytes), true)
    }

    #[test]
    fn preview_marks_exactly_the_numbers_that_fall() {
        for (old, new, expected) in [
            (Some("10"), Some("9"), "~ k\t10 -> 9\t(the number falls)"),
            (Some("9"), Some("10"), "~ k\t9 -> 10"),
            (Some("1\n"), Some("-1"), "~ k\t$'1\\n' -> -1\t(the number falls)"),
            (Some("7"), None, "- k\t7\t(the number falls)"),
            (Some("b"), Some("a"), "~ k\tb -> a"),
            (None, Some("-1"), "+ k\t-1"),
        ] {
            assert_eq!(line(old, new), expected);
        }
    }

    #[test]
    fn preview_of_long_values_shows_where_they_differ() {
        let [old, new] = ["old", "new"].map(|word| format!("{0}{word}{0}", "€".repeat(200)));
        let shown = |word| format!("...{}{word}{}... (1.2 KiB)", "€".repeat(7), "€".repeat(12));
        assert_eq!(
            line(Some(&old), Some(&new)),
            format!("~ k\t{} -> {}", shown("old"), shown("new"))
        );
    }
}
