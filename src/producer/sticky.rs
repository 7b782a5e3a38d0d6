//! Sticky partitioning for records without a key (KIP-794).
//!
//! The partition switches once it has received `batch_size` bytes and its batch is closed (full or already appended).
//! While the batch is still open, the partition receives up to twice that amount. The next partition is chosen
//! uniformly at random among the *candidates*, so it may be the same one. Offline partitions are not candidates.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::directory::local_topics::{Route, Topic};
use crate::util::random::Random;
use crate::util::sync::Mutex;

/// The sticky partition of one topic.
#[derive(Debug)]
pub(super) struct StickyPartition {
    current: AtomicU32,
    state: Mutex<State>,
}

#[derive(Debug)]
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
    pub(super) fn new(mut random: Random, candidates: &[u32]) -> Self {
        let current = AtomicU32::new(random_partition(&mut random, candidates));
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
        candidates: &[u32],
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
        self.switch(&mut state, candidates);
        true
    }

    /// Switches at once if the current partition is no longer a candidate.
    pub(super) fn restrict_to(&self, candidates: &[u32]) {
        let mut state = self.state.lock();
        if !candidates.contains(&self.current()) {
            self.switch(&mut state, candidates);
        }
    }

    fn switch(&self, state: &mut State, candidates: &[u32]) {
        state.produced_bytes = 0;
        let next_partition = random_partition(&mut state.random, candidates);
        self.current.store(next_partition, Ordering::Relaxed);
    }
}

/// Returns the partitions that can commit records, or all of them if none can.
pub(super) fn candidates(topic: &Topic) -> Vec<u32> {
    let min_isr = topic.config.get_min_insync_replicas().unwrap_or(1) as usize;
    let mut online = Vec::new();
    for (index, Route { state, .. }) in (0..).zip(&topic.routes) {
        if state.leader.is_some() && state.isr.len() >= min_isr.min(state.replicas.len()) {
            online.push(index);
        }
    }
    if online.is_empty() { (0..topic.partition_count()).collect() } else { online }
}

fn random_partition(random: &mut Random, candidates: &[u32]) -> u32 {
    // The value is below the length, so it fits in a `usize`.
    let position = usize::try_from(random.below(candidates.len() as u64)).unwrap_or_default();
    candidates[position]
}

#[cfg(test)]
mod tests {
    use super::{BatchState, StickyPartition};
    use crate::util::random::Random;

    const ALL: [u32; 8] = [0, 1, 2, 3, 4, 5, 6, 7];

    #[test]
    fn switches_after_ready_batch_or_twice_batch_size() {
        let sticky = StickyPartition::new(Random::seeded(7), &ALL);
        let partition = sticky.current();
        assert!(!sticky.update(partition, 99, BatchState::Closed, 100, &ALL));
        assert!(
            !sticky.update(partition, 100, BatchState::Open, 100, &ALL),
            "should not switch while the batch is open"
        );
        assert!(
            !sticky.update((partition + 1) % 8, 100, BatchState::Closed, 100, &ALL),
            "bytes sent to other partitions should not count"
        );
        assert!(sticky.update(partition, 0, BatchState::Closed, 100, &ALL));
        let partition = sticky.current();
        assert!(!sticky.update(partition, 199, BatchState::Open, 100, &ALL));
        assert!(sticky.update(partition, 1, BatchState::Open, 100, &ALL));
    }

    #[test]
    fn choice_is_uniform_and_reproducible() {
        let sticky = StickyPartition::new(Random::seeded(7), &ALL[..4]);
        let same_seed = StickyPartition::new(Random::seeded(7), &ALL[..4]);
        let mut counts = [0; 4];
        for _ in 0..4000 {
            counts[sticky.current() as usize] += 1;
            assert_eq!(sticky.current(), same_seed.current());
            sticky.update(sticky.current(), 1, BatchState::Closed, 1, &ALL[..4]);
            same_seed.update(same_seed.current(), 1, BatchState::Closed, 1, &ALL[..4]);
        }
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }
}
