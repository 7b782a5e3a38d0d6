//! Tracks whether a replica can store records.
//!
//! After a failed write, the replica stays out of the ISR if the other replicas meet the minimum ISR size. It
//! asks the controller to remove it from the ISR, and to elect another leader if it is the leader. The replica keeps
//! fetching, because a follower frees space by adopting the leader's log start offset. Its fetches tell the leader not
//! to add it back to the ISR. A replica that hangs, or whose disk the controller has declared slow, does the same.
//!
//! The failure ends when a *probe*, a test write of the size that failed, succeeds. Catching up is not proof enough: if
//! all replicas are full, there is nothing to copy, and the former leader would rejoin and be elected again.

use super::assignment::Assignment;
use crate::clock::MonotonicTime;
use crate::cluster::disk_monitor::ReplicaDisk;
use crate::cluster::rejoin_backoff::{PROBE_INTERVAL, RejoinBackoff};
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::util::trace;

#[derive(Debug, Default)]
pub(super) struct WriteHealth {
    failure: Option<Failure>,
    /// Whether the whole disk is slow, or an operation of this replica hangs or has hung recently.
    is_disk_slow: bool,
    /// Whether the other members of the ISR are enough to commit records.
    is_dispensable: bool,
    backoff: RejoinBackoff,
    /// The error that showed that the replica's files were removed. No probe can end such a failure.
    lost_files: Option<Error>,
}

#[derive(Debug)]
struct Failure {
    /// The size of the failed write, minus the bytes that the replica has copied from the leader since.
    missing_bytes: u64,
    /// `None` while a probe is queued or running.
    next_probe: Option<MonotonicTime>,
}

impl WriteHealth {
    pub(super) const fn stays_out_of_isr(&self) -> bool {
        (self.failure.is_some() || self.is_disk_slow) && self.is_dispensable
    }

    pub(super) fn set_assignment(&mut self, assignment: &Assignment) {
        let other_members = assignment.state.isr.iter().filter(|member| **member != assignment.node_id).count();
        self.is_dispensable = other_members >= assignment.min_isr as usize;
        self.is_disk_slow = assignment.disk != ReplicaDisk::Normal;
    }

    /// Records that the replica of `partition` failed to write `bytes` of records.
    pub(super) fn on_failure(&mut self, partition: &Partition, bytes: u64, cause: &Error, now: MonotonicTime) {
        if cause.is_not_found() {
            self.lost_files = Some(cause.clone());
        }
        if let Some(failure) = &mut self.failure {
            failure.missing_bytes = bytes;
            return;
        }
        trace::warn!(partition, error = &cause, "the replica leaves the ISR if it can, until its writes succeed again");
        self.failure = Some(Failure { missing_bytes: bytes, next_probe: Some(self.backoff.on_failure(now)) });
    }

    pub(super) const fn lost_files(&self) -> Option<&Error> {
        self.lost_files.as_ref()
    }

    /// Records an append as a follower, which makes the next probe smaller. Otherwise, one batch that is too large for
    /// the disk could keep a working replica out of the ISR forever.
    pub(super) const fn on_append(&mut self, bytes: u64) {
        if let Some(failure) = &mut self.failure {
            failure.missing_bytes = failure.missing_bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn next_probe(&self) -> Option<MonotonicTime> {
        self.failure.as_ref()?.next_probe
    }

    /// Records that a probe was queued. No other is due until [`Self::finish_probe`] has its result.
    pub(super) const fn start_probe(&mut self) {
        if let Some(failure) = &mut self.failure {
            failure.next_probe = None;
        }
    }

    /// Returns the size of the probe, or `None` if none is needed.
    pub(super) fn probe_bytes(&self) -> Option<u64> {
        self.failure.as_ref().map(|failure| failure.missing_bytes)
    }

    pub(super) fn finish_probe(&mut self, partition: &Partition, result: &Result<()>, now: MonotonicTime) {
        if result.is_ok() {
            trace::info!(partition, "the replica accepts writes again");
            self.failure = None;
            self.backoff.on_recovery(now);
        } else if let Some(failure) = &mut self.failure {
            failure.next_probe = Some(now.after(PROBE_INTERVAL));
        }
    }
}
