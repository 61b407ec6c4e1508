//! Formats log entries for `kvstore inspect --entries`.

use std::ops::RangeInclusive;

use kvstore_core::types::{LeaseId, in_words};
use kvstore_protocol::client::{
    Command, Compare, CompareTarget, KeyRange, Op, Operation, RangeEnd, Relation, StorageLimits,
    Txn, Write,
};
use kvstore_wire::entry::{Entry, Payload};
use serde_json::{Value, json};

/// The maximum number of bytes of a key or value that is printed. Longer ones are truncated.
const SHOWN_BYTES: usize = 40;
/// The maximum number of compares, or of operations in one branch, that is printed for a
/// transaction.
const SHOWN_ITEMS: usize = 4;

/// An inclusive range of log indexes.
pub(super) type Span = RangeInclusive<u64>;

/// Parses `A..B`, `A..`, `..B` or `A`.
pub(super) fn parse_span(text: &str) -> Result<Span, String> {
    let end = |text: &str, open| if text.is_empty() { Ok(open) } else { text.parse() };
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (end(first, 0), end(last, u64::MAX)) {
        (Ok(first), Ok(last)) if first <= last && !text.is_empty() => Ok(first..=last),
        _ => Err(format!("{text:?} is not a range of indexes: use A..B, A.., ..B or A")),
    }
}

/// The fields shown for each entry, in column order.
pub(super) const FIELDS: [&str; 6] = ["index", "term", "kind", "client", "seq", "content"];

/// Returns an entry as a JSON object with the keys in `FIELDS`.
pub(super) fn describe(entry: &Entry) -> Value {
    let mut client = None;
    let mut sequence = None;
    let (kind, content) = match &entry.payload {
        Payload::NoOp { leader, .. } => ("no-op", format!("leader {leader}")),
        Payload::Configuration(configuration) => {
            let ids = configuration.members().map(|member| member.id.to_string());
            let ids = ids.collect::<Vec<_>>().join(",");
            ("members", format!("{ids} of cluster {}", configuration.cluster))
        }
        Payload::Command(command) => match Command::decode(command.clone()) {
            Ok(Command::Write { write, .. }) => {
                client = Some(write.client.to_string());
                sequence = Some(write.sequence.0);
                operation(&write)
            }
            Ok(Command::Users(command)) => ("users", format!("{command:?}")),
            Ok(Command::ExpireSessions) => ("expire sessions", String::new()),
            Ok(Command::RenewLeases(ids)) => ("renew leases", in_words(&ids)),
            Ok(Command::ExpireLease { id, .. }) => ("expire lease", id.to_string()),
            Ok(Command::ExpireKeys { before, .. }) => {
                ("expire keys", format!("before {} ms", before.0))
            }
            Ok(Command::Timestamp) => ("timestamp", String::new()),
            Ok(Command::SetStorageLimits(StorageLimits {
                quota_bytes,
                history_bytes,
                live_bytes,
            })) => {
                let mut limits = format!("quota {quota_bytes} bytes");
                if history_bytes != u64::MAX {
                    limits += &format!(", history {history_bytes} bytes");
                }
                if live_bytes != u64::MAX {
                    limits += &format!(", live data {live_bytes} bytes");
                }
                ("set limits", limits)
            }
            Err(error) => ("unknown", format!("a command of another version: {error}")),
        },
    };
    json!({
        "index": entry.index.0,
        "term": entry.term.0,
        "kind": kind,
        "client": client,
        "seq": sequence,
        "content": content,
    })
}

fn operation(write: &Write) -> (&'static str, String) {
    let ttl = write.operation.ttl_ms().map_or_default(|ms| format!(", with a TTL of {ms} ms"));
    match &write.operation {
        Operation::Put { key, value, .. } => {
            ("put", format!("{} = {}{ttl}", shown(key), shown(value)))
        }
        Operation::SetTtl { key, .. } => ("set ttl", format!("{}{ttl}", shown(key))),
        Operation::Delete { key } => ("delete", shown(key)),
        Operation::CompareAndSet { key, expected, new, .. } => {
            let expected = expected.as_deref().map_or("absent".to_owned(), shown);
            ("cas", format!("{}: {expected} -> {}{ttl}", shown(key), shown(new)))
        }
        Operation::Add { key, amount, .. } => ("add", format!("{} += {amount}{ttl}", shown(key))),
        Operation::CloseSession { client } => ("close session", client.to_string()),
        Operation::Txn(txn) => ("txn", transaction(txn)),
        Operation::GrantLease { id: LeaseId::NONE, ttl_ms, .. } => {
            ("grant lease", format!("TTL {ttl_ms} ms"))
        }
        Operation::GrantLease { id, ttl_ms, .. } => {
            ("grant lease", format!("{id}, TTL {ttl_ms} ms"))
        }
        Operation::RevokeLease { id, .. } => ("revoke lease", id.to_string()),
        Operation::Compact { revision } => ("compact", format!("below revision {revision}")),
        Operation::SetLeaseLimit { max_leases } => ("lease limit", max_leases.to_string()),
        Operation::ChangeUsers(change) => ("users", format!("{change:?}")),
        Operation::SetHistoryAge { max_age_ms } => ("history age", format!("{max_age_ms} ms")),
        Operation::SetAutomaticHistory => ("history age", "automatic".to_owned()),
        Operation::ForgetHistory => ("forget history", String::new()),
        Operation::SetHistoryLimit { max_bytes } => ("history limit", format!("{max_bytes} bytes")),
    }
}

/// Formats a transaction on one line, and omits its empty parts.
fn transaction(txn: &Txn) -> String {
    let parts = [
        list("if", &txn.compares, compare),
        list("then", &txn.then, op),
        list("else", &txn.otherwise, op),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Formats the first [`SHOWN_ITEMS`] of `items` after `keyword`. Returns `None` if there are no
/// items.
fn list<T>(keyword: &str, items: &[T], format: fn(&T) -> String) -> Option<String> {
    let mut parts: Vec<String> = items.iter().take(SHOWN_ITEMS).map(format).collect();
    if items.len() > SHOWN_ITEMS {
        parts.push(format!("... ({} in all)", items.len()));
    }
    (!items.is_empty()).then(|| format!("{keyword} {}", parts.join(", ")))
}

fn compare(compare: &Compare) -> String {
    let (field, operand) = match &compare.target {
        CompareTarget::Value(value) => ("value", shown(value)),
        CompareTarget::Version(version) => ("version", version.to_string()),
        CompareTarget::Create(revision) => ("create", revision.to_string()),
        CompareTarget::Mod(revision) => ("mod", revision.to_string()),
        CompareTarget::Lease(lease) => ("lease", lease.to_string()),
        CompareTarget::Unchanged(revision) => ("unchanged", revision.to_string()),
        CompareTarget::Number(number) => ("number", number.to_string()),
    };
    let relation = match compare.relation {
        Relation::Equal => "=",
        Relation::NotEqual => "!=",
        Relation::Less => "<",
        Relation::Greater => ">",
    };
    format!("{field}({}) {relation} {operand}", key_range(&compare.keys))
}

fn op(op: &Op) -> String {
    match op {
        Op::Range(range) => format!("get {}", key_range(&range.keys)),
        Op::Put(put) => {
            let value = put.value.as_deref().map_or("its value".to_owned(), shown);
            let lease = match put.lease {
                Some(LeaseId::NONE) => String::new(),
                Some(lease) => format!(" with lease {lease}"),
                None => " with its lease".to_owned(),
            };
            format!("put {} = {value}{lease}", shown(&put.key))
        }
        Op::Delete(delete) => format!("delete {}", key_range(&delete.keys)),
        Op::Txn(nested) => format!("({})", transaction(nested)),
    }
}

fn key_range(keys: &KeyRange) -> String {
    match &keys.end {
        RangeEnd::Single => shown(&keys.start),
        RangeEnd::Before(end) => format!("{}..{}", shown(&keys.start), shown(end)),
        RangeEnd::Unbounded => format!("{}..", shown(&keys.start)),
    }
}

/// Formats bytes as escaped, quoted text. Long input is truncated and followed by its size.
fn shown(bytes: &[u8]) -> String {
    if bytes.len() > SHOWN_BYTES {
        format!("{}... ({} bytes)", shown(&bytes[..SHOWN_BYTES]), bytes.len())
    } else {
        format!("\"{}\"", bytes.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use kvstore_protocol::client::{DeleteRange, Put, Range};

    use super::*;

    #[test]
    fn transaction_is_shown_on_one_line() {
        let nested = Txn::default().then(DeleteRange::new(KeyRange::prefix("a/")));
        let txn = Txn::default()
            .when(Compare::version("k", Relation::Equal, 0))
            .then(Put::new("k", "v").with_lease(LeaseId(7)))
            .otherwise(nested);
        assert_eq!(
            transaction(&txn),
            concat!(
                r#"if version("k") = 0 then put "k" = "v" with lease 0000000000000007 "#,
                r#"else (then delete "a/".."a0")"#
            )
        );
        let long = (0..9).fold(Txn::default(), |txn, _| txn.then(Range::new(KeyRange::key("k"))));
        assert_eq!(
            transaction(&long),
            r#"then get "k", get "k", get "k", get "k", ... (9 in all)"#
        );
    }

    #[test]
    fn span_parses_every_range_form() {
        let span = |text: &str| parse_span(text).map(Span::into_inner).ok();
        assert_eq!(span("3..7"), Some((3, 7)));
        assert_eq!(span("3.."), Some((3, u64::MAX)));
        assert_eq!(span("..7"), Some((0, 7)));
        assert_eq!(span("5"), Some((5, 5)));
        for text in ["", "a", "7..3", "1..b", "-1..2"] {
            assert_eq!(span(text), None, "{text}");
        }
    }

    #[test]
    fn long_or_binary_bytes_are_shown_on_one_short_line() {
        assert_eq!(shown(b"a\n\xff"), r#""a\n\xff""#);
        assert_eq!(shown(&[b'x'; 1000]), format!("\"{}\"... (1000 bytes)", "x".repeat(40)));
    }
}
