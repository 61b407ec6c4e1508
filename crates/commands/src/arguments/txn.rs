//! Parses the conditions and operations of `kv_client txn`.
//!
//! ```text
//! COND = ("value" | "version" | "create" | "mod") "(" WORD ")" ("=" | "!=" | "<" | ">") WORD
//! OP   = "put" WORD WORD | "delete" WORD | "get" WORD
//! ```
//!
//! A word is quoted as in a POSIX shell, with single quotes, double quotes and backslashes. Nothing
//! is expanded.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use kvstore_cli::shell_word;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{Compare, DeleteRange, KeyRange, Op, Put, Range, Relation, Txn};

use super::coordination::TxnArguments;

/// Converts a key as it was typed to its bytes. With `--hex`, that decodes the hexadecimal digits.
type DecodeKey<'a> = &'a dyn Fn(&[u8]) -> Result<Vec<u8>, String>;

/// Builds the transaction. An error names the option and the text that could not be parsed.
pub(crate) fn parse(arguments: &TxnArguments, decode: DecodeKey<'_>) -> Result<Txn, String> {
    Ok(Txn::new(
        parse_each("--if", &arguments.conditions, |text| condition(text, decode))?,
        parse_each("--then", &arguments.then, |text| operation(text, decode))?,
        parse_each("--else", &arguments.otherwise, |text| operation(text, decode))?,
    ))
}

fn parse_each<T>(
    option: &str,
    texts: &[OsString],
    parse: impl Fn(Scanner<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let parse =
        |text| parse(Scanner(text)).map_err(|why| format!("{option} {}: {why}", shell_word(text)));
    texts.iter().map(|text| parse(text.as_bytes())).collect()
}

fn condition(mut text: Scanner<'_>, decode: DecodeKey<'_>) -> Result<Compare, String> {
    let field = text.take_while(u8::is_ascii_alphabetic);
    if !matches!(field, b"value" | b"version" | b"create" | b"mod") || !text.skip(b'(') {
        return Err(
            "a condition starts with value(KEY), version(KEY), create(KEY) or mod(KEY)".into()
        );
    }
    let key = text.word(b")")?.ok_or("the key is missing between the parentheses")?;
    if !text.skip(b')') {
        return Err("expected ) after the key; quote a key that contains spaces".into());
    }
    let relation = match text.take_while(|byte| b"=!<>".contains(byte)) {
        b"=" => Relation::Equal,
        b"!=" => Relation::NotEqual,
        b"<" => Relation::Less,
        b">" => Relation::Greater,
        _ => return Err("the operator must be =, !=, < or >".into()),
    };
    let operand = match text.words()?.as_slice() {
        [operand] => operand.clone(),
        [] => return Err("nothing follows the operator; write '' for an empty value".into()),
        _ => {
            return Err(
                "several words follow the operator; quote a value that contains spaces".into()
            );
        }
    };
    let key = decode(&key)?;
    Ok(match field {
        b"value" => Compare::value(key, relation, operand),
        b"version" => Compare::version(key, relation, number(&operand)?),
        b"create" => Compare::create(key, relation, Revision(number(&operand)?)),
        _ => Compare::modified(key, relation, Revision(number(&operand)?)),
    })
}

fn number(word: &[u8]) -> Result<u64, String> {
    let number = str::from_utf8(word).ok().and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| format!("{} is not a number from 0 to {}", shell_word(word), u64::MAX))
}

fn operation(mut text: Scanner<'_>, decode: DecodeKey<'_>) -> Result<Op, String> {
    let name = text.word(b"")?.unwrap_or_default();
    match (name.as_slice(), text.words()?.as_slice()) {
        (b"put", [key, value]) => Ok(Put::new(decode(key)?, value.clone()).into()),
        (b"delete", [key]) => Ok(DeleteRange::new(KeyRange::key(decode(key)?)).into()),
        (b"get", [key]) => Ok(Range::new(KeyRange::key(decode(key)?)).into()),
        (b"put", _) => {
            Err("put takes KEY and VALUE; quote them if they are empty or contain spaces".into())
        }
        (b"delete" | b"get", _) => {
            Err(format!("{} takes one KEY; quote it if it contains spaces", name.escape_ascii()))
        }
        _ => Err("an operation is put KEY VALUE, delete KEY or get KEY".into()),
    }
}

/// The text that has not been parsed yet. Whitespace before each token is skipped.
struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    fn next_byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn skip(&mut self, byte: u8) -> bool {
        let Some(rest) = self.0.trim_ascii_start().strip_prefix(&[byte]) else { return false };
        self.0 = rest;
        true
    }

    fn take_while(&mut self, is_wanted: impl Fn(&u8) -> bool) -> &'a [u8] {
        let text = self.0.trim_ascii_start();
        let (taken, rest) = text.split_at(text.iter().take_while(|byte| is_wanted(byte)).count());
        self.0 = rest;
        taken
    }

    /// Consumes one word, which ends at unquoted whitespace or at an unquoted byte from `ends`.
    /// Returns `None` if no word comes next.
    fn word(&mut self, ends: &[u8]) -> Result<Option<Vec<u8>>, &'static str> {
        self.0 = self.0.trim_ascii_start();
        let mut word: Option<Vec<u8>> = None;
        while self.0.first().is_some_and(|byte| !byte.is_ascii_whitespace() && !ends.contains(byte))
        {
            let word = word.get_or_insert_default();
            match self.next_byte() {
                Some(quote @ (b'\'' | b'"')) => self.quoted(quote, word)?,
                Some(b'\\') => {
                    word.push(self.next_byte().ok_or("nothing follows the last backslash")?)
                }
                byte => word.extend(byte),
            }
        }
        Ok(word)
    }

    /// Appends the bytes up to the closing `quote` to `word`.
    fn quoted(&mut self, quote: u8, word: &mut Vec<u8>) -> Result<(), &'static str> {
        loop {
            match self.next_byte().ok_or("a closing quote is missing")? {
                byte if byte == quote => return Ok(()),
                b'\\' if quote == b'"' && matches!(self.0, [b'"' | b'\\' | b'$' | b'`', ..]) => {
                    word.extend(self.next_byte());
                }
                byte => word.push(byte),
            }
        }
    }

    /// Consumes all remaining words.
    fn words(&mut self) -> Result<Vec<Vec<u8>>, &'static str> {
        std::iter::from_fn(|| self.word(b"").transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: DecodeKey<'_> = &|key| Ok(key.to_vec());

    #[test]
    fn conditions_accept_every_field_operator_and_spacing() {
        for (text, expected) in [
            ("value(k) = v", Compare::value("k", Relation::Equal, "v")),
            ("value(k)!=''", Compare::value("k", Relation::NotEqual, "")),
            (r#"value("a) b") = '= x'"#, Compare::value("a) b", Relation::Equal, "= x")),
            (" version ( a/b ) > 0 ", Compare::version("a/b", Relation::Greater, 0)),
            ("create(k)<7", Compare::create("k", Relation::Less, Revision(7))),
            ("mod(k) = \"12\"", Compare::modified("k", Relation::Equal, Revision(12))),
        ] {
            assert_eq!(condition(Scanner(text.as_bytes()), PLAIN), Ok(expected), "{text}");
        }
    }

    #[test]
    fn operations_are_quoted_as_in_a_shell() {
        for (text, expected) in [
            ("put k #v", Put::new("k", "#v").into()),
            ("put 'a b' ''", Put::new("a b", "").into()),
            (r#"put a\ b "x\"\\\n"'\'y"#, Put::new("a b", r#"x"\\n\y"#).into()),
            ("  delete\tk ", DeleteRange::new(KeyRange::key("k")).into()),
            ("get $HOME", Range::new(KeyRange::key("$HOME")).into()),
        ] {
            assert_eq!(operation(Scanner(text.as_bytes()), PLAIN), Ok(expected), "{text}");
        }
    }

    #[test]
    fn each_syntax_error_has_a_specific_message() {
        for (text, expected) in [
            ("", "a condition starts with"),
            ("size(k) = 1", "a condition starts with"),
            ("value k = 1", "a condition starts with"),
            ("value() = 1", "the key is missing"),
            ("value(a b) = 1", "expected )"),
            ("value(k", "expected )"),
            ("value(k) 1", "the operator must be"),
            ("version(k) >= 1", "the operator must be"),
            ("value(k) == 1", "the operator must be"),
            ("value(k) =", "nothing follows the operator"),
            ("value(a) = 1 and value(b) = 2", "several words"),
            ("mod(k) = -1", "-1 is not a number"),
            ("value('k) = 1", "a closing quote"),
        ] {
            let error = condition(Scanner(text.as_bytes()), PLAIN).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
        for (text, expected) in [
            ("", "an operation is"),
            ("set k v", "an operation is"),
            ("put k", "put takes"),
            ("put k a b", "put takes"),
            ("get", "get takes"),
            ("delete a b", "delete takes"),
            ("get k\\", "nothing follows the last backslash"),
        ] {
            let error = operation(Scanner(text.as_bytes()), PLAIN).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
