//! Sticky partitioning for records without a key (KIP-794).
//!
//! The partition switches once it has received `batch_size` bytes and its batch is closed (full or already appended).
//! While the batch is still open, the partition receives up to twice that amount. The next partition is chosen
//! uniformly at random, so it may be the same one.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::util::random::Random;
use crate::util::sync::Mutex;

/// The sticky partition of one topic.
pub(super) struct StickyPartition {
    current: AtomicU32,
    state: Mutex<State>,
}

struct State {
    random: Random,
    /// The bytes sent to the current partition since it was chosen.
    produced_bytes: usize,
}

/// Whether the sticky partition's batch takes more records.
#[derive(Clone, Copy)]
pub(super) enum BatchState {
    Open,
    Closed,
}

impl StickyPartition {
    pub(super) fn new(mut random: Random, partitions: u32) -> Self {
        let current = AtomicU32::new(random_partition(&mut random, partitions));
        Self { current, state: Mutex::new(State { random, produced_bytes: 0 }) }
    }

    #[inline]
    pub(super) fn current(&self) -> u32 {
        self.current.load(Ordering::Relaxed)
    }

    /// Records that `bytes` were sent to `partition`. Returns `true` if a new sticky partition was chosen.
    pub(super) fn update(
        &self,
        partition: u32,
        bytes: usize,
        batch: BatchState,
        batch_size: usize,
        partitions: u32,
    ) -> bool {
        let mut state = self.state.lock();
        if self.current() != partition {
            return false;
        }
        state.produced_bytes += bytes;
        let limit = match batch {
            BatchState::Closed => batch_size,
            BatchState::Open => batch_size.saturating_mul(2),
        };
        if state.produced_bytes < limit {
            return false;
        }
        state.produced_bytes = 0;
        let next_partition = random_partition(&mut state.random, partitions);
        self.current.store(next_partition, Ordering::Relaxed);
        true
    }
}

fn random_partition(random: &mut Random, partitions: u32) -> u32 {
    // The value is below `partitions`, so it fits in a `u32`.
    u32::try_from(random.below(partitions.into())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{BatchState, StickyPartition};
    use crate::util::random::Random;

    #[test]
    fn switches_after_ready_batch_or_twice_batch_size() {
        let sticky = StickyPartition::new(Random::seeded(7), 8);
        let partition = sticky.current();
        assert!(!sticky.update(partition, 99, BatchState::Closed, 100, 8));
        assert!(!sticky.update(partition, 100, BatchState::Open, 100, 8), "should not switch while the batch is open");
        assert!(
            !sticky.update((partition + 1) % 8, 100, BatchState::Closed, 100, 8),
            "bytes sent to other partitions should not count"
        );
        assert!(sticky.update(partition, 0, BatchState::Closed, 100, 8));
        let partition = sticky.current();
        assert!(!sticky.update(partition, 199, BatchState::Open, 100, 8));
        assert!(sticky.update(partition, 1, BatchState::Open, 100, 8));
    }

    #[test]
    fn choice_is_uniform_and_reproducible() {
        let sticky = StickyPartition::new(Random::seeded(7), 4);
        let same_seed = StickyPartition::new(Random::seeded(7), 4);
        let mut counts = [0; 4];
        for _ in 0..4000 {
            counts[sticky.current() as usize] += 1;
            assert_eq!(sticky.current(), same_seed.current());
            sticky.update(sticky.current(), 1, BatchState::Closed, 1, 4);
            same_seed.update(same_seed.current(), 1, BatchState::Closed, 1, 4);
        }
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }
}
