//! Reads the text files that people write.

use std::path::Path;
use std::{fs, io};

/// Reads a file in UTF-8, or in the encoding that its byte order mark names. The mark is not part
/// of the result.
///
/// # Errors
/// Fails if the file cannot be read, or is not valid in that encoding.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    decode_text(&fs::read(path)?)
}

/// Decodes the contents of a file as [`read_text`] does.
///
/// # Errors
/// Fails if `bytes` are not valid in their encoding.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let message = format!("it is not valid {}; save it as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}
