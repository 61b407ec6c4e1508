//! Reads the files that `import` takes: an [export](crate::export_file), nested JSON, or the output
//! of `consul kv export`.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};

use base64::prelude::{BASE64_STANDARD, Engine};
use encoding_rs_io::DecodeReaderBytesBuilder;
use kvstore_client::Bytes;
use kvstore_wire::MAX_KEY_BYTES;
use serde_core::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::export_file::decode;

/// The largest size of a file, and of its pairs. An endless input must not exhaust the memory.
const MAX_BYTES: u64 = 2 << 30;
/// What each pair counts beyond its key and value.
const PAIR_BYTES: usize = 128;
const TOO_LARGE: &str = "it exceeds 2 GiB; import it in parts, or restore a backup";
/// The most objects around a value.
const MAX_DEPTH: usize = 64;
/// The most characters of a key that a message shows.
const SHOWN_CHARS: usize = 128;

/// Parses `input` while it reads it. An error names its key, or its line and column.
pub(crate) fn parse(input: impl Read) -> io::Result<Vec<(Bytes, Bytes)>> {
    // Without passing UTF-8 through, the decoder would replace invalid bytes in silence.
    let mut decoder = DecodeReaderBytesBuilder::new();
    let text = decoder.utf8_passthru(true).strip_bom(true).build(input);
    let mut text = BufReader::new(text).take(MAX_BYTES);
    // JSON never has this byte, and in UTF-16 each of its brackets does.
    if text.fill_buf()?.contains(&0) {
        return Err(io::Error::other(
            "it has zero bytes, as UTF-16 without a byte order mark does; save it as UTF-8",
        ));
    }
    let mut pairs = Pairs::default();
    // Only a `BufReader` that the parser owns is read quickly, byte by byte.
    let mut parser = serde_json::Deserializer::from_reader(BufReader::new(&mut text));
    let folder = Folder { pairs: &mut pairs, path: Vec::new(), depth: 0 };
    let result = parser.deserialize_any(folder).and_then(|()| parser.end());
    drop(parser);
    if text.limit() == 0 {
        return Err(io::Error::other(TOO_LARGE));
    }
    result.map_err(io::Error::other)?;
    pairs.ascending.extend(pairs.others);
    Ok(pairs.ascending)
}

/// The pairs of a file. Most files are sorted, and so need no search for a duplicate.
#[derive(Default)]
struct Pairs {
    ascending: Vec<(Bytes, Bytes)>,
    /// The pairs that came after a higher key.
    others: BTreeMap<Bytes, Bytes>,
    bytes: u64,
}

impl Pairs {
    fn insert(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        self.bytes += (key.len() + value.len() + PAIR_BYTES) as u64;
        if key.len() > MAX_KEY_BYTES {
            return Err(about(&key, format_args!("it exceeds {MAX_KEY_BYTES} bytes")));
        } else if self.bytes > MAX_BYTES {
            return Err(TOO_LARGE.into());
        } else if self.ascending.last().is_none_or(|(last, _)| *last < key) {
            self.ascending.push((key, value));
        } else if self.ascending.binary_search_by(|(other, _)| other.cmp(&key)).is_ok()
            || self.others.insert(key.clone(), value).is_some()
        {
            return Err(about(&key, "it appears a second time"));
        }
        Ok(())
    }
}

/// Collects the pairs of one object. serde's own maps would accept a duplicate key.
struct Folder<'a> {
    pairs: &'a mut Pairs,
    /// The start of all keys in the object.
    path: Vec<u8>,
    depth: usize,
}

impl Folder<'_> {
    /// Adds the member `name` of this object, whose value is the JSON text `json`.
    fn add(&mut self, name: &str, json: &str) -> Result<(), String> {
        let mut key =
            [&self.path, &*decode(name).map_err(|why| about(name.as_bytes(), why))?].concat();
        let value = match json.as_bytes()[0] {
            b'"' if !json.contains(['\\', '$']) => {
                Bytes::copy_from_slice(&json.as_bytes()[1..json.len() - 1])
            }
            b'"' => {
                let text: String = serde_json::from_str(json).map_err(|why| about(&key, why))?;
                decode(&text).map_err(|why| about(&key, why))?.into_owned().into()
            }
            b'{' if self.depth == MAX_DEPTH || key.len() > MAX_KEY_BYTES => {
                return Err(about(&key, "it is too long, or nested too deeply"));
            }
            b'{' => {
                if !key.ends_with(b"/") {
                    key.push(b'/');
                }
                let folder = Folder { pairs: self.pairs, path: key, depth: self.depth + 1 };
                let result = serde_json::Deserializer::from_str(json).deserialize_map(folder);
                // The position in this part of the file would mislead.
                let without_position = |text: String| match text.rsplit_once(" at line ") {
                    Some((why, _)) => why.to_owned(),
                    None => text,
                };
                return result.map_err(|error| without_position(error.to_string()));
            }
            b'[' => return Err(about(&key, "a list is not a value; put it in quotes")),
            b'n' => {
                return Err(about(&key, "null is not a value; put it in quotes, or omit the key"));
            }
            _ => Bytes::copy_from_slice(json.as_bytes()),
        };
        self.pairs.insert(key.into(), value)
    }

    /// Adds one element of Consul's list.
    fn add_of_consul(&mut self, json: &str) -> Result<(), String> {
        // A parsed list would take many times its size.
        let entry: Value =
            json.starts_with('{').then(|| json.parse().ok()).flatten().unwrap_or_default();
        let (Some(key), Some(value)) = (entry["key"].as_str(), entry["value"].as_str()) else {
            return Err(
                "a list must be that of `consul kv export`, with a key and a value each".into()
            );
        };
        let key = key.as_bytes();
        if entry.get("flags").is_some_and(|flags| flags != 0) {
            return Err(about(key, "it has flags, which cannot be stored; set them to 0"));
        }
        let value =
            BASE64_STANDARD.decode(value).map_err(|_| about(key, "its value is not base64"))?;
        self.pairs.insert(Bytes::copy_from_slice(key), value.into())
    }
}

impl<'de> Visitor<'de> for Folder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object of keys and values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<(), A::Error> {
        while let Some((name, value)) = object.next_entry::<String, Box<RawValue>>()? {
            self.add(&name, value.get()).map_err(Error::custom)?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        while let Some(entry) = list.next_element::<Box<RawValue>>()? {
            self.add_of_consul(entry.get()).map_err(Error::custom)?;
        }
        Ok(())
    }

    /// The default message would repeat the whole string.
    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Err(E::custom("it is a string, not a JSON object of keys and values"))
    }
}

fn about(key: &[u8], why: impl fmt::Display) -> String {
    let start = String::from_utf8_lossy(&key[..key.len().min(4 * SHOWN_CHARS)]);
    let shown = String::from_iter(start.chars().take(SHOWN_CHARS));
    let rest = if shown.len() < start.len() { "..." } else { "" };
    format!("the key {shown:?}{rest}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<String> {
        let show = |(key, value): (Bytes, Bytes)| {
            format!("{}={}", key.escape_ascii(), value.escape_ascii())
        };
        parse(text.as_bytes()).unwrap().into_iter().map(show).collect()
    }

    #[test]
    fn numbers_stay_as_written_and_objects_are_folders() {
        let text =
            r#"{"n": 1.50, "big": 1e400, "db": {"on": true, "pool/": {"max": -0}, "none": {}}}"#;
        assert_eq!(pairs(text), ["n=1.50", "big=1e400", "db/on=true", "db/pool/max=-0"]);
    }

    #[test]
    fn export_of_consul_keeps_binary_values_and_text_that_looks_quoted() {
        let text = r#"[{"key": "$'a'", "flags": 0, "value": "/wAK"}, {"key": "b/", "flags": 0, "value": ""}]"#;
        assert_eq!(pairs(text), [r"$\'a\'=\xff\x00\n", "b/="]);
        let error = parse(text.replace("0,", "7,").as_bytes()).unwrap_err();
        assert!(error.to_string().contains("it has flags"), "{error}");
    }

    #[test]
    fn error_names_the_key_and_its_line() {
        let long = format!(r#""{}": "2""#, "k".repeat(1 << 20));
        let deep = format!("{}1{}", r#""b": {"#.repeat(100) + r#""c": "#, "}".repeat(100));
        for (second, problem) in [
            (r#""a": "2""#, r#"the key "a": it appears a second time"#),
            (r#""$'\\x61'": "2""#, "it appears a second time"),
            (r#""b/c": 1, "b": {"c": 2}"#, r#"the key "b/c": it appears a second time"#),
            (r#""b": null"#, r#"the key "b": null is not a value; put it in quotes"#),
            (r#""b": {"c": [3]}"#, r#"the key "b/c": a list is not a value; put it in quotes"#),
            (r#""b": "$'x'y", "c": """#, r#"the key "b": text follows"#),
            (r#""b": "2"} {"#, "trailing characters"),
            (&long, r#"kk"...: it exceeds 4096 bytes"#),
            (&deep, "nested too deeply"),
        ] {
            let error =
                parse(format!("{{\"a\": \"1\",\r\n{second}}}").as_bytes()).unwrap_err().to_string();
            assert!(
                error.contains(problem) && error.contains("line 2") && error.len() < 300,
                "{error}"
            );
        }
        for text in [&b""[..], b"[1]", b"{\"a\": \"1\"", b"{\"a\": \"\xff\"}"] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn endless_input_that_is_not_json_fails_immediately() {
        assert!(parse(io::repeat(b'y')).is_err() && parse(io::repeat(0)).is_err());
    }
}
