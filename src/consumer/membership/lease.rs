//! Stops the iteration over a poll's records once another member may own their partitions.
//!
//! A member's *lease* is the period in which the group cannot have reassigned its partitions. A poll returns records
//! only during the lease, but its handler can outlast it. The iterators therefore check the lease for each record, and
//! *withhold* the remaining records once it has ended.
//!
//! The member may turn out to have kept its partitions, for example after an outage of the coordinator. The consumer
//! then fetches the withheld records again, so that no commit skips them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::clock::{Clock, MonotonicTime};
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The end of a member's lease, which any thread can check without a lock.
#[derive(Debug)]
pub(in crate::consumer) struct MemberLease {
    clock: Arc<dyn Clock>,
    /// A [`MonotonicTime`], or one of the two constants.
    end: AtomicU64,
}

impl MemberLease {
    const LOST: u64 = 0;
    const UNLIMITED: u64 = u64::MAX;

    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, end: AtomicU64::new(Self::LOST) }
    }

    /// Records that the member has lost its partitions, or has not joined.
    pub(super) fn revoke(&self) {
        self.end.store(Self::LOST, Ordering::Relaxed);
    }

    pub(super) fn extend_to(&self, end: MonotonicTime) {
        self.end.store(end.0, Ordering::Relaxed);
    }

    /// Makes the lease last until it is revoked.
    pub(super) fn extend_without_limit(&self) {
        self.end.store(Self::UNLIMITED, Ordering::Relaxed);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.end.load(Ordering::Relaxed) == Self::LOST
    }

    #[inline]
    fn is_valid(&self) -> bool {
        let end = self.end.load(Ordering::Relaxed);
        end == Self::UNLIMITED || self.clock.monotonic().0 < end
    }
}

/// Ties the records of a poll, or of all polls of a transaction, to their member's lease until they are processed.
pub(in crate::consumer) struct PollLease {
    member: Arc<MemberLease>,
    /// Once this is set, all records are withheld, even if the member renews its lease or joins again.
    has_ended: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the application has processed the records in time. It may then read them for as long as it likes.
    is_released: bool,
    /// The offsets that the application has committed itself. No other member receives the records before them.
    committed: SortedMap<TopicPartition, Offset>,
    first_withheld: SortedMap<TopicPartition, Offset>,
}

impl PollLease {
    pub(in crate::consumer) fn new(member: &Arc<MemberLease>) -> Self {
        Self { member: Arc::clone(member), has_ended: AtomicBool::new(false), state: Mutex::default() }
    }

    /// Returns `true` if an iterator may return the record at `offset`. Otherwise, notes that it was withheld.
    #[inline]
    pub(in crate::consumer) fn admit(&self, topic: &str, partition: u32, offset: Offset) -> bool {
        if !self.has_ended() && self.member.is_valid() {
            return true;
        }
        self.admit_without_lease(topic, partition, offset)
    }

    #[cold]
    fn admit_without_lease(&self, topic: &str, partition: u32, offset: Offset) -> bool {
        let mut state = self.state.lock();
        if state.is_released {
            return true;
        }
        let partition = TopicPartition::from((topic, partition));
        if state.committed.get(&partition).is_some_and(|committed| offset < *committed) {
            return true;
        }
        self.has_ended.store(true, Ordering::Relaxed);
        let first = state.first_withheld.entry(partition).or_insert(offset);
        *first = offset.min(*first);
        false
    }

    #[inline]
    pub(in crate::consumer) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Returns the first offset of a partition that an iterator has withheld.
    pub(in crate::consumer) fn first_withheld(&self, topic: &str, partition: u32) -> Option<Offset> {
        if !self.has_ended() {
            return None;
        }
        self.state.lock().first_withheld.get(&TopicPartition::from((topic, partition))).copied()
    }

    /// Records that the application has committed `offsets`, so that the records before them are never withheld.
    pub(in crate::consumer) fn record_commit(&self, offsets: Vec<(TopicPartition, Offset)>) {
        self.state.lock().committed.extend(offsets);
    }

    /// Records that the application has finished with the records.
    pub(in crate::consumer) fn finish(&self) {
        let mut state = self.state.lock();
        if self.member.is_revoked() {
            self.has_ended.store(true, Ordering::Relaxed);
        }
        state.is_released = !self.has_ended();
    }
}
