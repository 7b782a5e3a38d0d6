//! Tracks the known corruption of a partition, and decides whether the partition can serve clients.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use super::findings::Findings;
use super::recovery_report::CorruptRange;
use crate::config::CorruptionPolicy;
use crate::error::{Corruption, Error};
use crate::sync::Mutex;
use crate::types::Offset;
use crate::{metrics, trace};

/// The response to corruption in durable data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CorruptionHandling {
    /// Opening fails. In this mode, the partition writes neither the manifest (its list of expected segments) nor the
    /// findings file (its record of unresolved corruption).
    Fail,
    /// The node restores the data from another replica.
    Repair,
    /// The corruption is reported, and the policy decides whether the partition stays online.
    Report(CorruptionPolicy),
}

/// Holds the *findings*: the corruption and data loss that have been neither repaired nor acknowledged. The tracker's
/// lock is never held during I/O.
#[derive(Debug)]
pub(super) struct CorruptionTracker {
    handling: CorruptionHandling,
    /// The label for the corruption metric.
    topic: String,
    /// `None` if there is nothing to track, which keeps healthy partitions small.
    state: Mutex<Option<Box<CorruptionState>>>,
    needs_repair: AtomicBool,
    rejects_clients: AtomicBool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CorruptionState {
    pub(super) findings: Findings,
    /// The contents of the findings file, or `None` if there is no file. After a failed write this is an empty vector,
    /// which forces the next save to update the file.
    pub(super) stored: Option<Vec<u8>>,
    /// The segments that no replica can repair, by base offset. The value is `true` once the application has
    /// acknowledged the loss.
    pub(super) unrepairable: BTreeMap<Offset, bool>,
}

impl CorruptionTracker {
    pub(super) fn new(handling: CorruptionHandling, topic: &str) -> Self {
        let (needs_repair, rejects_clients) = Default::default();
        Self { handling, topic: topic.to_owned(), state: Mutex::new(None), needs_repair, rejects_clients }
    }

    pub(super) const fn handling(&self) -> CorruptionHandling {
        self.handling
    }

    /// Returns whether durable data is known to be corrupt or missing, or the producer state must be rebuilt.
    pub(super) fn needs_repair(&self) -> bool {
        self.needs_repair.load(Ordering::Acquire)
    }

    /// Returns whether the partition is offline, or is a replica that cannot trust its producer state until a repair.
    #[inline]
    pub(super) fn rejects_clients(&self) -> bool {
        self.rejects_clients.load(Ordering::Acquire)
    }

    pub(super) fn findings(&self) -> Findings {
        self.with_state(|state| state.findings.clone())
    }

    /// Reads or changes the state, and updates everything that is derived from it.
    pub(super) fn with_state<T>(&self, operation: impl FnOnce(&mut CorruptionState) -> T) -> T {
        let mut guard = self.state.lock();
        let state = &mut **guard.get_or_insert_default();
        let result = operation(state);
        let CorruptionState { findings: Findings { ranges, replay_from, .. }, unrepairable, .. } = state;
        unrepairable.retain(|base, _| ranges.iter().any(|range| range.segment() == Some(*base)));
        let is_unrepairable =
            |range: &CorruptRange| range.segment().is_some_and(|base| unrepairable.contains_key(&base));
        let is_corrupt = ranges.iter().any(|range| range.was_durable);
        // A replica rejects clients until it has rebuilt its producer state, unless none of its corrupt ranges can be
        // repaired, in which case it would wait forever.
        let rejects_clients = match self.handling {
            CorruptionHandling::Fail => false,
            CorruptionHandling::Repair => replay_from.is_some() && !(is_corrupt && ranges.iter().all(is_unrepairable)),
            CorruptionHandling::Report(policy) => is_corrupt && policy == CorruptionPolicy::Offline,
        };
        self.needs_repair.store(is_corrupt || replay_from.is_some(), Ordering::Release);
        self.rejects_clients.store(rejects_clients, Ordering::Release);
        guard.take_if(|state| **state == CorruptionState::default());
        result
    }

    /// Records a range. Returns `false` if it was already known.
    pub(super) fn add(&self, range: &CorruptRange) -> bool {
        let is_new = self.with_state(|state| state.findings.add(range.clone()));
        if is_new {
            trace::warn(&range.path, || range.to_error());
            metrics::CORRUPT_RANGES.increment(&[&self.topic], 1);
        }
        is_new
    }

    /// Returns the range to restore, if this is a replica and a copy from another replica can resolve `error`.
    pub(super) fn repairable_range(&self, error: &Error) -> Option<CorruptRange> {
        let (path, position, offsets, reason) = match error {
            _ if self.handling != CorruptionHandling::Repair => return None,
            // The checksum is valid, so every replica has the same bad records and copying would not help.
            Error::Corrupt { reason: Corruption::Record { .. } | Corruption::Compression { .. }, .. } => return None,
            Error::Corrupt { path, position, offsets, reason } => (path, *position, Some(offsets), reason.clone()),
            Error::CorruptFile { path, reason } => (path, 0, None, reason.clone()),
            Error::Io { path, source, .. } if source.kind() == io::ErrorKind::NotFound => {
                (path, 0, None, Corruption::Malformed(source.to_string()))
            }
            _ => return None,
        };
        let range = CorruptRange {
            path: path.clone(),
            position,
            offsets: Offset::ZERO..Offset::ZERO,
            reason,
            was_durable: true,
        };
        let base = range.segment()?;
        Some(CorruptRange { offsets: offsets.cloned().unwrap_or(base..base), ..range })
    }

    /// Makes a replica rebuild its producer state once the known ranges are restored.
    pub(super) fn require_replay_after_repair(&self) {
        self.with_state(|CorruptionState { findings, .. }| {
            let first =
                findings.ranges.iter().filter(|range| range.was_durable).filter_map(CorruptRange::segment).min();
            if let Some(base) = first.filter(|_| self.handling == CorruptionHandling::Repair) {
                findings.require_replay(base);
            }
        });
    }
}
