//! The revocation list: certificates that must be rejected even though they have not expired.

use std::collections::BTreeSet;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::{CredentialError, pem};

/// The serial numbers of certificates that were revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revoked(BTreeSet<String>);

impl Revoked {
    /// The name of the revocation list file, which is in the same directory as the credential.
    pub const FILE: &str = "revoked";
    /// The maximum number of serial numbers in a list.
    pub const MAX: usize = 4096;

    /// Parses a list with one hexadecimal serial number per line. The output of `openssl x509 -serial` is
    /// accepted too. A name may follow the number, and `#` starts a comment.
    ///
    /// # Errors
    /// A line has no serial number or seems to have two, the list is too long, or its last line has no
    /// newline.
    pub fn parse(text: &str) -> Result<Self, CredentialError> {
        if !text.ends_with('\n') {
            // A list without a final newline was probably truncated by a full disk or an interrupted
            // transfer.
            let why = "the file seems truncated, as it does not end with a newline; copy it again, or remove \
                 it if no certificate is revoked";
            return Err(CredentialError::Revoked(why.to_owned()));
        }
        let serials = (1..).zip(text.lines()).filter_map(|(number, line)| {
            parse_line(line)
                .map_err(|why| CredentialError::Revoked(format!("line {number}: {why}")))
                .transpose()
        });
        let serials = serials.collect::<Result<BTreeSet<String>, _>>()?;
        match serials.len() {
            ..=Self::MAX => Ok(Self(serials)),
            many => Err(CredentialError::Revoked(format!(
                "it has {many} serial numbers, but the limit is {}",
                Self::MAX
            ))),
        }
    }

    /// Parses an X.509 certificate revocation list (CRL) in DER format, or any number of them in PEM format. Only the
    /// serial numbers count: the issuer, signature and dates are not checked.
    ///
    /// # Errors
    /// Returns the reason if the file has no list, or a damaged one.
    pub fn from_crl(bytes: &[u8]) -> Result<Self, &'static str> {
        const DAMAGED: &str = "it is not a complete certificate revocation list in PEM or DER format";
        let text = pem::decode_text(bytes);
        let count = text.matches("-----BEGIN X509 CRL").count();
        let lists: Vec<_> = match count {
            0 => vec![CertificateRevocationListDer::from(bytes)],
            _ => CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).flatten().collect(),
        };
        if lists.len() < count {
            return Err(DAMAGED);
        }
        let mut serials = BTreeSet::new();
        for der in &lists {
            let Ok(([], list)) = CertificateRevocationList::from_der(der) else { return Err(DAMAGED) };
            serials
                .extend(list.iter_revoked_certificates().map(|entry| plain(&entry.raw_serial_as_string())));
        }
        Ok(Self(serials))
    }

    /// Returns the revocation list line for `serial`, followed by `name`. If `name` looks like a serial
    /// number, it is written after `#`, because the line would otherwise be rejected.
    #[must_use]
    pub fn line(serial: &str, name: &str) -> String {
        if hides_serial(name) { format!("{serial} # {name}") } else { format!("{serial} {name}") }
    }

    /// Returns whether the certificate with this hexadecimal serial number is revoked.
    #[must_use]
    pub fn has(&self, serial: &str) -> bool {
        !self.0.is_empty() && self.0.contains(&plain(serial))
    }
}

/// Returns the serial number in `line`, or `None` for a blank line or a comment.
fn parse_line(line: &str) -> Result<Option<String>, String> {
    let (entry, comment) = line.split_once('#').unwrap_or((line, ""));
    let (first, name) = entry.trim().split_once(char::is_whitespace).unwrap_or((entry.trim(), ""));
    // Detect a `serial=...` line that was appended to a file without a final newline. It then continues the
    // previous line's comment and would be ignored.
    let is_joined = comment.split_whitespace().any(|word| word.find("serial=").is_some_and(|at| at > 0));
    if is_joined || hides_serial(name) {
        return Err(
            "it seems to have a second serial number. Put each on a separate line, and `#` before a comment"
                .to_owned(),
        );
    }
    let serial = first.strip_prefix("serial=").unwrap_or(first);
    let serial = serial.strip_prefix("0x").unwrap_or(serial);
    match first {
        "" => Ok(None),
        _ if is_hex(serial) => Ok(Some(plain(serial))),
        _ => Err(format!("{first:?} is not a hexadecimal serial number. Put `#` before a comment")),
    }
}

fn is_hex(word: &str) -> bool {
    word.contains(|c| c != ':') && word.chars().all(|c| c.is_ascii_hexdigit() || c == ':')
}

/// Returns whether the text after a line's serial number seems to contain a second serial number. Only the
/// first one on a line is revoked, so the second would be silently ignored.
fn hides_serial(text: &str) -> bool {
    /// The number of hexadecimal digits in the serial numbers that `kvstore certs` issues. Other tools issue
    /// longer ones.
    const DIGITS: usize = 16;
    let first = text.split_whitespace().next().unwrap_or_default();
    let first = first.strip_prefix("0x").unwrap_or(first);
    text.contains("serial=")
        || (is_hex(first) && first.contains(|c: char| c.is_ascii_digit()))
        || text.replace(':', "").split(|c: char| !c.is_ascii_hexdigit()).any(|run| run.len() >= DIGITS)
}

/// Normalizes a serial number, because tools differ in their use of colons, leading zeros and letter case.
fn plain(serial: &str) -> String {
    serial.replace(':', "").trim_start_matches('0').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serials_match_in_any_notation_and_invalid_lists_are_rejected() {
        let revoked = Revoked::parse("4fa2 alice\n\n00:AB:01\nserial=4A05\n").unwrap();
        assert!(
            revoked.has("4fa2")
                && revoked.has("4a05")
                && revoked.has("ab01")
                && revoked.has("00ab01")
                && !revoked.has("4fa")
        );
        for wrong in ["alice\n", "", "4fa2"] {
            assert!(Revoked::parse(wrong).is_err(), "{wrong:?}");
        }
        let lines = |count: usize| (0..count).map(|serial| format!("{serial:x}\n")).collect::<String>();
        assert!(Revoked::parse(&lines(Revoked::MAX)).is_ok());
        assert!(Revoked::parse(&lines(Revoked::MAX + 1)).is_err());
    }

    #[test]
    fn second_serial_on_a_line_is_an_error_and_comments_are_not() {
        for line in
            ["4fa2 4fa3", "4f a2 05", "4fa2 aliceserial=4FA3", "4fa2 al7a21045ef308700e bob", "# aserial=4F"]
        {
            let error = Revoked::parse(&format!("01\n{line}\n")).unwrap_err().to_string();
            assert!(error.contains("line 2: it seems to have a second serial number"), "{line}: {error}");
        }
        assert!(Revoked::parse("serial=\n").is_err());
        let text = format!("# serial=01\n0x02 ed left in 2026\r\n{}\n", Revoked::line("03", "db1"));
        let revoked = Revoked::parse(&text).unwrap();
        assert_eq!(["01", "02", "03", "db1"].map(|serial| revoked.has(serial)), [false, true, true, false]);
    }
}
