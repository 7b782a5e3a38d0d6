//! Adapts the size of a consumer's fetches to its link. Performs no I/O.
//!
//! A consumer has one fetch in flight to a node. On a link with a long round trip, that fetch must bring records for
//! several polls, or the consumer would mostly wait. On a link with little bandwidth, it must be small, because
//! heartbeats and replication may queue behind it.

use std::time::Duration;

use crate::cluster::rpc::fetch_service::MAX_FETCH_BYTES;

const MIN_BYTES: usize = 64 << 10;
/// The size limit of a response on a link with a short round trip.
const SHORT_LINK_BYTES: usize = 4 << 20;
/// The time that a response may take, in addition to the round trip.
const TRANSFER_TIME: Duration = Duration::from_millis(250);
/// The upper limit on the estimated round trip. If even the quickest fetch takes longer, it has waited for something
/// other than the distance.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);
const MAX_POLLS_PER_FETCH: u32 = 16;

pub(super) struct FetchSize {
    response_bytes: usize,
    /// The duration of the quickest fetch.
    round_trip: Option<Duration>,
}

impl FetchSize {
    pub(super) const fn new() -> Self {
        Self { response_bytes: MIN_BYTES, round_trip: None }
    }

    /// Returns the size limit of the next response, which its last batch can exceed.
    pub(super) const fn response_bytes(&self) -> usize {
        self.response_bytes
    }

    /// Returns the number of polls for which a partition fetches records: one for each millisecond of the round trip.
    pub(super) fn polls_per_fetch(&self) -> u32 {
        self.round_trip.unwrap_or_default().subsec_millis().clamp(1, MAX_POLLS_PER_FETCH)
    }

    /// Records a fetch that has not waited for records to arrive, and sets the size limit to what the link carries in
    /// the round trip plus [`TRANSFER_TIME`].
    ///
    /// Suppose that the round trip is 50 ms, so that a fetch may take 300 ms. If 1 MB arrives in 600 ms, the limit
    /// becomes 500 kB. If it arrives in 150 ms, the limit becomes at least 2 MB.
    pub(super) fn record(&mut self, bytes: usize, duration: Duration) {
        let round_trip = self.round_trip.unwrap_or(MAX_ROUND_TRIP).min(duration);
        self.round_trip = Some(round_trip);
        let target = TRANSFER_TIME + round_trip;
        let scaled = bytes as u128 * target.as_nanos() / duration.as_nanos().max(1);
        let mut estimate = usize::try_from(scaled).unwrap_or(usize::MAX);
        // A fetch that was on time never lowers the limit, because it may have been small for lack of records.
        if duration <= target {
            estimate = estimate.max(self.response_bytes);
        }
        // The limit is capped at 1 MiB for each millisecond of the round trip. That cap is never below
        // `SHORT_LINK_BYTES` or above `MAX_FETCH_BYTES`.
        let for_distance = MAX_FETCH_BYTES / MAX_POLLS_PER_FETCH as usize * self.polls_per_fetch() as usize;
        self.response_bytes = estimate.clamp(MIN_BYTES, for_distance.max(SHORT_LINK_BYTES));
    }
}
