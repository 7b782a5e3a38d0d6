//! Decides from a seed whether each unsynced change is kept, torn or lost in a crash.
//!
//! Each crash first picks a mode, so that extreme cases are tested often: lose everything, keep everything, keep a
//! prefix (a disk that preserves write order), or decide each change independently.

use std::ops::Range;

use crate::random::Random;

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
            2 => CrashMode::KeepPrefix(sequences.start + random.below(sequences.end.saturating_sub(sequences.start))),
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
            CrashMode::Independent => {
                [ChangeOutcome::Kept, ChangeOutcome::Torn, ChangeOutcome::Lost][usize::from(self.below_u8(3))]
            }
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

    fn below_u8(&mut self, bound: u8) -> u8 {
        u8::try_from(self.random.below(u64::from(bound))).unwrap_or(0)
    }
}

/// Picks ascending ranges that cover none, some or all of `0..len`.
pub(super) fn random_ranges(random: &mut Random, len: u64) -> Vec<Range<u64>> {
    let (a, b) = (random.below(len + 1), random.below(len + 1));
    let (low, high) = (a.min(b), a.max(b));
    let ranges = match random.below(6) {
        0 => [0..a, 0..0],
        1 => [a..len, 0..0],
        2 => [low..high, 0..0],
        3 => [0..low, high..len],
        4 => return Vec::new(),
        _ => return random_sectors(random, len),
    };
    ranges.into_iter().filter(|range| !range.is_empty()).collect()
}

/// Keeps or drops each 512-byte sector independently. Sectors are enlarged so that there are at most 64.
fn random_sectors(random: &mut Random, len: u64) -> Vec<Range<u64>> {
    let sector_size = len.div_ceil(64).max(512);
    let count = len.div_ceil(sector_size);
    (0..count).filter(|_| random.one_in(2)).map(|n| n * sector_size..((n + 1) * sector_size).min(len)).collect()
}
