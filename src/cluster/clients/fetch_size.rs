//! Adapts the size of a consumer's fetches to its link. Performs no I/O.
//!
//! A consumer has one fetch in flight to a node. On a long link, that fetch must bring records for several polls. On a
//! narrow link, it must be small, because heartbeats and replication may queue behind it.

use std::time::Duration;

use crate::cluster::rpc::fetch_service::MAX_FETCH_BYTES;

const MIN_BYTES: usize = 64 << 10;
/// The size limit of a response on a short link.
const SHORT_LINK_BYTES: usize = 4 << 20;
/// The time that a response may take, in addition to the round trip.
const TRANSFER_TIME: Duration = Duration::from_millis(250);
/// If even the quickest fetch takes longer, it has waited for something other than the distance.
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

    /// Records a fetch that has not waited for records to arrive.
    pub(super) fn record(&mut self, bytes: usize, duration: Duration) {
        let round_trip = self.round_trip.unwrap_or(MAX_ROUND_TRIP).min(duration);
        self.round_trip = Some(round_trip);
        let target = TRANSFER_TIME + round_trip;
        let scaled = bytes as u128 * target.as_nanos() / duration.as_nanos().max(1);
        let mut estimate = usize::try_from(scaled).unwrap_or(usize::MAX);
        if duration <= target {
            estimate = estimate.max(self.response_bytes);
        }
        let for_distance = MAX_FETCH_BYTES / MAX_POLLS_PER_FETCH as usize * self.polls_per_fetch() as usize;
        self.response_bytes = estimate.clamp(MIN_BYTES, for_distance.max(SHORT_LINK_BYTES));
    }
}
