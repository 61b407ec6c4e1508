//! Parses the conditions and operations of `kv_client txn`.
//!
//! ```text
//! COND  = FIELD "(" WORD ")" ("=" | "!=" | "<" | ">") WORD
//! FIELD = "value" | "number" | "version" | "create" | "mod"
//! OP    = "put" WORD WORD ["--ttl" WORD] | "delete" WORD | "get" WORD
//! ```
//!
//! A word is quoted as in a shell, with single quotes, double quotes, backslashes, and the `$'...'`
//! that `printf %q` and `scan` print. Nothing is expanded.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::str::FromStr;

use kvstore_core::types::Revision;
use kvstore_protocol::client::{Compare, DeleteRange, KeyRange, Op, Put, Range, Relation, Txn};

use super::coordination::{TxnArguments, parse_duration};

/// Converts a key as it was typed to its bytes. With `--hex`, that decodes the hexadecimal digits.
type DecodeKey<'a> = &'a dyn Fn(&[u8]) -> Result<Vec<u8>, String>;

/// Builds the transaction. An error names the option, but does not repeat its text, which may be a
/// secret.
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
    let parse = |(text, number): (&OsString, usize)| {
        parse(Scanner(text.as_bytes())).map_err(|why| format!("{option} number {number}: {why}"))
    };
    texts.iter().zip(1..).map(parse).collect()
}

fn condition(mut text: Scanner<'_>, decode: DecodeKey<'_>) -> Result<Compare, String> {
    let field = text.take_while(u8::is_ascii_alphabetic);
    let is_field = matches!(field, b"value" | b"number" | b"version" | b"create" | b"mod");
    if !is_field || !text.skip(b'(') {
        return Err(
            "a condition starts with value(KEY), number(KEY), version(KEY), create(KEY) or \
                    mod(KEY)"
                .into(),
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
    let is_unquoted_number = number::<f64>(text.0.trim_ascii()).is_ok_and(f64::is_finite);
    if field == b"value"
        && is_unquoted_number
        && matches!(relation, Relation::Less | Relation::Greater)
    {
        return Err("value(KEY) orders text, so 100 is less than 20: use number(KEY), or put the \
                    number in quotes"
            .into());
    }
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
        b"number" => Compare::number(key, relation, number(&operand)?),
        b"version" => Compare::version(key, relation, number(&operand)?),
        b"create" => Compare::create(key, relation, Revision(number(&operand)?)),
        _ => Compare::modified(key, relation, Revision(number(&operand)?)),
    })
}

fn number<T: FromStr>(word: &[u8]) -> Result<T, &'static str> {
    let number = str::from_utf8(word).ok().and_then(|digits| digits.parse().ok());
    number.ok_or(
        "the operator needs a whole number of 64 bits, which only number(KEY) allows below 0",
    )
}

fn operation(mut text: Scanner<'_>, decode: DecodeKey<'_>) -> Result<Op, String> {
    let name = text.word(b"")?.unwrap_or_default();
    match (name.as_slice(), text.words()?.as_slice()) {
        (b"put", [key, value]) => Ok(Put::new(decode(key)?, value.clone()).into()),
        (b"put", [key, value, option, ttl]) if option == b"--ttl" => {
            let ttl = parse_duration(&String::from_utf8_lossy(ttl))?;
            Ok(Put::new(decode(key)?, value.clone()).with_ttl(ttl).into())
        }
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

/// Returns the bytes that `text` stands for, which starts with `$'`.
pub(crate) fn unquote(text: &[u8]) -> Result<Vec<u8>, &'static str> {
    let (mut scanner, mut bytes) = (Scanner(&text[1..]), Vec::new());
    scanner.dollar_quoted(&mut bytes)?;
    if scanner.0.is_empty() { Ok(bytes) } else { Err("text follows the closing quote of $'...'") }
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
                Some(b'$') if self.0.starts_with(b"'") => self.dollar_quoted(word)?,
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

    /// Appends the bytes of a `$'...'` to `word`. Its `$` has been consumed.
    fn dollar_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), &'static str> {
        self.next_byte();
        loop {
            word.push(match self.next_byte().ok_or("a closing quote is missing")? {
                b'\'' => return Ok(()),
                b'\\' => {
                    self.escape().ok_or("$'...' has an escape that printf %q does not print")?
                }
                byte => byte,
            });
        }
    }

    /// Consumes what follows a backslash in a `$'...'`, and returns the byte that it stands for.
    fn escape(&mut self) -> Option<u8> {
        if self.0.first()?.is_ascii_digit() {
            return self.code(8, 3);
        }
        Some(match self.next_byte()? {
            b'x' => self.code(16, 2)?,
            b'a' => 0x07,
            b'b' => 0x08,
            b't' => b'\t',
            b'n' => b'\n',
            b'v' => 0x0b,
            b'f' => 0x0c,
            b'r' => b'\r',
            b'e' | b'E' => 0x1b,
            byte @ (b'\\' | b'\'' | b'"') => byte,
            _ => return None,
        })
    }

    /// Consumes a byte's code, which has up to `max_digits` digits.
    fn code(&mut self, radix: u32, max_digits: usize) -> Option<u8> {
        let digits = self.0.iter().take(max_digits);
        let count = digits.take_while(|byte| char::from(**byte).is_digit(radix)).count();
        u8::from_str_radix(str::from_utf8(self.0.split_off(..count)?).ok()?, radix).ok()
    }

    /// Consumes all remaining words.
    fn words(&mut self) -> Result<Vec<Vec<u8>>, &'static str> {
        std::iter::from_fn(|| self.word(b"").transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use kvstore_cli::shell_word;

    use super::*;

    const PLAIN: DecodeKey<'_> = &|key| Ok(key.to_vec());

    #[test]
    fn conditions_accept_every_field_operator_and_spacing() {
        for (text, expected) in [
            ("value(k) = v", Compare::value("k", Relation::Equal, "v")),
            ("value(k)!=''", Compare::value("k", Relation::NotEqual, "")),
            (r#"value("a) b") = '= x'"#, Compare::value("a) b", Relation::Equal, "= x")),
            (" version ( a/b ) > 0 ", Compare::version("a/b", Relation::Greater, 0)),
            ("number(k) < -20", Compare::number("k", Relation::Less, -20)),
            ("value(k) < '20'", Compare::value("k", Relation::Less, "20")),
            ("value(k) != 20", Compare::value("k", Relation::NotEqual, "20")),
            ("value(k) > 2030-01-31", Compare::value("k", Relation::Greater, "2030-01-31")),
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
    fn every_byte_survives_the_quoting_of_bash_and_of_our_output() {
        for byte in 1..=u8::MAX {
            for value in [vec![byte], vec![b'\n', byte, b'7'], [&[byte], "é'".as_bytes()].concat()]
            {
                let mut bash = std::process::Command::new("bash");
                bash.args(["-c", r#"printf %q "$0""#]).arg(OsStr::from_bytes(&value));
                for word in [bash.output().unwrap().stdout, shell_word(&value).into_bytes()] {
                    assert_eq!(Scanner(&word).words(), Ok(vec![value.clone()]), "{word:?}");
                }
            }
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
            ("mod(k) = -1", "the operator needs a whole number"),
            ("number(k) < 1.5", "the operator needs a whole number"),
            ("value(k) < 20", "value(KEY) orders text"),
            ("value(k)>-0.5 ", "value(KEY) orders text"),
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
            (r"get $'\u00e9'", "$'...' has an escape"),
            (r"get $'\400'", "$'...' has an escape"),
            (r"get $'k\'", "a closing quote"),
            ("get k\\", "nothing follows the last backslash"),
        ] {
            let error = operation(Scanner(text.as_bytes()), PLAIN).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
