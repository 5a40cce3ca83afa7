//! Deterministic hash function, for the running hash of a simulation and for model checker states.

/// A fast, non-cryptographic 64-bit hash state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hash(pub u64);

impl Default for Hash {
    fn default() -> Self {
        Self(0x51_7c_c1_b7_27_22_0a_95)
    }
}

impl Hash {
    /// Mixes a 64-bit value into the hash.
    pub fn mix_u64(&mut self, value: u64) {
        let mixed = u128::from(self.0 ^ value) * 0x9e37_79b9_7f4a_7c15_u128;
        self.0 = (mixed as u64) ^ ((mixed >> 64) as u64).rotate_left(23) ^ 0x2545_f491_4f6c_dd1d;
    }

    /// Mixes a byte string and its length into the hash.
    pub fn mix_bytes(&mut self, bytes: &[u8]) {
        self.mix_u64(bytes.len() as u64);

        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.mix_u64(u64::from_le_bytes(*word));
        }

        // The remaining bytes form a little-endian word that is padded with zeros.
        if !rest.is_empty() {
            let last_word = rest
                .iter()
                .rev()
                .fold(0, |word, byte| word << 8 | u64::from(*byte));
            self.mix_u64(last_word);
        }
    }
}

/// Allows hashing any type that implements `std::hash::Hash`.
impl std::hash::Hasher for Hash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.mix_bytes(bytes);
    }

    fn write_u8(&mut self, n: u8) {
        self.mix_u64(n.into());
    }

    fn write_u32(&mut self, n: u32) {
        self.mix_u64(n.into());
    }

    fn write_u64(&mut self, n: u64) {
        self.mix_u64(n);
    }

    fn write_u128(&mut self, n: u128) {
        self.mix_u64(n as u64);
        self.mix_u64((n >> 64) as u64);
    }

    fn write_usize(&mut self, n: usize) {
        self.mix_u64(n as u64);
    }

    fn write_isize(&mut self, n: isize) {
        self.mix_u64(n as u64);
    }
}
