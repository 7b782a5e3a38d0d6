//! The crate's only source of randomness. Except for secrets, it is seeded so that runs are reproducible.

/// A non-cryptographic random number generator. A seed yields the same sequence on every platform.
#[derive(Clone, Debug)]
pub(crate) struct Random(fastrand::Rng);

impl Random {
    #[must_use]
    pub(crate) fn seeded(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.u64(0..bound) }
    }

    /// Returns a random version 4 UUID, which is never all zeros.
    pub(crate) fn uuid(&mut self) -> [u8; 16] {
        let mut bytes = self.0.u128(..).to_be_bytes();
        // Set the version (4) and the variant, as defined by RFC 9562.
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        bytes
    }

    /// Creates a generator with a random seed.
    pub(crate) fn from_system() -> Self {
        Self(fastrand::Rng::new())
    }

    /// Returns `true` with probability `1 / n`, or `false` if `n` is 0.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        n != 0 && self.below(n) == 0
    }
}

/// Returns unpredictable bytes from the operating system. Like the standard library's hash tables, this panics on a
/// system that has none.
#[cfg(feature = "wire")]
pub(crate) fn secure_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the operating system should provide random bytes");
    bytes
}
