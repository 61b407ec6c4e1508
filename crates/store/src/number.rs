//! Reads a value as a number, for additions and for conditions.

/// Why a value is no number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NumberError {
    Syntax,
    Overflow,
}

/// Parses an optional minus sign and ASCII digits. Whitespace may follow, because a value that comes
/// from a file or from `echo` ends with a line break.
pub(crate) fn parse(value: &[u8]) -> Result<i64, NumberError> {
    let value = value.trim_ascii_end();
    // Check the syntax first, because `str::parse` accepts a plus sign.
    let digits = value.trim_prefix(b"-");
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    let text = is_number.then(|| str::from_utf8(value).ok()).flatten();
    text.ok_or(NumberError::Syntax)?.parse().map_err(|_| NumberError::Overflow)
}
