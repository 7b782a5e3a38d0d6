//! Tracks the known corruption of a partition, and decides whether the partition can serve clients.
//!
//! The producer state and the transaction indexes are derived from the batches. They are *suspect* if some of those
//! batches were corrupt at the time. A *replay* rebuilds them once the corruption has been repaired or acknowledged.
//!
//! A corrupt range needs a repair only if its `was_durable` is set, which means that the log must have its records. The
//! flag is not set for the lost end of a replica, for example, which may never have been committed and can be
//! truncated.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::findings::Findings;
use crate::config::CorruptionPolicy;
use crate::error::{Corruption, Error};
use crate::partition::kind::PartitionKind;
use crate::partition::recovery::report::CorruptRange;
use crate::types::Offset;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;
use crate::util::{metrics, trace};

/// Holds the findings. The tracker's lock is never held during I/O.
#[derive(Debug)]
pub(crate) struct CorruptionTracker {
    kind: PartitionKind,
    /// Whether an unmanaged or standalone partition stays online despite corruption. The other kinds ignore this.
    policy: CorruptionPolicy,
    /// The label for the corruption metric.
    topic: String,
    /// `None` if there is nothing to track, which keeps healthy partitions small.
    state: Mutex<Option<Box<CorruptionState>>>,
    needs_repair: AtomicBool,
    rejects_clients: AtomicBool,
    /// See [`Self::version`].
    version: AtomicU64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CorruptionState {
    pub(crate) findings: Findings,
    pub(crate) stored: FindingsFile,
    /// The segments that no replica can repair, by base offset.
    pub(crate) unrepairable: SortedMap<Offset, Loss>,
    /// Whether the disk lacks records that must be downloaded from the object store. Clients are rejected meanwhile,
    /// because a read could take the missing records for an offset gap.
    pub(crate) is_incomplete: bool,
}

/// What is known about the file that stores the findings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum FindingsFile {
    #[default]
    Absent,
    Contains(Vec<u8>),
    /// The file is corrupt or a write has failed, so the next save must replace or remove it.
    Unknown,
}

impl FindingsFile {
    pub(crate) fn of(findings: &Findings) -> Self {
        findings.encode().map_or(Self::Absent, Self::Contains)
    }
}

/// Whether the application has accepted the loss of the records that no replica has.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Unacknowledged,
    Acknowledged,
}

/// The state of a replica's known corruption.
pub(crate) struct RepairProgress {
    /// The unrepairable offsets that wait for an acknowledgement.
    pub(crate) lost_offsets: Vec<Range<Offset>>,
    /// Whether any other repair is unfinished.
    pub(crate) is_repairing: bool,
}

impl CorruptionState {
    fn has_corrupt_durable_data(&self) -> bool {
        self.findings.ranges.iter().any(|range| range.was_durable)
    }

    /// Returns whether a replay is outstanding.
    fn has_suspect_producer_state(&self) -> bool {
        self.findings.replay_from.is_some()
    }

    fn needs_repair(&self) -> bool {
        self.has_corrupt_durable_data() || self.has_suspect_producer_state() || self.is_incomplete
    }

    fn rejects_clients(&self, kind: PartitionKind, policy: CorruptionPolicy) -> bool {
        if self.is_incomplete {
            return true;
        }
        match kind {
            PartitionKind::Metadata => false,
            PartitionKind::Unmanaged | PartitionKind::Standalone => match policy {
                CorruptionPolicy::Offline => self.needs_repair(),
                CorruptionPolicy::Tolerate => self.has_suspect_producer_state(),
            },
            // A replica with suspect state rejects clients until the replay that follows its repair. If no replica has
            // the missing records, that repair cannot happen, so the replica serves clients with the state that it has.
            PartitionKind::Replica => self.has_suspect_producer_state() && !self.is_beyond_repair(),
        }
    }

    /// Returns whether durable data is corrupt, and no replica can repair any of the corrupt ranges.
    fn is_beyond_repair(&self) -> bool {
        self.has_corrupt_durable_data() && self.findings.ranges.iter().all(|range| self.is_unrepairable(range))
    }

    /// Returns whether `range` is in a segment that no replica can repair.
    pub(crate) fn is_unrepairable(&self, range: &CorruptRange) -> bool {
        range.segment().is_some_and(|base| self.unrepairable.contains_key(&base))
    }

    /// Returns whether no repair can resolve `range` until the application has acknowledged the loss.
    fn awaits_acknowledgement(&self, range: &CorruptRange) -> bool {
        match range.segment() {
            Some(base) => self.unrepairable.get(&base) == Some(&Loss::Unacknowledged),
            // The findings file itself was lost, which no repair resolves.
            None => true,
        }
    }

    /// Removes the segments that no longer have a corrupt range from `unrepairable`.
    fn prune_unrepairable(&mut self) {
        let ranges = &self.findings.ranges;
        self.unrepairable.retain(|base, _| ranges.iter().any(|range| range.segment() == Some(*base)));
    }
}

impl CorruptionTracker {
    pub(crate) fn new(kind: PartitionKind, policy: CorruptionPolicy, topic: &str) -> Self {
        Self {
            kind,
            policy,
            topic: topic.to_owned(),
            state: Mutex::new(None),
            needs_repair: AtomicBool::new(false),
            rejects_clients: AtomicBool::new(false),
            version: AtomicU64::new(0),
        }
    }

    /// Returns whether corrupt durable data takes the partition offline. Only an unmanaged or standalone partition
    /// reports its losses in this way.
    pub(crate) fn goes_offline(&self) -> bool {
        self.kind.reports_losses() && self.policy == CorruptionPolicy::Offline
    }

    /// Returns whether durable data is known to be corrupt or missing, or the producer state must be rebuilt.
    pub(crate) fn needs_repair(&self) -> bool {
        self.needs_repair.load(Ordering::Acquire)
    }

    /// Returns whether the partition is offline, or is a replica that cannot trust its producer state until a repair.
    #[inline]
    pub(crate) fn rejects_clients(&self) -> bool {
        self.rejects_clients.load(Ordering::Acquire)
    }

    pub(crate) fn findings(&self) -> Findings {
        self.with_state(|state| state.findings.clone())
    }

    /// Reads or changes the state, and updates everything that is derived from it.
    pub(crate) fn with_state<T>(&self, operation: impl FnOnce(&mut CorruptionState) -> T) -> T {
        let mut guard = self.state.lock();
        let state = guard.get_or_insert_default();
        let result = operation(state);
        self.finish_update(&mut guard);
        result
    }

    /// Derives `needs_repair` and `rejects_clients` from the state, and frees the state if it is empty.
    fn finish_update(&self, allocation: &mut Option<Box<CorruptionState>>) {
        let Some(state) = allocation.as_deref_mut() else { return };
        state.prune_unrepairable();

        self.needs_repair.store(state.needs_repair(), Ordering::Release);
        self.rejects_clients.store(state.rejects_clients(self.kind, self.policy), Ordering::Release);

        if *state == CorruptionState::default() {
            *allocation = None;
        }
    }

    /// Records a range. Returns `false` if it was already known.
    pub(crate) fn add(&self, range: &CorruptRange) -> bool {
        let is_new = self.with_state(|state| state.findings.add(range.clone()));
        if is_new {
            trace::warn!(trace::Fields::of_partition_file(&range.path), error = &range.to_error(), "found corruption");
            metrics::CORRUPT_RANGES.increment(&[&self.topic], 1);
        }
        is_new
    }

    /// Records the damage that a read has reported with `error`, so that it can be acknowledged.
    pub(crate) fn add_cause_of(&self, error: &Error) {
        if let Some(range) = damaged_range(error) {
            self.add(&range);
        }
    }

    /// Returns the range to restore, if this is a replica and a copy from another replica can resolve `error`.
    pub(crate) fn repairable_range(&self, error: &Error) -> Option<CorruptRange> {
        if self.kind != PartitionKind::Replica {
            return None;
        }
        damaged_range(error)
    }

    /// Returns a counter that advances when the disk turns out to lack records that the object store has, and again
    /// when they are downloaded. State that was built by reading the log at an earlier count may lack those records.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Makes a replica rebuild its producer state once the known ranges are restored.
    pub(crate) fn require_replay_after_repair(&self) {
        self.with_state(|state| {
            if self.kind != PartitionKind::Replica {
                return;
            }
            let durable_ranges = state.findings.ranges.iter().filter(|range| range.was_durable);
            if let Some(base) = durable_ranges.filter_map(CorruptRange::segment).min() {
                state.findings.require_replay(base);
            }
        });
    }

    pub(crate) fn advance_version(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether the disk lacks records that must be downloaded from the object store.
    pub(crate) fn is_incomplete(&self) -> bool {
        // An incomplete partition always needs a repair, so the first test only spares a healthy one the lock.
        self.needs_repair() && self.with_state(|state| state.is_incomplete)
    }

    /// Rejects clients and stops compaction until the next download has finished.
    pub(crate) fn mark_incomplete(&self) {
        self.with_state(|state| state.is_incomplete = true);
        self.advance_version();
    }

    /// Returns the base offsets of the segments with known corruption.
    pub(crate) fn corrupt_segments(&self) -> SortedSet<Offset> {
        self.findings().ranges.iter().filter_map(CorruptRange::segment).collect()
    }

    /// Sets `was_durable` on every known corrupt range, so that it is restored from another copy, not truncated.
    pub(crate) fn mark_all_ranges_for_repair(&self) {
        self.with_state(|state| {
            for range in &mut state.findings.ranges {
                range.was_durable = true;
            }
        });
        self.require_replay_after_repair();
    }

    /// Returns whether `Partition::discard_log` was interrupted, and must be called again.
    pub(crate) fn is_discarding_log(&self) -> bool {
        self.findings().is_discarding
    }

    pub(crate) fn repair_progress(&self) -> RepairProgress {
        self.with_state(|state| {
            let ranges = &state.findings.ranges;
            if ranges.is_empty() {
                // Only the replay can be left, which is the last step of a repair.
                return RepairProgress { lost_offsets: Vec::new(), is_repairing: state.has_suspect_producer_state() };
            }
            let lost = ranges.iter().filter(|range| state.awaits_acknowledgement(range));
            let lost_offsets = lost.map(|range| range.offsets.clone()).collect();
            let is_repairing = ranges.iter().any(|range| !state.awaits_acknowledgement(range));
            RepairProgress { lost_offsets, is_repairing }
        })
    }

    /// Returns whether the producer state and the transaction indexes were derived from a log with corruption.
    pub(crate) fn has_suspect_producer_state(&self) -> bool {
        self.with_state(|state| state.has_suspect_producer_state())
    }

    /// Accepts the loss in the segment at `base`, provided that no replica can repair it.
    pub(crate) fn acknowledge_loss(&self, base: Offset) {
        self.with_state(|state| {
            if let Some(loss) = state.unrepairable.get_mut(&base) {
                *loss = Loss::Acknowledged;
            }
        });
    }

    /// Returns whether a repair of the segment at `base` may leave out the offsets that no replica has.
    pub(crate) fn is_loss_acknowledged(&self, base: Offset) -> bool {
        self.with_state(|state| state.unrepairable.get(&base) == Some(&Loss::Acknowledged))
    }
}

/// Returns the range to restore, if another copy of the records can resolve `error`.
pub(crate) fn damaged_range(error: &Error) -> Option<CorruptRange> {
    match error {
        // The checksum is valid, so every replica has the same bad records and copying would not help.
        Error::Corrupt { reason: Corruption::Record { .. } | Corruption::Compression { .. }, .. } => None,
        Error::Corrupt { path, position, offsets, reason } => {
            let range = range_at_segment_start(path, reason.clone())?;
            Some(CorruptRange { position: *position, offsets: offsets.clone(), ..range })
        }
        Error::CorruptFile { path, reason } => range_at_segment_start(path, reason.clone()),
        Error::Io { path, source, .. } if source.kind() == io::ErrorKind::NotFound => {
            range_at_segment_start(path, Corruption::Malformed { reason: source.to_string() })
        }
        _ => None,
    }
}

/// Returns an empty range at the base offset of the segment that the file at `path` belongs to, or `None` if the file
/// belongs to no segment.
fn range_at_segment_start(path: &Path, reason: Corruption) -> Option<CorruptRange> {
    let mut range = CorruptRange {
        path: path.to_owned(),
        position: 0,
        offsets: Offset::ZERO..Offset::ZERO,
        reason,
        was_durable: true,
    };
    let base = range.segment()?;
    range.offsets = base..base;
    Some(range)
}
