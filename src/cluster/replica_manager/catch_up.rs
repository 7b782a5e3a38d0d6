//! Keeps the partitions that a follower is catching up on from delaying the others in its fetch session.
//!
//! A follower is *catching up* on a partition if it lacks committed records, and no commit waits for it.

use std::time::Duration;

/// The time that a response may spend on the link, beyond twice the shortest round trip.
const MAX_TRANSFER_TIME: Duration = Duration::from_millis(50);
const MIN_BYTES: usize = 16 << 10;
const MAX_BYTES: usize = 8 << 20;

/// Limits the records in one response that no commit waits for. A session has one response in flight, so a large one
/// on a slow link would hold back the records that commits do wait for. The limit follows the speed of the link.
pub(super) struct CatchUpLimit {
    max_bytes: usize,
    used_bytes: usize,
    /// The size of all records in the previous response.
    response_bytes: usize,
    shortest_round_trip: Duration,
}

impl CatchUpLimit {
    /// Allows nothing in the first response, whose round trip then shows the latency of the link.
    pub(super) const fn new() -> Self {
        Self { max_bytes: 0, used_bytes: 0, response_bytes: 0, shortest_round_trip: Duration::MAX }
    }

    pub(super) const fn remaining(&self) -> usize {
        self.max_bytes.saturating_sub(self.used_bytes)
    }

    pub(super) const fn record_read(&mut self, bytes: usize) {
        self.used_bytes += bytes;
    }

    pub(super) const fn record_response(&mut self, bytes: usize) {
        self.response_bytes = bytes;
    }

    /// Sets the limit of the next response, given the time between the previous one and the next fetch.
    ///
    /// The limit shrinks in proportion if that round trip exceeded the target time, and otherwise doubles if it was
    /// needed. With a shortest round trip of 5 ms, the target is 60 ms, so a round trip of 120 ms halves the limit.
    pub(super) fn renew(&mut self, round_trip: Duration) {
        self.shortest_round_trip = self.shortest_round_trip.min(round_trip);
        if self.max_bytes <= MIN_BYTES {
            // The limit was at its minimum, so it cannot have caused a long round trip. The link's latency may have
            // risen, so raise the estimate until the target covers this round trip.
            self.shortest_round_trip = self.shortest_round_trip.max(round_trip / 2);
        }
        let target = MAX_TRANSFER_TIME + 2 * self.shortest_round_trip;
        if round_trip > target {
            let scaled = self.max_bytes as u128 * target.as_nanos() / round_trip.as_nanos();
            self.max_bytes = scaled.try_into().unwrap_or(MIN_BYTES);
        } else if self.used_bytes > self.max_bytes / 3 {
            // A read returns whole batches, so the limit can be the obstacle although less than half of it is used.
            self.max_bytes *= 2;
        }
        // Allow at least a quarter of the previous response, so that catching up continues while the other partitions
        // fill the link.
        self.max_bytes = self.max_bytes.max(self.response_bytes / 4).clamp(MIN_BYTES, MAX_BYTES);
        self.used_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_responses(limit: &mut CatchUpLimit, round_trip: Duration) {
        for _ in 0..100 {
            let bytes = limit.remaining();
            limit.record_read(bytes);
            limit.record_response(bytes);
            limit.renew(round_trip);
        }
    }

    #[test]
    fn limit_recovers_after_the_latency_has_risen() {
        let mut limit = CatchUpLimit::new();
        for millis in [1, 80, 400] {
            fill_responses(&mut limit, Duration::from_millis(millis));
            assert_eq!(limit.remaining(), MAX_BYTES, "at {millis} ms");
        }
    }
}
