//! The simulator's only source of randomness.

/// A seeded random number generator.
#[derive(Debug)]
pub(super) struct Rng(fastrand::Rng);

impl Rng {
    pub(super) fn seeded(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x7461_6666))
    }

    /// Returns a number in `0..bound`, or 0 if the range is empty.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(0..bound.max(1))
    }

    /// Returns an index in `0..len`, or 0 if the range is empty.
    pub(super) fn index(&mut self, len: usize) -> usize {
        self.0.usize(0..len.max(1))
    }

    /// Returns a number in `low..=high`, or `low` if the range is empty.
    pub(super) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.u64(low..=high.max(low))
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())].clone()
    }

    /// Picks an item with a probability proportional to its weight.
    pub(super) fn weighted<T: Copy>(&mut self, items: &[(u64, T)]) -> T {
        let mut remaining = self.below(items.iter().map(|(weight, _)| weight).sum());
        for (weight, item) in items {
            match remaining.checked_sub(*weight) {
                Some(rest) => remaining = rest,
                None => return *item,
            }
        }
        items[0].1
    }

    pub(super) fn next_seed(&mut self) -> u64 {
        self.0.u64(..)
    }
}

/// Returns whether the run with this seed has appenders.
pub(super) const fn has_appenders(seed: u64) -> bool {
    matches!(seed % 7, 2 | 3) || seed >= 10_000_000_000
}
