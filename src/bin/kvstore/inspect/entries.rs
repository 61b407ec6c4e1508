//! Formats log entries for `kvstore inspect --entries`.

use std::str::FromStr;

use kvstore::types::LogIndex;
use kvstore::wire::client::{Command, Operation, Write};
use kvstore::wire::entry::{Entry, Payload};
use serde_json::{Value, json};

/// The maximum number of bytes of a key or value that is printed. Longer ones are truncated.
const SHOWN_BYTES: usize = 40;

/// An inclusive range of log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    first: u64,
    last: u64,
}

impl Span {
    pub(super) fn contains(self, index: LogIndex) -> bool {
        (self.first..=self.last).contains(&index.0)
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("{text:?} is not a range of indexes: use A..B, A.., ..B or A");
        let end = |text: &str, open: u64| match text {
            "" => Ok(open),
            text => text.parse().map_err(|_| malformed()),
        };
        let (first, last) = match text.split_once("..") {
            _ if text.is_empty() => return Err(malformed()),
            Some((first, last)) => (end(first, 0)?, end(last, u64::MAX)?),
            None => (end(text, 0)?, end(text, 0)?),
        };
        if last < first { Err(malformed()) } else { Ok(Self { first, last }) }
    }
}

/// The fields shown for each entry, in column order.
pub(super) const FIELDS: [&str; 6] = ["index", "term", "kind", "client", "seq", "content"];

/// Returns an entry as a JSON object with the keys in `FIELDS`.
pub(super) fn describe(entry: &Entry) -> Value {
    let (mut client, mut sequence) = (None, None);
    let (kind, content) = match &entry.payload {
        Payload::NoOp { leader } => ("no-op", format!("leader {leader}")),
        Payload::Configuration(configuration) => {
            let ids = configuration.members().map(|member| member.id.to_string());
            let ids = ids.collect::<Vec<_>>().join(",");
            ("members", format!("{ids} of cluster {}", configuration.cluster))
        }
        Payload::Command(command) => match Command::decode(command.clone()) {
            Ok(Command::Write(write) | Command::AuthenticatedWrite(_, write)) => {
                (client, sequence) = (Some(write.client.to_string()), Some(write.sequence.0));
                operation(&write)
            }
            Ok(Command::ExpireSessions) => ("expire sessions", String::new()),
            Err(error) => ("unknown", format!("a command of another version: {error}")),
        },
    };
    let (index, term) = (entry.index.0, entry.term.0);
    json!({ "index": index, "term": term, "kind": kind, "client": client, "seq": sequence, "content": content })
}

fn operation(write: &Write) -> (&'static str, String) {
    match &write.operation {
        Operation::Put { key, value } => ("put", format!("{} = {}", shown(key), shown(value))),
        Operation::Delete { key } => ("delete", shown(key)),
        Operation::CompareAndSet { key, expected, new } => {
            let expected = expected.as_ref().map_or_else(|| "absent".to_owned(), |value| shown(value));
            ("cas", format!("{}: {expected} -> {}", shown(key), shown(new)))
        }
        Operation::CloseSession { client } => ("close session", client.to_string()),
    }
}

/// Formats bytes as escaped, quoted text. Long input is truncated and followed by its size.
fn shown(bytes: &[u8]) -> String {
    let cut = &bytes[..bytes.len().min(SHOWN_BYTES)];
    let more = if cut.len() < bytes.len() { format!("... ({} bytes)", bytes.len()) } else { String::new() };
    format!("\"{}\"{more}", cut.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_parses_every_range_form() {
        let span = |text: &str| text.parse::<Span>().map(|span| (span.first, span.last)).ok();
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
