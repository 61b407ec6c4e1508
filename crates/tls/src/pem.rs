//! Reads PEM files in the layouts that common tools produce. An unusable part of a file is an error
//! and is never skipped.
//!
//! The parser in `rustls` finds `-----BEGIN` only at the start of a line and skips unknown blocks.
//! It would silently drop a certificate that follows a byte order mark, or one that was appended to
//! a file without a final newline. This module therefore finds the blocks, and `rustls` only
//! decodes them.

use encoding_rs::UTF_8;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::certificate::Certificate;

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// The keys and certificates in a file, in order.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// The private keys, in the order of the file.
    pub(super) keys: Vec<PrivateKeyDer<'static>>,
    /// The certificates, in the order of the file.
    certificates: Vec<CertificateDer<'static>>,
}

/// Returns every key and certificate in the PEM text `bytes`. Lines that start with `#`, and text
/// between PEM blocks, are treated as comments.
pub(super) fn parse(bytes: &[u8]) -> Result<Blocks, String> {
    let (text, ..) = UTF_8.decode(bytes);
    // Each of several concatenated files may start with a byte order mark.
    let lines = text.lines().flat_map(|line| line.trim_start_matches('\u{feff}').split('\r'));
    let lines = lines.map(|line| if line.trim_start().starts_with('#') { "" } else { line });
    let text = lines.collect::<Vec<_>>().join("\n");
    let error = |offset: usize, reason: &str| {
        format!("line {}: {reason}", text[..offset].matches('\n').count() + 1)
    };
    let mut blocks = Blocks::default();
    let mut offset = 0;
    loop {
        let begin = text[offset..].find(BEGIN).map_or(text.len(), |found| offset + found);
        for line in text[offset..begin].split_inclusive('\n') {
            check_comment(line).map_err(|reason| error(offset, reason))?;
            offset += line.len();
        }
        if begin == text.len() {
            return Ok(blocks);
        }
        let rest = blocks
            .read_block(&text[begin + BEGIN.len()..])
            .map_err(|reason| error(begin, &reason))?;
        offset = text.len() - rest.len();
    }
}

/// Returns the certificates in the PEM text `bytes`, of which there is at least one.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<Certificate>, String> {
    let blocks = parse(bytes)?;
    if blocks.certificates.is_empty() {
        return Err("it has no certificate in PEM format".to_owned());
    }
    let read = |(number, der)| {
        Certificate::read(der)
            .ok_or_else(|| format!("certificate {number} is damaged: copy the file again"))
    };
    (1..).zip(&blocks.certificates).map(read).collect()
}

/// Returns an error if a line outside any PEM block looks like part of a damaged key or
/// certificate.
fn check_comment(line: &str) -> Result<(), &'static str> {
    if line.contains(|c: char| c.is_ascii_control() && !c.is_ascii_whitespace()) {
        return Err(
            "found binary data instead of PEM. Convert DER with `openssl x509 -inform der`, and \
             PKCS #12 with `openssl pkcs12 -nodes`",
        );
    }
    let has_marker =
        ["--BEG", "--END", "BEGIN CERTIFICATE"].iter().any(|marker| line.contains(marker));
    // The base64 encoding of a certificate longer than 255 bytes starts with `MII`.
    let is_base64 = line.trim_start().starts_with("MII") && line.len() >= 64;
    if has_marker || is_base64 {
        return Err("found part of a PEM block without a valid BEGIN line. Copy the file again");
    }
    Ok(())
}

impl Blocks {
    /// Parses and adds one block. `text` starts at the block's label. Returns the text after the
    /// block.
    fn read_block<'a>(&mut self, text: &'a str) -> Result<&'a str, String> {
        let incomplete =
            || "the PEM block has no matching END line. Copy the file again".to_owned();
        let (label, rest) = text.split_once(DASHES).ok_or_else(incomplete)?;
        let (body, rest) =
            rest.split_once(&format!("-----END {label}{DASHES}")).ok_or_else(incomplete)?;
        if body.contains(DASHES) {
            return Err(incomplete());
        }
        if label == "ENCRYPTED PRIVATE KEY" || body.contains("Proc-Type:") {
            return Err(
                "the private key is encrypted. Decrypt it with `openssl pkey -in FILE`".to_owned()
            );
        }
        let base64: String = body.split_whitespace().collect();
        let normalized =
            |label| format!("{BEGIN}{label}{DASHES}\n{base64}\n-----END {label}{DASHES}\n");
        let damaged = |_| format!("the PEM block {label} is not valid base64. Copy the file again");
        let unsupported = |hint| Err(format!("the PEM block {label:?} is not supported. {hint}"));
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => {
                let certificate =
                    CertificateDer::from_pem_slice(normalized("CERTIFICATE").as_bytes());
                self.certificates.push(certificate.map_err(damaged)?);
            }
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
                self.keys.push(
                    PrivateKeyDer::from_pem_slice(normalized(label).as_bytes()).map_err(damaged)?,
                );
            }
            // Ignore these block types. Tools write them next to keys, and they have no effect on
            // identity or trust.
            "EC PARAMETERS" | "DH PARAMETERS" | "PUBLIC KEY" | "CERTIFICATE REQUEST" => {}
            "X509 CRL" => return unsupported("Move it to a file of its own"),
            "TRUSTED CERTIFICATE" => {
                return unsupported("Remove its trust settings with `openssl x509 -in FILE`");
            }
            "PKCS7" => return unsupported("Convert it with `openssl pkcs7 -print_certs -in FILE`"),
            _ => {
                return unsupported(
                    "Use only X.509 certificates and a PKCS #8, PKCS #1 or SEC 1 key",
                );
            }
        }
        Ok(rest)
    }
}
