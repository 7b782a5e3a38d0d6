//! Damages one file of a stopped log.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use fastrand::Rng;

use crate::disk::Files;
use crate::exemptions::stored_synced_offset;
use crate::machine::Machine;
use crate::plan::{one_in, weighted};

const BATCH_HEADER_BYTES: usize = 61;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Deleted,
    DirectoryDeleted,
    Shortened {
        len: usize,
    },
    Flipped {
        position: usize,
        bit: u8,
    },
    Unreadable(Range<u64>),
    /// The file is replaced with an earlier version of itself.
    Outdated {
        len: usize,
    },
}

pub(crate) struct Damage {
    /// The path of the file within the log's directory.
    pub(crate) path: PathBuf,
    pub(crate) change: Change,
    /// The files of the log just before the damage.
    pub(crate) intact: Files,
}

impl Damage {
    pub(crate) fn inflict(machine: &Machine, directory: &Path, earlier: &Files, rng: &mut Rng) -> Self {
        let intact = machine.disk.files(directory);
        let path = choose_file(&intact, rng);
        let bytes = &intact[&path];
        let position = choose_position(&path, bytes, rng);
        let block_len = rng.choice([512, 4096]).unwrap();
        let block = position as u64 / block_len * block_len;
        let has_bytes = u32::from(!bytes.is_empty());
        let has_changed = u32::from(earlier.get(&path).is_some_and(|old| old != bytes));
        let changes = [
            (8, Change::Deleted),
            (u32::from(path.components().count() > 1), Change::DirectoryDeleted),
            (8 * has_bytes, Change::Shortened { len: position }),
            (16 * has_bytes, Change::Flipped { position, bit: rng.u8(..8) }),
            (8 * has_bytes, Change::Unreadable(block..(block + block_len).min(bytes.len() as u64))),
            (12 * has_changed, Change::Outdated { len: earlier.get(&path).map_or(0, Bytes::len) }),
        ];
        let change = weighted(rng, &changes);
        let target = &directory.join(&path);
        match &change {
            Change::Deleted => machine.disk.remove(target),
            Change::DirectoryDeleted => machine.disk.remove(target.parent().unwrap()),
            Change::Shortened { len } => machine.disk.write(target, &bytes[..*len]),
            Change::Flipped { position, bit } => {
                let mut bytes = bytes.to_vec();
                bytes[*position] ^= 1 << bit;
                machine.disk.write(target, &bytes);
            }
            Change::Unreadable(range) => machine.bad_blocks.add(target, range.clone()),
            Change::Outdated { .. } => machine.disk.write(target, &earlier[&path]),
        }
        Self { path, change, intact }
    }

    /// Flips a bit in a transaction marker or a batch header, if there is a batch that is known to be synced. No crash
    /// explains such damage.
    pub(crate) fn inflict_on_batch(machine: &Machine, directory: &Path, rng: &mut Rng) -> Option<Self> {
        let intact = machine.disk.files(directory);
        let mut targets = Vec::new();
        for (path, bytes) in intact.iter().filter(|(path, _)| is_segment(path) && path.components().count() == 2) {
            let weight = if path.to_str().unwrap().starts_with("__") { 1 } else { 8 };
            let synced_offset = stored_synced_offset(&intact, path.parent().unwrap().to_str().unwrap());
            for batch in batch_ranges(bytes) {
                let header = &bytes[batch.start..];
                if u64::from_be_bytes(header[..8].try_into().unwrap()) >= synced_offset {
                    break;
                }
                targets.push((weight, (path, batch.start..batch.start + BATCH_HEADER_BYTES)));
                let is_marker = header[22] & 0x20 != 0;
                if is_marker {
                    targets.push((2 * weight, (path, batch)));
                }
            }
        }
        if targets.is_empty() {
            return None;
        }
        let (path, positions) = weighted(rng, &targets);
        let position = rng.usize(positions);
        let bit = rng.u8(..8);
        let mut bytes = intact[path].to_vec();
        bytes[position] ^= 1 << bit;
        machine.disk.write(&directory.join(path), &bytes);
        Some(Self { path: path.clone(), change: Change::Flipped { position, bit }, intact })
    }

    /// Returns whether the damaged partition still has its first segment, and so needs no producer snapshot.
    pub(crate) fn allows_full_replay(&self) -> bool {
        self.intact.contains_key(&self.path.with_file_name("00000000000000000000.log"))
    }

    /// Returns the files of the damaged partition whose absence only makes it read more batches.
    pub(crate) fn optional_files(&self) -> impl Iterator<Item = &PathBuf> {
        let is_optional = |path: &Path| path.extension().is_some_and(|it| it == "snapshot" || it == "timeindex");
        self.intact.keys().filter(move |path| path.starts_with(self.directory()) && is_optional(path))
    }

    /// Flips the bit back. Returns `false` if the log has cut or replaced the damaged batch, or if that would not
    /// repair the segment: a torn write that follows a corrupt batch is kept as part of the corrupt range.
    pub(crate) fn undo(&self, machine: &Machine, directory: &Path) -> bool {
        let Change::Flipped { position, bit } = self.change else { return false };
        let intact = &self.intact[&self.path];
        let batch = batch_ranges(intact).into_iter().find(|batch| batch.contains(&position)).unwrap();
        let mut bytes = machine.disk.files(directory).remove(&self.path).unwrap_or_default().to_vec();
        let Some(byte) = bytes.get_mut(position) else { return false };
        *byte ^= 1 << bit;
        if !bytes.starts_with(&intact[..batch.end]) || (is_torn(intact) && is_torn(&bytes)) {
            return false;
        }
        machine.disk.write(&directory.join(&self.path), &bytes);
        true
    }

    /// Returns the name of the partition's directory, which is empty for a file of the whole log.
    pub(crate) fn directory(&self) -> &str {
        self.path.parent().unwrap().to_str().unwrap()
    }

    /// Returns the offsets of the partition in `directory` that the damaged file may have held.
    pub(crate) fn offsets_at_risk(&self, directory: &str) -> Range<u64> {
        let is_inside = self.directory() == directory;
        if self.file_name().starts_with("journal") || (is_inside && self.change == Change::DirectoryDeleted) {
            return 0..u64::MAX;
        }
        if !is_inside || !self.file_name().contains(".log") {
            return 0..0;
        }
        let start = base_offset(&self.path);
        let segments = self.intact.keys().filter(|path| path.starts_with(directory) && is_segment(path));
        start..segments.map(|path| base_offset(path)).find(|base| *base > start).unwrap_or(u64::MAX)
    }

    pub(crate) fn file_name(&self) -> &str {
        self.path.file_name().unwrap().to_str().unwrap()
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.path.display(), self.change)
    }
}

pub(crate) fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

pub(crate) fn base_offset(segment: &Path) -> u64 {
    segment.file_name().unwrap().to_str().unwrap()[..20].parse().unwrap()
}

/// Returns the positions of a segment's batches, up to the first implausible length.
pub(crate) fn batch_ranges(segment: &[u8]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut start = 0;
    while let Some(field) = segment.get(start + 8..start + 12) {
        let end = start + 12 + u32::from_be_bytes(field.try_into().unwrap()) as usize;
        if end < start + BATCH_HEADER_BYTES || end > segment.len() {
            break;
        }
        ranges.push(start..end);
        start = end;
    }
    ranges
}

/// Returns whether a segment has anything other than valid batches, followed by preallocated zeros.
fn is_torn(segment: &[u8]) -> bool {
    let mut valid_end = 0;
    let mut previous_base_offset = None;
    for range in batch_ranges(segment) {
        let batch = &segment[range.clone()];
        let base_offset = Some(&batch[..8]);
        if base_offset <= previous_base_offset || batch[17..21] != crc_fast::crc32_iscsi(&batch[21..]).to_be_bytes() {
            break;
        }
        previous_base_offset = base_offset;
        valid_end = range.end;
    }
    segment[valid_end..].iter().any(|byte| *byte != 0)
}

/// Chooses a segment, or any kind of file with equal probability.
fn choose_file(files: &Files, rng: &mut Rng) -> PathBuf {
    let wants_segment = rng.u8(..5) < 2;
    let mut by_kind: BTreeMap<String, Vec<&PathBuf>> = BTreeMap::new();
    for path in files.keys() {
        let is_saved_original = path.to_str().unwrap().starts_with(".repair");
        if is_segment(path) == wants_segment && !is_saved_original {
            let kind = path.file_name().unwrap().to_str().unwrap().replace(char::is_numeric, "");
            by_kind.entry(kind).or_default().push(path);
        }
    }
    let paths = rng.choice(by_kind.into_values()).unwrap();
    rng.choice(paths).unwrap().clone()
}

/// Prefers the boundaries of batches and the fields that their checksums omit, and avoids preallocated space.
fn choose_position(path: &Path, bytes: &[u8], rng: &mut Rng) -> usize {
    if is_segment(path)
        && !one_in(rng, 10)
        && let Some(batch) = rng.choice(batch_ranges(bytes))
    {
        let reach = weighted(rng, &[(1, 1), (3, 17), (1, BATCH_HEADER_BYTES), (3, batch.len())]);
        return batch.start + rng.usize(..reach);
    }
    let reach = weighted(rng, &[(1, 1), (4, 2000), (4, usize::MAX)]);
    rng.usize(..bytes.len().clamp(1, reach))
}
