//! The two protobuf wire types that etcd's messages use: varints and length-delimited fields.

use anyhow::{Context, Result, bail};

const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// An encoded message, which is built field by field.
#[derive(Default)]
pub(super) struct Message(Vec<u8>);

impl Message {
    /// Appends an integer, a boolean or an enum value.
    pub(super) fn number(self, field: u64, value: u64) -> Self {
        self.tag(field, VARINT).varint(value)
    }

    /// Appends bytes or a nested message.
    pub(super) fn bytes(self, field: u64, value: impl AsRef<[u8]>) -> Self {
        let mut message = self.tag(field, LENGTH_DELIMITED).varint(value.as_ref().len() as u64);
        message.0.extend_from_slice(value.as_ref());
        message
    }

    fn tag(self, field: u64, wire_type: u64) -> Self {
        self.varint(field << 3 | wire_type)
    }

    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the integer `field` of `message`. An absent field is 0.
pub(super) fn number(message: &[u8], field: u64) -> Result<u64> {
    let mut found = 0;
    visit(message, field, |number, _| found = number)?;
    Ok(found)
}

/// Follows `path` through nested messages, taking the first occurrence of each field. An absent field is
/// empty.
pub(super) fn bytes<'a>(message: &'a [u8], path: &[u64]) -> Result<&'a [u8]> {
    path.iter().try_fold(message, |message, field| {
        let mut first = None;
        visit(message, *field, |_, bytes| first = first.or(Some(bytes)))?;
        Ok(first.unwrap_or_default())
    })
}

/// Returns how often the repeated `field` occurs in `message`.
pub(super) fn count(message: &[u8], field: u64) -> Result<u64> {
    let mut count = 0;
    visit(message, field, |_, _| count += 1)?;
    Ok(count)
}

/// Calls `found` for each occurrence of `field`, with its varint (a value or a length) and its bytes.
fn visit<'a>(mut message: &'a [u8], field: u64, mut found: impl FnMut(u64, &'a [u8])) -> Result<()> {
    while !message.is_empty() {
        let (tag, number) = (take_varint(&mut message)?, take_varint(&mut message)?);
        let length = match tag & 7 {
            VARINT => 0,
            LENGTH_DELIMITED => usize::try_from(number)?,
            other => bail!("unexpected protobuf wire type {other}"),
        };
        let bytes = message.split_off(..length).context("a protobuf field is truncated")?;
        if tag >> 3 == field {
            found(number, bytes);
        }
    }
    Ok(())
}

fn take_varint(input: &mut &[u8]) -> Result<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *input.split_off_first().context("a varint is truncated")?;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    bail!("a varint is longer than 10 bytes")
}
