//! The format of `export`, `import` and `follow`: a JSON object with one string for each key.
//!
//! A JSON string holds only text, so other bytes are quoted as `$'...'`, like those that `scan`
//! prints. Text that starts with `$'` is quoted too, so that each string has one meaning.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};

use kvstore_client::{Bytes, KeyValue};
use serde_core::de::{Deserializer, Error as _, MapAccess, Visitor};

use crate::arguments::txn::unquote;
use crate::output::quoted;

/// Writes an export as its pairs arrive. Each has its own line, so that git can compare two files.
#[derive(Default)]
pub(crate) struct Writer {
    has_begun: bool,
}

impl Writer {
    pub(crate) fn pair(&mut self, out: &mut impl Write, pair: &KeyValue) -> io::Result<()> {
        out.write_all(if self.has_begun { b",\n  " } else { b"{\n  " })?;
        self.has_begun = true;
        serde_json::to_writer(&mut *out, &*encode(&pair.key))?;
        out.write_all(b": ")?;
        Ok(serde_json::to_writer(out, &*encode(&pair.value))?)
    }

    /// Closes the object. An export that has failed earlier is not valid JSON, so that no import
    /// can take it for a whole one.
    pub(crate) fn finish(self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(if self.has_begun { b"\n}\n" } else { b"{}\n" })?;
        out.flush()
    }
}

/// Parses an export. A syntax error names its line and column.
pub(crate) fn parse(text: &str) -> serde_json::Result<BTreeMap<Bytes, Bytes>> {
    // JSON never has this byte, and in UTF-16 each of its brackets does.
    if text.contains('\0') {
        return Err(serde_json::Error::custom(
            "it has zero bytes, as UTF-16 without a byte order mark does; save it as UTF-8",
        ));
    }
    let mut parser = serde_json::Deserializer::from_str(text);
    let pairs = parser.deserialize_map(PairsVisitor)?;
    parser.end().map(|()| pairs)
}

/// Collects the pairs of an object. serde's own maps would accept a duplicate key.
struct PairsVisitor;

impl<'de> Visitor<'de> for PairsVisitor {
    type Value = BTreeMap<Bytes, Bytes>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object of keys and values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut pairs = BTreeMap::new();
        while let Some(name) = object.next_key::<String>()? {
            let invalid =
                |why: &dyn fmt::Display| A::Error::custom(format!("the key {name:?}: {why}"));
            let key = decode(name.clone()).map_err(|why| invalid(&why))?;
            if pairs.contains_key(&key) {
                return Err(invalid(&"it appears a second time"));
            }
            let value = object.next_value::<String>().map_err(|error| invalid(&error))?;
            pairs.insert(key, decode(value).map_err(|why| invalid(&why))?);
        }
        Ok(pairs)
    }
}

fn encode(bytes: &[u8]) -> Cow<'_, str> {
    match str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("$'") => text.into(),
        _ => quoted(bytes),
    }
}

fn decode(text: String) -> Result<Bytes, &'static str> {
    if text.starts_with("$'") { unquote(text.as_bytes()).map(Bytes::from) } else { Ok(text.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(pairs: &BTreeMap<Bytes, Bytes>) -> String {
        let (mut writer, mut out) = (Writer::default(), Vec::new());
        for (key, value) in pairs {
            writer.pair(&mut out, &KeyValue::new(key.clone(), value.clone())).unwrap();
        }
        writer.finish(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn export_has_one_line_for_each_key_and_quotes_only_what_is_not_text() {
        let mut pairs = BTreeMap::new();
        assert_eq!(export(&pairs), "{}\n");
        pairs.insert(Bytes::from("a"), Bytes::from("grün\n"));
        pairs.insert(Bytes::from("b"), Bytes::from_static(b"\xff"));
        assert_eq!(export(&pairs), "{\n  \"a\": \"grün\\n\",\n  \"b\": \"$'\\\\xff'\"\n}\n");
    }

    #[test]
    fn any_bytes_survive_an_export_and_an_import() {
        let odd = ["", "$'", r"$'\xff'", "'\"\\", "\r\n\0", "\u{feff}"].map(Bytes::from);
        let binary = (0..=u8::MAX).map(|byte| Bytes::from(vec![0xff, byte, b'0']));
        let pairs: BTreeMap<_, _> =
            odd.into_iter().chain(binary).map(|bytes| (bytes.clone(), bytes)).collect();
        assert_eq!(parse(&export(&pairs)).unwrap(), pairs);
    }

    #[test]
    fn error_names_the_key_and_its_line() {
        for (second, problem) in [
            (r#""a": "2""#, r#"the key "a": it appears a second time"#),
            (r#""$'\\x61'": "2""#, "it appears a second time"),
            (r#""b": 2"#, r#"the key "b": invalid type: integer `2`, expected a string"#),
            (r#""b": null"#, r#"the key "b": invalid type: null"#),
            (r#""b": {"c": "3"}"#, r#"the key "b": invalid type: map"#),
            (r#""b": "$'x'y", "c": """#, r#"the key "b": text follows"#),
            (r#""b": "2"} {"#, "trailing characters"),
        ] {
            let error = parse(&format!("{{\"a\": \"1\",\r\n{second}\r\n}}")).unwrap_err();
            assert!(error.to_string().contains(problem) && error.line() == 2, "{error}");
        }
        for text in ["", "[]", "{\"a\": \"1\""] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
