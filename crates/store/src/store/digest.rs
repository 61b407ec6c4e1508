//! A 64-bit hash with two uses: the fingerprint with which a session recognizes a retry, and the
//! digest with which nodes detect diverging states.
//!
//! The digest of a collection is the wrapping sum of its items' hashes. So it is independent of
//! order and tree shape, and changing an item costs one subtraction and one addition.
//!
//! Fingerprints are replicated state, so the function must not change within a format version. The
//! standard library's hashers do not guarantee that.
//!
//! The hash is not cryptographic. A client that constructs a collision receives an earlier result
//! from the same session, so the server does not let a client write to a session used by clients
//! with more permissions.

/// 2^64 divided by the golden ratio: an odd number with well-mixed bits.
const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The state of a hash computation. Input boundaries are unambiguous: each number is a separate
/// word, and byte strings are prefixed with their length.
#[derive(Clone, Copy)]
pub(crate) struct Hash64(u64);

impl Hash64 {
    /// Starts a hash with the seed `domain`. Each kind of object has a different seed, so that
    /// objects of different kinds hash differently even if their fields are equal.
    pub(crate) fn new(domain: u64) -> Self {
        Self(MULTIPLIER).number(domain)
    }

    /// Hashes one word. This step is a bijection, so two inputs that differ in a single word never
    /// collide.
    #[must_use]
    pub(crate) fn number(self, word: u64) -> Self {
        let product = (self.0 ^ word).wrapping_mul(MULTIPLIER);
        Self(product ^ (product >> 32))
    }

    /// Hashes each of `words` in order, without their count.
    #[must_use]
    pub(crate) fn numbers(self, words: &[u64]) -> Self {
        words.iter().copied().fold(self, Self::number)
    }

    /// Hashes the length of `bytes`, and then their contents as little-endian 64-bit words.
    #[must_use]
    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<8>();
        let start = self.number(bytes.len() as u64);
        let hash = words.iter().fold(start, |hash, word| hash.number(u64::from_le_bytes(*word)));
        if rest.is_empty() {
            return hash;
        }
        // Pad the remaining bytes to a word with zeros. Use shifts, because a variable-length copy
        // would compile to a slower `memcpy` call.
        hash.number(match bytes.last_chunk() {
            Some(last) => u64::from_le_bytes(*last) >> (64 - 8 * rest.len()),
            None => rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)),
        })
    }

    /// Hashes an optional byte string: 0 for `None`, or 1 followed by the bytes for `Some`.
    #[must_use]
    pub(crate) fn option(self, bytes: Option<&[u8]>) -> Self {
        match bytes {
            None => self.number(0),
            Some(bytes) => self.number(1).bytes(bytes),
        }
    }

    /// Returns the hash. The MurmurHash3 finalizer makes every input bit affect every output bit,
    /// which is required for summing hashes.
    pub(crate) fn finish(self) -> u64 {
        let mut hash = self.0;
        hash = (hash ^ (hash >> 33)).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
        hash = (hash ^ (hash >> 33)).wrapping_mul(0xC4CE_B9FE_1A85_EC53);
        hash ^ (hash >> 33)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn hash_of_known_input_is_part_of_the_format() {
        assert_eq!(Hash64::new(1).finish(), 0xAE00_5A7F_4119_3FF1);
        let hash = Hash64::new(1).number(2).bytes(b"a key of 19 bytes..").option(None);
        assert_eq!(hash.finish(), 0x30F5_5DBA_E2BC_3C7F);
    }

    #[test]
    fn bytes_are_hashed_as_zero_padded_words() {
        for length in 0..=24_u8 {
            let mut bytes: Vec<u8> = (1..=length).collect();
            let hash = Hash64::new(1).bytes(&bytes);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
            let words = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
            assert_eq!(hash.0, words.fold(Hash64::new(1).number(length.into()), Hash64::number).0);
        }
    }

    #[test]
    fn hashes_of_similar_inputs_differ() {
        let mut hashes = BTreeSet::new();
        let zeros = [0; 40];
        for length in 0..zeros.len() {
            hashes.insert(Hash64::new(1).bytes(&zeros[..length]).finish());
            hashes.insert(Hash64::new(2).bytes(&zeros[..length]).finish());
            hashes.insert(Hash64::new(3).option(Some(&zeros[..length])).finish());
        }
        assert_eq!(hashes.len(), 3 * zeros.len());
        assert_ne!(Hash64::new(3).option(None).finish(), Hash64::new(3).option(Some(b"")).finish());
        let split =
            |at: usize| Hash64::new(1).bytes(&b"abcdef"[..at]).bytes(&b"abcdef"[at..]).finish();
        assert_ne!(split(2), split(3));
    }
}
