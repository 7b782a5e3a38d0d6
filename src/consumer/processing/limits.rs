//! Shares a consumer's limits on unfinished records among its partitions.
//!
//! Equal shares would leave most handlers idle if only one of 200 partitions has a backlog. Without any shares, one
//! stuck partition would use up the limit and stop the others. So half of a limit is divided equally, and each
//! partition can count on its part of that half. The other half is a pool. A partition may borrow its equal part of the
//! pool, or half of what the other partitions have left of it, whichever is more.
//!
//! With a limit of 1,000 records, a sole partition can have them all, and twelve busy partitions have 83 each. The only
//! busy one of 200 partitions has 302. If it is stuck, the next busy one has 152, and none ever has fewer than 2.
//!
//! When the consumer gains partitions, the shares of the others shrink, but a stuck partition cannot give anything
//! back. What it has beyond its new share then does not count towards the limit, or the new partitions would never be
//! read. Suppose that a sole partition has all 1,000 records when a second one arrives. Its share shrinks to 750. The
//! other 250 are *excess*, so the new partition can still fetch its guaranteed 250.

/// A number of records, and a number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::consumer) struct Amount {
    pub(in crate::consumer) records: usize,
    pub(in crate::consumer) bytes: usize,
}

impl Amount {
    pub(in crate::consumer) const UNLIMITED: Self = Self { records: usize::MAX, bytes: usize::MAX };

    /// Returns `true` if a partition with this much room cannot take a record.
    pub(in crate::consumer) const fn is_exhausted(self) -> bool {
        self.records == 0 || self.bytes == 0
    }
}

/// The limits on records and on bytes, and how much of them is in use.
#[derive(Debug)]
pub(super) struct SharedLimits {
    records: SharedLimit,
    bytes: SharedLimit,
}

impl SharedLimits {
    pub(super) fn new(limit: Amount) -> Self {
        Self { records: SharedLimit::new(limit.records), bytes: SharedLimit::new(limit.bytes) }
    }

    /// Divides the limits among `partitions`. `used` has the amount of each partition that uses any.
    pub(super) fn divide(&mut self, partitions: usize, used: &[Amount]) {
        self.records.divide(partitions, used.iter().map(|amount| amount.records));
        self.bytes.divide(partitions, used.iter().map(|amount| amount.bytes));
    }

    /// Records that the amount that a partition uses has changed.
    pub(super) fn update(&mut self, old: Amount, new: Amount) {
        self.records.update(old.records, new.records);
        self.bytes.update(old.bytes, new.bytes);
    }

    pub(super) const fn is_unused(&self) -> bool {
        self.records.used == 0
    }

    /// Returns what all partitions together may still add.
    pub(super) const fn total_room(&self) -> Amount {
        Amount { records: self.records.total_room(), bytes: self.bytes.total_room() }
    }

    /// Returns what a partition that uses `used` may add.
    pub(super) fn room(&self, used: Amount) -> Amount {
        Amount { records: self.records.room(used.records), bytes: self.bytes.room(used.bytes) }
    }
}

#[derive(Debug)]
struct SharedLimit {
    limit: usize,
    partitions: usize,
    /// What each partition may use without borrowing.
    guaranteed: usize,
    used: usize,
    /// The part of `used` that the partitions have beyond their guaranteed amounts.
    borrowed: usize,
    /// The part of `borrowed` that exceeds the pool because the guaranteed amount has shrunk.
    excess: usize,
}

impl SharedLimit {
    fn new(limit: usize) -> Self {
        let mut shared = Self { limit, partitions: 0, guaranteed: 0, used: 0, borrowed: 0, excess: 0 };
        shared.divide(1, std::iter::empty());
        shared
    }

    fn divide(&mut self, partitions: usize, used: impl Iterator<Item = usize>) {
        let partitions = partitions.max(1);
        let has_grown = partitions > self.partitions;
        self.partitions = partitions;
        self.guaranteed = (self.limit / 2 / partitions).max(1);
        self.borrowed = used.map(|used| self.borrowed_part(used)).sum();
        self.excess =
            if has_grown { self.borrowed_beyond_pool() } else { self.excess.min(self.borrowed_beyond_pool()) };
    }

    /// Returns the part of the limit that partitions can borrow from. It is at least half of the limit.
    fn pool(&self) -> usize {
        self.limit - (self.guaranteed * self.partitions).min(self.limit / 2)
    }

    fn borrowed_beyond_pool(&self) -> usize {
        self.borrowed.saturating_sub(self.pool())
    }

    const fn borrowed_part(&self, used: usize) -> usize {
        used.saturating_sub(self.guaranteed)
    }

    fn update(&mut self, old: usize, new: usize) {
        self.used = self.used - old + new;
        self.borrowed = self.borrowed - self.borrowed_part(old) + self.borrowed_part(new);
        self.excess = self.excess.min(self.borrowed_beyond_pool());
    }

    const fn total_room(&self) -> usize {
        self.limit.saturating_sub(self.used - self.excess)
    }

    fn room(&self, used: usize) -> usize {
        let pool = self.pool();
        let borrowed_by_others = self.borrowed - self.borrowed_part(used);
        let available = pool.saturating_sub(borrowed_by_others);
        let may_borrow = (pool / self.partitions).max(available / 2).min(available);
        let share = self.guaranteed + may_borrow;
        share.saturating_sub(used).min(self.total_room())
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::SharedLimit;

    /// Lets the partitions fill their shares one after another, and returns those shares.
    fn fill_in_order(limit: usize, partitions: usize) -> Vec<usize> {
        let mut shared = SharedLimit::new(limit);
        shared.divide(partitions, std::iter::empty());
        let mut amounts = Vec::new();
        for _ in 0..partitions {
            let room = shared.room(0);
            shared.update(0, room);
            amounts.push(room);
        }
        amounts
    }

    #[test]
    fn busy_partition_borrows_from_idle_ones() {
        assert_eq!(fill_in_order(1000, 1), [1000]);
        assert_eq!(fill_in_order(1000, 200)[..2], [302, 152]);
    }

    #[test]
    fn stuck_partitions_leave_room_for_the_others() {
        for limit in [1, 2, 7, 100, 1000, usize::MAX] {
            for partitions in [1, 2, 3, 12, 200, 499, 501, 3000] {
                let shares = fill_in_order(limit, partitions);
                assert!(shares.iter().sum::<usize>() <= limit);
                let served = shares.iter().filter(|share| **share > 0).count();
                assert!(served >= partitions.min(limit / 2).max(1), "{limit} for {partitions}: {shares:?}");
            }
        }
    }
}
