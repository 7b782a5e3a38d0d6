//! The visible and durable contents of a simulated file.
//!
//! - `content` holds everything written, and is what reads return.
//! - `durable` holds the bytes covered by a completed sync.
//! - `unsynced` lists the later changes in order. A crash may keep, tear or lose each one.
//!
//! Applying `unsynced` to `durable` yields `content`, until a sync fails. A failed sync immediately keeps, tears or
//! loses each unsynced change and clears the list. Lost bytes stay visible in `content`, but no later sync persists
//! them. A successful sync always persists the length.

use std::ops::Range;

use bytes::Bytes;

use super::content::{Content, to_u64, to_usize};
use super::crash_outcomes::{ChangeOutcome, CrashOutcomes};
use crate::types::Timestamp;

/// A change to a file's bytes or length.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Write { position: u64, bytes: Bytes },
    Zero(Range<u64>),
    Truncate(u64),
}

#[derive(Clone, Debug)]
struct UnsyncedChange {
    sequence: u64,
    change: Change,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    content: Content,
    durable: Content,
    unsynced: Vec<UnsyncedChange>,
    /// If set, `content` may hold bytes that are in neither `durable` nor `unsynced`.
    has_failed_sync: bool,
    pub(super) modified: Timestamp,
}

impl Inode {
    pub(super) fn new_durable(content: Content, modified: Timestamp) -> Self {
        Self { durable: content.clone(), content, modified, ..Self::default() }
    }

    pub(super) fn content(&self) -> &Content {
        &self.content
    }

    pub(super) fn durable(&self) -> &Content {
        &self.durable
    }

    /// Returns what a read that bypasses the cache finds. It lacks the bytes that a failed sync has lost.
    pub(super) fn uncached_content(&self) -> Content {
        if !self.has_failed_sync {
            return self.content.clone();
        }
        let mut synced = self.clone();
        synced.sync();
        synced.durable
    }

    /// Applies a change and records it as unsynced.
    pub(super) fn apply(&mut self, sequence: u64, change: Change) {
        change.apply(&mut self.content);
        self.unsynced.push(UnsyncedChange { sequence, change });
    }

    /// Records a change that was interrupted by a power loss, without making it visible.
    pub(super) fn record_interrupted(&mut self, sequence: u64, change: Change) {
        self.unsynced.push(UnsyncedChange { sequence, change });
    }

    pub(super) fn sync(&mut self) {
        if self.has_failed_sync {
            // Copying `content` would also persist the bytes that the failed sync has lost.
            for unsynced in self.unsynced.drain(..) {
                unsynced.change.apply(&mut self.durable);
            }
            self.durable.set_len(self.content.len());
        } else {
            self.unsynced.clear();
            self.durable = self.content.clone();
        }
    }

    /// Simulates a failed sync. `outcomes` decides which parts of the unsynced changes become durable now. The other
    /// parts never do.
    pub(super) fn fail_sync(&mut self, outcomes: &mut CrashOutcomes) {
        if !self.unsynced.is_empty() {
            self.has_failed_sync = true;
        }
        for unsynced in std::mem::take(&mut self.unsynced) {
            let outcome = outcomes.decide(unsynced.sequence);
            unsynced.change.apply_with_outcome(&mut self.durable, outcome, outcomes);
        }
    }

    /// Returns the sequence numbers of the first and last unsynced changes.
    pub(super) fn unsynced_span(&self) -> Option<(u64, u64)> {
        let first = self.unsynced.first()?;
        let last = self.unsynced.last()?;
        Some((first.sequence, last.sequence))
    }

    /// Returns whether a power loss would leave the file unchanged.
    pub(super) fn is_durable(&self) -> bool {
        self.unsynced.is_empty() && !self.has_failed_sync
    }

    /// Returns the file as found after a power loss.
    pub(super) fn after_crash(&self, outcomes: &mut CrashOutcomes) -> Self {
        let mut surviving = self.durable.clone();
        for unsynced in &self.unsynced {
            let outcome = outcomes.decide(unsynced.sequence);
            unsynced.change.apply_with_outcome(&mut surviving, outcome, outcomes);
        }
        Self::new_durable(surviving, self.modified)
    }

    /// Flips a bit in the visible, durable and unsynced copies of a byte.
    pub(super) fn flip_bit(&mut self, position: u64, bit: u8) {
        self.content.flip_bit(position, bit);
        self.durable.flip_bit(position, bit);
        for unsynced in &mut self.unsynced {
            unsynced.change.flip_bit(position, bit);
        }
    }
}

impl Change {
    fn apply(&self, content: &mut Content) {
        match self {
            Self::Write { position, bytes } => content.write(*position, bytes),
            Self::Zero(range) => content.zero(range.clone()),
            Self::Truncate(len) => content.truncate(*len),
        }
    }

    /// Returns whether writing only these disjoint `parts` over zeros omits exactly one set bit.
    pub(super) fn differs_in_one_bit_from(&self, parts: &[Range<u64>]) -> bool {
        let written_bits: u64 = parts.iter().map(|part| self.slice(part.clone()).set_bit_count()).sum();
        self.set_bit_count() == written_bits + 1
    }

    fn set_bit_count(&self) -> u64 {
        let Self::Write { bytes, .. } = self else { return 0 };
        bytes.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }

    /// Applies all, part or none of the change, according to `outcome`.
    fn apply_with_outcome(&self, content: &mut Content, outcome: ChangeOutcome, outcomes: &mut CrashOutcomes) {
        match outcome {
            ChangeOutcome::Lost => {}
            ChangeOutcome::Kept => self.apply(content),
            ChangeOutcome::Torn => self.apply_torn(content, outcomes),
        }
    }

    /// Applies random parts of the change. The file's new length is chosen independently of those parts, and any bytes
    /// beyond that length are dropped.
    ///
    /// For example, a torn write of the bytes 100..150 to a file of 100 bytes leaves a length from 100 to 150. Below
    /// that length, the bytes of the write that did not survive are zeros. A torn truncation leaves a length between
    /// the requested and the old one.
    fn apply_torn(&self, content: &mut Content, outcomes: &mut CrashOutcomes) {
        let written = match self {
            Self::Truncate(len) => {
                let shortest = content.len().min(*len);
                let len = outcomes.pick_between(shortest, content.len());
                content.truncate(len);
                return;
            }
            Self::Write { position, bytes } => *position..position.saturating_add(to_u64(bytes.len())),
            Self::Zero(range) => range.clone(),
        };
        let longest = written.end.max(content.len());
        let len = outcomes.pick_between(content.len(), longest);
        for part in outcomes.surviving_ranges(written.end - written.start) {
            self.slice(part).apply(content);
        }
        content.set_len(len);
    }

    /// Restricts the change to `part`, which is relative to the change's first byte.
    pub(super) fn slice(&self, part: Range<u64>) -> Self {
        match self {
            Self::Write { position, bytes } => Self::Write {
                position: position + part.start,
                bytes: bytes.slice(to_usize(part.start)..to_usize(part.end)),
            },
            Self::Zero(range) => Self::Zero(range.start + part.start..range.start + part.end),
            Self::Truncate(len) => Self::Truncate(*len),
        }
    }

    fn flip_bit(&mut self, position: u64, bit: u8) {
        let Self::Write { position: start, bytes } = self else { return };
        let Some(index) = position.checked_sub(*start) else { return };
        if index >= to_u64(bytes.len()) {
            return;
        }
        let mut changed = bytes.to_vec();
        changed[to_usize(index)] ^= 1 << (bit % 8);
        *bytes = Bytes::from(changed);
    }
}
