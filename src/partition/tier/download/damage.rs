//! Tracks the damage that a download from the bucket may be able to repair, and rejects operations that must wait for
//! that download.
//!
//! The damage is either in the partition's findings, or *suspected*: noted only in memory, for example by a read that
//! has failed. After a download, the ranges that the bucket could not repair are *unavailable*, and nothing waits for
//! them any more.
//!
//! A log is *incomplete* if the bucket is known to have records that the log lacks, for example because a comparison
//! has found some. A read could take the missing records for a gap from compaction, so the partition rejects clients
//! until the next download has finished.
//!
//! This file stores nothing on the disk.

use std::ops::Range;
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use super::sources::CopySource;
use crate::clock::MonotonicTime;
use crate::config::BucketAccess;
use crate::error::{Error, Result, TierProblem};
use crate::partition::corruption::tracker::damaged_range;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::types::Offset;
use crate::util::sync::Mutex;

/// The time after which a download or a comparison is repeated, because an object may have been recovered.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const MAX_SUSPECTED_RANGES: usize = 1024;

/// A partition's access to its copy in the bucket.
#[derive(Default)]
pub(crate) struct Downloads {
    pub(super) source: OnceLock<Weak<dyn CopySource>>,
    /// Held during a download, before all other locks. Closing does not wait for it.
    pub(super) running: Mutex<()>,
}

impl PartitionDir {
    /// Requests a download if `error` shows that a segment is damaged.
    pub(crate) fn suspect_cause_of(&self, error: &Error) {
        if let Some(range) = damaged_range(error) {
            self.suspect(range.offsets);
        }
    }

    pub(super) fn suspect(&self, offsets: Range<Offset>) {
        self.tier.with_state(|state| {
            let suspected = &mut state.download.suspected;
            if !is_within_any(&offsets, suspected) && suspected.len() < MAX_SUSPECTED_RANGES {
                suspected.push(offsets);
            }
        });
    }

    /// Forgets the suspected damage in segments that were rewritten.
    pub(crate) fn forget_suspected(&self, rewritten: &Range<Offset>) {
        self.tier.with_state(|state| {
            state.download.suspected.retain(|offsets| !rewritten.contains(&offsets.start));
            state.download.invalidate_comparison();
        });
    }

    /// Returns the damaged ranges, or none unless this log owns the bucket. An empty range stands for the whole segment
    /// at its offset.
    pub(super) fn damaged_offsets(&self) -> Vec<Range<Offset>> {
        let state = self.tier.with_state(|state| (state.config.access, state.download.suspected.clone()));
        let Some((BucketAccess::Owner, suspected)) = state else { return Vec::new() };
        match (self.corruption.needs_repair(), self.kind) {
            (true, _) => {
                let mut damaged = suspected;
                for range in self.corruption.findings().ranges {
                    // A stand-in only reports that the findings file was unreadable, and names no offsets.
                    if range.was_durable && !range.is_stand_in() {
                        damaged.push(range.offsets);
                    }
                }
                damaged
            }
            // A replica suspects ranges only while it needs a repair. The repair has ended without a download, for
            // example with records from another replica, so any suspected ranges are out of date.
            (false, PartitionKind::Replica) => Vec::new(),
            (false, _) => suspected,
        }
    }

    /// Returns the lowest damaged range that is not equal to one of `ranges`.
    pub(super) fn first_damage_outside(&self, ranges: &[Range<Offset>]) -> Option<Range<Offset>> {
        let outside = self.damaged_offsets().into_iter().filter(|offsets| !ranges.contains(offsets));
        outside.min_by_key(|offsets| offsets.start)
    }

    /// Returns whether the partition is incomplete, or has damage that was not looked up in the bucket yet. Does not
    /// block.
    pub(crate) fn awaits_download(&self) -> bool {
        let unavailable = self.tier.with_state(|state| state.download.unavailable.clone()).unwrap_or_default();
        let has_new_damage = self.damaged_offsets().iter().any(|offsets| !is_within_any(offsets, &unavailable));
        has_new_damage || self.corruption.is_incomplete()
    }

    /// Fails while the partition has damage that the bucket may be able to repair.
    pub(crate) fn check_downloaded(&self) -> Result<()> {
        if !self.awaits_download() {
            return Ok(());
        }
        let detail = "the partition has lost records, and waits for their download";
        Err(Error::local_tier(&self.path, TierProblem::Unavailable, detail))
    }

    /// Fails in a read replica, and in a log that has lost its end and waits for the download.
    #[inline]
    pub(crate) fn check_tier_writable(&self, log_end: Offset) -> Result<()> {
        if self.tier.is_read_replica() {
            return Err(self.read_replica_error());
        }
        // An append could reuse uploaded offsets, because only the manifest tells how far the log had reached.
        if self.has_lost_end(log_end) {
            self.check_downloaded()?;
        }
        Ok(())
    }

    #[cold]
    fn read_replica_error(&self) -> Error {
        Error::local_tier(&self.path, TierProblem::NotOwner, "a read replica cannot append or delete records")
    }

    /// Returns whether a standalone log has lost its last records, and has received none since.
    pub(crate) fn has_lost_end(&self, log_end: Offset) -> bool {
        self.corruption.needs_repair()
            && self.corruption.findings().lost_offsets.is_some_and(|lost| lost.end == log_end)
    }

    /// Marks the damage that remains in the `searched` ranges as unavailable, and schedules another attempt for it.
    /// The log no longer counts as incomplete, even if damage remains.
    pub(super) fn finish_download(&self, searched: &[Range<Offset>], now: MonotonicTime) {
        let mut unavailable = self.damaged_offsets();
        unavailable.retain(|offsets| searched.contains(offsets));
        self.tier.with_state(|state| {
            // If a suspected range is still damaged, the next read of it suspects it again.
            state.download.suspected.retain(|offsets| !searched.contains(offsets));
            state.download.retry_at = if unavailable.is_empty() { None } else { Some(now.after(RETRY_INTERVAL)) };
            state.download.unavailable = unavailable;
        });
        self.corruption.with_state(|state| state.is_incomplete = false);
    }
}

fn is_within_any(offsets: &Range<Offset>, ranges: &[Range<Offset>]) -> bool {
    ranges.iter().any(|range| range == offsets || (range.contains(&offsets.start) && offsets.end <= range.end))
}
