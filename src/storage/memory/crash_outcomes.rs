//! Decides from a seed whether each unsynced change is kept, torn or lost in a crash.
//!
//! Each crash first picks a mode, so that extreme cases are tested often: lose everything, keep everything, keep a
//! prefix (a disk that preserves write order), or decide each change independently.

use std::ops::Range;

use crate::util::random::Random;

/// The effect of a crash on one unsynced change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeOutcome {
    Kept,
    Torn,
    Lost,
}

#[derive(Clone, Copy, Debug)]
enum CrashMode {
    LoseAll,
    KeepAll,
    /// Tears the change with this sequence number, keeps earlier ones and loses later ones. Sequence numbers order all
    /// changes to files and directories.
    KeepPrefix(u64),
    Independent,
}

/// The random decisions for one crash or failed sync.
#[derive(Debug)]
pub(super) struct CrashOutcomes {
    random: Random,
    mode: CrashMode,
}

impl CrashOutcomes {
    /// Picks a mode. `sequences` spans the sequence numbers of the unsynced changes.
    pub(super) fn new(mut random: Random, sequences: Range<u64>) -> Self {
        let mode = match random.below(8) {
            0 => CrashMode::LoseAll,
            1 => CrashMode::KeepAll,
            2 => {
                let count = sequences.end.saturating_sub(sequences.start);
                let torn = sequences.start + random.below(count);
                CrashMode::KeepPrefix(torn)
            }
            _ => CrashMode::Independent,
        };
        Self { random, mode }
    }

    pub(super) fn decide(&mut self, sequence: u64) -> ChangeOutcome {
        match self.mode {
            CrashMode::LoseAll => ChangeOutcome::Lost,
            CrashMode::KeepAll => ChangeOutcome::Kept,
            CrashMode::KeepPrefix(torn) if sequence < torn => ChangeOutcome::Kept,
            CrashMode::KeepPrefix(torn) if sequence > torn => ChangeOutcome::Lost,
            CrashMode::KeepPrefix(_) => ChangeOutcome::Torn,
            CrashMode::Independent => match self.random.below(3) {
                0 => ChangeOutcome::Kept,
                1 => ChangeOutcome::Torn,
                _ => ChangeOutcome::Lost,
            },
        }
    }

    /// Decides whether an atomic change survives. Such a change cannot be torn, so a `Torn` outcome becomes either kept
    /// or lost, at random.
    pub(super) fn survives(&mut self, sequence: u64) -> bool {
        match self.decide(sequence) {
            ChangeOutcome::Kept => true,
            ChangeOutcome::Torn => self.random.one_in(2),
            ChangeOutcome::Lost => false,
        }
    }

    /// Picks a number in `low..=high`, biased towards the bounds.
    pub(super) fn pick_between(&mut self, low: u64, high: u64) -> u64 {
        match self.random.below(4) {
            0 => low,
            1 => high,
            _ => low + self.random.below((high - low).saturating_add(1)),
        }
    }

    /// Picks the surviving ranges of a torn `len`-byte write, in ascending order.
    pub(super) fn surviving_ranges(&mut self, len: u64) -> Vec<Range<u64>> {
        random_ranges(&mut self.random, len)
    }
}

/// Picks ascending ranges that cover none, some or all of `0..len`.
pub(super) fn random_ranges(random: &mut Random, len: u64) -> Vec<Range<u64>> {
    let cut = random.below(len + 1);
    let other_cut = random.below(len + 1);
    let low = cut.min(other_cut);
    let high = cut.max(other_cut);
    let mut ranges = match random.below(6) {
        0 => vec![0..cut],
        1 => vec![cut..len],
        2 => vec![low..high],
        3 => vec![0..low, high..len],
        4 => Vec::new(),
        _ => random_sectors(random, len),
    };
    ranges.retain(|range| !range.is_empty());
    ranges
}

/// Keeps or drops each 512-byte sector independently. Sectors are enlarged so that there are at most 64.
fn random_sectors(random: &mut Random, len: u64) -> Vec<Range<u64>> {
    let sector_size = len.div_ceil(64).max(512);
    let count = len.div_ceil(sector_size);
    let mut kept = Vec::new();
    for sector in 0..count {
        let is_kept = random.one_in(2);
        if is_kept {
            let start = sector * sector_size;
            let end = (start + sector_size).min(len);
            kept.push(start..end);
        }
    }
    kept
}
