//! The verification of a client's certificate, including the two kinds that `webpki` does not
//! judge.

use std::sync::LazyLock;

use kvstore_tls::Credential;

/// Certificates from OpenSSL that the CA in `ca.crt` accepts: two that it has signed, and its own.
const ACCEPTED: [&[u8]; 3] = [
    include_bytes!("certificates/version-1.der"),
    include_bytes!("certificates/version-3.der"),
    include_bytes!("certificates/ca.der"),
];
/// A time at which they are valid, in seconds since 1970.
const NOW: i64 = 1_900_000_000;

static TRUSTING: LazyLock<Credential> = LazyLock::new(|| {
    Credential::from_pem(Some(include_str!("certificates/ca.crt")), None).expect("the CA is usable")
});

/// Checks that a certificate is accepted only if the CA has signed its contents.
///
/// The input is tried as a certificate. Its first byte also selects one of [`ACCEPTED`], and each
/// three of the next twelve bytes change one byte in that.
pub fn certificates(input: &[u8]) {
    let is_signed =
        |der: &[u8]| ACCEPTED.iter().any(|original| contains(der, signed_part(original)));
    assert!(!TRUSTING.accepts_client(input, NOW) || is_signed(input));

    let Some((which, changes)) = input.split_first() else { return };
    let original = ACCEPTED[usize::from(*which) % ACCEPTED.len()];
    let mut changed = original.to_vec();
    for [high, low, bits] in changes.as_chunks().0.iter().take(4) {
        changed[usize::from(u16::from_be_bytes([*high, *low])) % original.len()] ^= bits;
    }
    if TRUSTING.accepts_client(&changed, NOW) {
        assert!(is_signed(&changed), "a forged certificate was accepted");
    } else {
        assert!(changed != original, "a valid certificate was rejected");
    }
}

/// Returns the first element in a certificate of more than 255 bytes, which is what its CA has
/// signed.
fn signed_part(der: &[u8]) -> &[u8] {
    let length = match der[5..] {
        [0x81, length, ..] => 3 + usize::from(length),
        [0x82, high, low, ..] => 4 + usize::from(u16::from_be_bytes([high, low])),
        _ => unreachable!("the certificates in ACCEPTED have a longer signed part than 127 bytes"),
    };
    &der[4..4 + length]
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
