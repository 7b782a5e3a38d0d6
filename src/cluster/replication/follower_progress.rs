//! Tracks how far a follower has replicated the leader's log, and for how long it has been lagging.

use std::time::Duration;

use super::fetch::{Fetch, FetchDecision};
use crate::clock::MonotonicTime;
use crate::types::Offset;
use crate::util::mutants;

/// The leader's knowledge of one follower's log within one leader epoch.
#[derive(Debug)]
pub(super) struct FollowerProgress {
    /// The node epoch (Kafka's broker epoch) of the latest fetch.
    node_epoch: u64,
    /// The follower's durable offset. `None` if the follower has not fetched yet, or if its latest fetch did not match
    /// the leader's log.
    durable_offset: Option<Offset>,
    /// `None` while the whole log is durable on the follower.
    lag: Option<Lag>,
    /// The latest round trip in which the follower has made progress, while it could join the ISR.
    round: Option<Round>,
}

/// A round trip of a follower that is catching up.
///
/// To join the ISR, a follower must reach the high watermark, which under load moves on during every round trip.
/// Suppose that the high watermark is 100 at one fetch, and 120 at the next, 10 ms later. If that next fetch is from
/// offset 100 or later, the follower is only one round trip behind. Commits then wait for it for up to 20 ms, twice
/// that round trip, so that it can reach 120.
#[derive(Clone, Copy, Debug)]
struct Round {
    started_at: MonotonicTime,
    /// The offset that a new member of the ISR needed at `started_at`.
    target: Offset,
    /// Set if the follower has reached the target of the previous round. It should then reach this one by this time.
    joins_by: Option<MonotonicTime>,
}

/// The deadline by which a follower must replicate the records that it lacks.
///
/// A follower must replicate each record within the maximum lag time after its append. Storing the time of each append
/// would be too costly, so the missing records form two groups: those before `target`, and those from `target` onwards.
/// Each group has one deadline, which is no later than that of its oldest record.
#[derive(Clone, Copy, Debug)]
struct Lag {
    /// The offset that the follower must reach by `deadline` to stay in sync.
    target: Offset,
    deadline: MonotonicTime,
    /// The deadline for the records from `target` onwards, set when the first of them is appended.
    next_deadline: Option<MonotonicTime>,
}

impl Lag {
    fn new(target: Offset, deadline: MonotonicTime) -> Self {
        Self { target, deadline, next_deadline: None }
    }
}

impl FollowerProgress {
    /// Creates the progress of a follower that has not fetched yet and must reach `log_end` by `deadline`.
    pub(super) fn new(log_end: Offset, deadline: MonotonicTime) -> Self {
        Self { node_epoch: 0, durable_offset: None, lag: Some(Lag::new(log_end, deadline)), round: None }
    }

    pub(super) fn node_epoch(&self) -> u64 {
        self.node_epoch
    }

    pub(super) fn durable_offset(&self) -> Option<Offset> {
        self.durable_offset
    }

    /// Returns the time at which the follower falls out of sync unless it makes progress.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        self.lag.map(|lag| lag.deadline)
    }

    /// Returns `true` if the records below `offset` are known to be durable on the follower.
    pub(super) fn has_reached(&self, offset: Offset) -> bool {
        self.durable_offset.is_some_and(|durable_offset| durable_offset >= offset)
    }

    pub(super) fn is_in_sync(&self, now: MonotonicTime) -> bool {
        self.lag.is_none_or(|lag| now < lag.deadline)
    }

    /// Returns the time until which commits wait for this follower to join the ISR, if that is after `now`.
    pub(super) fn joins_by(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.round?.joins_by.filter(|time| now < *time)
    }

    /// Starts the next round after a fetch from `offset`. A new member of the ISR now needs `target`.
    pub(super) fn start_round(&mut self, offset: Offset, target: Offset, now: MonotonicTime) {
        let successful = self.round.filter(|previous| offset >= previous.target);
        let joins_by = successful.map(|previous| now.after(2 * now.since(previous.started_at)));
        self.round = Some(Round { started_at: now, target, joins_by });
    }

    pub(super) const fn forget_round(&mut self) {
        self.round = None;
    }

    /// Records a fetch, unless it was sent before the follower's latest known restart.
    pub(super) fn record_fetch(&mut self, fetch: &Fetch, decision: FetchDecision, log_end: Offset, now: MonotonicTime) {
        if fetch.node_epoch < self.node_epoch {
            return;
        }
        let written_offset = fetch.position.offset;
        let mut durable_offset = fetch.position.durable_offset.min(written_offset);
        mutants::inject!(CLUSTER_WRITTEN_AS_DURABLE, durable_offset = written_offset);
        if self.durable_offset.is_some_and(|previous| written_offset < previous) {
            // The follower has lost records that may be committed, so it is out of sync immediately.
            self.lag = Some(Lag::new(log_end, now));
        }
        self.node_epoch = fetch.node_epoch;
        // A fetch is served only if the follower's log is a prefix of the leader's.
        self.durable_offset = if decision == FetchDecision::Serve { Some(durable_offset) } else { None };
    }

    /// Updates the deadline after a fetch or an append.
    pub(super) fn update_lag(&mut self, log_end: Offset, now: MonotonicTime, max_lag: Duration) {
        if self.has_reached(log_end) {
            self.lag = None;
            return;
        }
        let new_deadline = now.after(max_lag);
        let Some(lag) = self.lag else {
            self.lag = Some(Lag::new(log_end, new_deadline));
            return;
        };
        // All records that the follower lacks are in the first group.
        if log_end <= lag.target {
            return;
        }
        let next_deadline = lag.next_deadline.unwrap_or(new_deadline);
        if self.has_reached(lag.target) {
            // The first group is replicated, so the second group takes its place.
            self.lag = Some(Lag::new(log_end, next_deadline));
        } else {
            self.lag = Some(Lag { next_deadline: Some(next_deadline), ..lag });
        }
    }
}
