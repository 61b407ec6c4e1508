//! Turns fuzzer input into a sequence of choices.

/// Reads choices from the front of the input. After the end, every byte is zero.
pub struct Source<'a>(&'a [u8]);

impl<'a> Source<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    pub fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// Returns a number below `count`, which must not be zero.
    pub fn choice(&mut self, count: usize) -> usize {
        usize::from(self.byte()) % count
    }

    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    pub fn u64(&mut self) -> u64 {
        u64::from_le_bytes([(); 8].map(|()| self.byte()))
    }

    /// Takes up to `most` bytes.
    pub fn bytes(&mut self, most: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(most.min(self.0.len()));
        self.0 = rest;
        bytes
    }

    /// Returns a number that is likely to expose bugs: usually close to `near`, and otherwise
    /// small, a boundary value, or arbitrary.
    pub fn number(&mut self, near: u64) -> u64 {
        const ENDS: [u64; 8] =
            [1 << 31, 1 << 32, (1 << 32) + 1, 1 << 63, u64::MAX - 1, u64::MAX, 1 << 16, 255];
        let choice = self.byte();
        match choice {
            0..=127 => near.saturating_add(u64::from(choice % 8)).saturating_sub(3),
            128..=191 => u64::from(choice % 8),
            192..=223 => ENDS[usize::from(choice) % ENDS.len()],
            _ => self.u64(),
        }
    }
}
