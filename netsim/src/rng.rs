//! Deterministic random number generator (xoshiro256**).
//!
//! Each purpose has its own stream, derived from the run's seed. Using one more number in one
//! stream does not affect the others.

/// One stream of pseudo-random numbers. Not suitable for cryptography.
#[derive(Debug, Clone)]
pub struct Rng([u64; 4]);

/// Advances a SplitMix64 generator, which expands one seed into the four words of the state.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);

    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Rng {
    /// Creates the stream for a seed and a purpose. Changing the `purpose` string changes the
    /// stream.
    pub fn for_purpose(seed: u64, purpose: &str) -> Self {
        // This is the FNV-1a hash.
        let name = purpose
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
                (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
            });

        let mut state = seed ^ name.rotate_left(17);
        Self(std::array::from_fn(|_| split_mix(&mut state)))
    }

    /// Returns a uniformly distributed `u64`.
    pub fn next_u64(&mut self) -> u64 {
        let state = &mut self.0;
        let result = state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);

        let shifted = state[1] << 17;
        state[2] ^= state[0];
        state[3] ^= state[1];
        state[1] ^= state[2];
        state[0] ^= state[3];
        state[2] ^= shifted;
        state[3] = state[3].rotate_left(45);

        result
    }

    /// Returns a uniformly distributed `u128`.
    pub fn next_u128(&mut self) -> u128 {
        u128::from(self.next_u64()) << 64 | u128::from(self.next_u64())
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(n)) >> 64) as u64
    }

    /// Returns an index in `0..n`, or 0 if `n` is 0.
    pub fn index(&mut self, n: usize) -> usize {
        self.below(n as u64) as usize
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with a probability of `chance` in 1000. Draws no number if `chance` is 0.
    pub fn permille(&mut self, chance: u32) -> bool {
        if chance == 0 {
            return false;
        }

        self.below(1_000) < u64::from(chance)
    }

    /// Returns an exponentially distributed number with this mean, capped at 20 times the mean.
    pub fn exponential(&mut self, mean: u64) -> u64 {
        // The range excludes 0, whose logarithm is not finite.
        let uniform = ((self.next_u64() >> 11) as f64 + 1.0) / (1u64 << 53) as f64;
        (-(uniform.ln()) * mean as f64).min(mean as f64 * 20.0) as u64
    }

    /// Returns a random item, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        if items.is_empty() {
            None
        } else {
            items.get(self.index(items.len()))
        }
    }
}
