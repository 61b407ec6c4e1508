//! The format of `export`, `import` and `follow`: a JSON object with one string for each key.
//!
//! A JSON string holds only text, so other bytes are quoted as `$'...'`, like those that `scan`
//! prints. Text that starts with `$'` is quoted too, so that each string has one meaning.

use std::borrow::Cow;
use std::io::{self, Write};

use kvstore_client::KeyValue;

use crate::arguments::txn::unquote;
use crate::output::quoted;

/// Writes an export as its pairs arrive. Each has its own line, so that git can compare two files.
#[derive(Default)]
pub(crate) struct Writer {
    has_begun: bool,
}

impl Writer {
    pub(crate) fn pair(&mut self, out: &mut impl Write, pair: &KeyValue) -> io::Result<()> {
        self.entry(out, &pair.key, Some(&pair.value))
    }

    /// Writes one key. A missing `value` becomes `null`, which only a saved revert may have.
    pub(crate) fn entry(
        &mut self,
        out: &mut impl Write,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> io::Result<()> {
        out.write_all(if self.has_begun { b",\n  " } else { b"{\n  " })?;
        self.has_begun = true;
        serde_json::to_writer(&mut *out, &*encode(key))?;
        out.write_all(b": ")?;
        Ok(serde_json::to_writer(out, &value.map(encode).as_deref())?)
    }

    /// Closes the object. An export that has failed earlier is not valid JSON, so that no import
    /// can take it for a whole one.
    pub(crate) fn finish(self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(if self.has_begun { b"\n}\n" } else { b"{}\n" })?;
        out.flush()
    }
}

fn encode(bytes: &[u8]) -> Cow<'_, str> {
    match str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("$'") => text.into(),
        _ => quoted(bytes),
    }
}

pub(crate) fn decode(text: &str) -> Result<Cow<'_, [u8]>, &'static str> {
    let bytes = text.as_bytes();
    if text.starts_with("$'") { unquote(bytes).map(Cow::from) } else { Ok(bytes.into()) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kvstore_client::Bytes;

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
        assert_eq!(
            crate::import_file::parse(export(&pairs).as_bytes()).unwrap(),
            Vec::from_iter(pairs)
        );
    }
}
