//! Checks all files of a partition without opening it, by the same rules as recovery and reads.
//!
//! The verify and repair tools call [`PartitionVerifier::run`] for each partition. It takes these steps:
//!
//! 1. Read the metadata files, which say what the segments should contain ([`StoredState`]).
//! 2. Scan each segment, and compare its indexes and the producer snapshots with its batches.
//! 3. Check the leader epoch checkpoint, the log start offset and the topic id.
//! 4. Add the findings of earlier opens.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::index_verifier::IndexVerifier;
use super::problem::{PartitionSummary, Problem, ProblemKind};
use super::producer_verifier::ProducerVerifier;
use super::stored_state::{SegmentStatus, StoredCheckpoints, StoredState, Swap};
use crate::error::{Corruption, Error, Result};
use crate::partition::corruption::findings::{FINDINGS_FILE, Findings};
use crate::partition::metadata::file_names::EPOCH_CHECKPOINT_FILE;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::snapshot_files::{self, MAX_SNAPSHOT_BYTES};
use crate::partition::recovery::unsynced_tail::is_end_of_log;
use crate::record::batches::Batches;
use crate::record::header::BatchHeader;
use crate::segment::{FileScan, IndexSource, ReadBounds, Region, SegmentFileName};
use crate::storage::checkpoint::{partition_metadata, read_all};
use crate::storage::directory::{file_exists, if_exists};
use crate::storage::{Storage, StorageFile};
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};

/// Once a segment has this many problems, further ones are merged into the last.
const MAX_PROBLEMS_PER_SEGMENT: usize = 64;

/// A partition directory to check.
pub(crate) struct PartitionVerifier<'a> {
    pub(crate) storage: &'a dyn Storage,
    pub(crate) path: &'a Path,
    pub(crate) name: &'a TopicPartition,
    /// The topic id in the log's metadata, if it is known.
    pub(crate) topic_id: Option<TopicId>,
    /// If set, the records are also decoded, with this limit on the decompressed size of a batch.
    pub(crate) decode_limit: Option<usize>,
}

/// The result of checking a partition.
pub(crate) struct VerifiedPartition {
    pub(crate) path: PathBuf,
    pub(crate) summary: PartitionSummary,
    pub(crate) problems: Vec<Problem>,
    /// The `.log` files that were scanned, in order.
    pub(crate) segments: Vec<PathBuf>,
    pub(crate) topic_id: Option<TopicId>,
    /// Whether the partition was shut down cleanly.
    pub(crate) is_clean: bool,
    pub(crate) tier: super::stored_tier::StoredTier,
}

impl PartitionVerifier<'_> {
    /// Checks the partition, and passes the size of each scanned region to `on_bytes`. `parent` holds the checkpoints
    /// of the parent directory.
    pub(crate) fn run(&self, parent: &StoredCheckpoints, on_bytes: &mut dyn FnMut(u64)) -> Result<VerifiedPartition> {
        let state = StoredState::read(self.storage, self.path, self.name, parent)?;
        let mut scan = Scan::run(self, &state, &state.epochs, on_bytes)?;
        let epoch_mismatch = scan.epoch_mismatch.take();
        if let Some(mismatch) = epoch_mismatch {
            // Either a batch or the leader epoch checkpoint is corrupt. Scan again without the checkpoint. If the
            // batches' epochs are then in order, report the checkpoint instead of the batches.
            let without_checkpoint = Scan::run(self, &state, &LeaderEpochCache::new(), on_bytes)?;
            let accepts_more_batches = without_checkpoint.result.summary.batches > scan.result.summary.batches;
            if accepts_more_batches && without_checkpoint.epoch_mismatch.is_none() {
                scan = without_checkpoint;
                scan.report_file(EPOCH_CHECKPOINT_FILE, &mismatch.to_string());
            }
        }
        scan.check_auxiliary_files();
        scan.add_findings(&state.findings);
        scan.result.summary.offsets.end = scan.next_offset.max(state.expected.end).max(state.log_start);
        if let Some(tier_start) = state.tier.log_start() {
            scan.result.summary.offsets.start = tier_start.min(state.log_start);
        }
        Ok(scan.result)
    }
}

/// A segment that should exist.
struct ExpectedSegment<'a> {
    path: PathBuf,
    /// The range ends at the next segment, or at the expected end of the log.
    offsets: Range<Offset>,
    kind: SegmentKind,
    bounds: ReadBounds<'a>,
}

/// Determines where the batches of a segment may end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SegmentKind {
    /// It must reach the expected end of the log, and unsynced batches may follow.
    Active,
    /// It must reach the next segment.
    Sealed,
    /// The log has had offset gaps, but the inventory does not confirm one after this segment, so it must reach the
    /// next segment too. If it does not, this file may still be intact, and a whole file in between may be lost. Its
    /// indexes are therefore still checked, unlike those of a `Sealed` segment that ends early.
    UnconfirmedGap,
    /// Compaction may have left a gap before the next segment.
    MayEndInGap,
}

impl SegmentKind {
    /// Classifies a segment that another one follows.
    fn of_sealed(state: &StoredState, base: Offset, status: SegmentStatus) -> Self {
        if status == SegmentStatus::Incomplete || !state.expected.has_had_gaps {
            Self::Sealed
        } else if state.expected.allows_gap_after(base) {
            Self::MayEndInGap
        } else {
            Self::UnconfirmedGap
        }
    }
}

/// One pass over the segments.
struct Scan<'a> {
    verifier: &'a PartitionVerifier<'a>,
    state: &'a StoredState,
    /// The offset after the last batch or reported range.
    next_offset: Offset,
    /// The highest leader epoch of the batches scanned so far, or `None` if none of them has an epoch.
    highest_epoch: Option<LeaderEpoch>,
    /// The offset above which batches count towards `highest_epoch`.
    epochs_start: Offset,
    /// Set if a batch's leader epoch contradicts the checkpoint or an earlier batch.
    epoch_mismatch: Option<Corruption>,
    producers: ProducerVerifier,
    result: VerifiedPartition,
}

impl<'a> Scan<'a> {
    fn run(
        verifier: &'a PartitionVerifier<'a>,
        state: &'a StoredState,
        epochs: &LeaderEpochCache,
        on_bytes: &mut dyn FnMut(u64),
    ) -> Result<Self> {
        let partition = verifier.name.clone();
        let offsets = state.log_start..state.log_start;
        let result = VerifiedPartition {
            path: verifier.path.to_owned(),
            summary: PartitionSummary { partition, segments: 0, batches: 0, records: 0, bytes: 0, offsets },
            problems: state.problems.clone(),
            segments: Vec::new(),
            topic_id: verifier.topic_id.or(state.topic_id),
            is_clean: state.is_clean,
            tier: state.tier.clone(),
        };
        let mut scan = Self {
            verifier,
            state,
            next_offset: Offset::ZERO,
            highest_epoch: None,
            // Without a checkpoint, recovery derives the epochs from all batches, including deleted ones.
            epochs_start: if epochs.entries().is_empty() { Offset::ZERO } else { state.log_start },
            epoch_mismatch: None,
            producers: ProducerVerifier::new(state.log_start),
            result,
        };
        let mut segments = state.segments.iter().peekable();
        while let Some((&base, &status)) = segments.next() {
            let next_base_offset = segments.peek().map(|(base, _)| **base);
            let kind = match next_base_offset {
                None => SegmentKind::Active,
                Some(_) => SegmentKind::of_sealed(state, base, status),
            };
            let bounds = ReadBounds {
                next_base_offset,
                contiguous: !state.expected.has_had_gaps,
                leader_epochs: Some(epochs.entries()),
                ..ReadBounds::default()
            };
            let path = SegmentFileName::log(base).path_in(verifier.path);
            let end = next_base_offset.unwrap_or(state.expected.end);
            let segment = ExpectedSegment { path, offsets: base..end, kind, bounds };
            let valid_bytes = scan.scan_segment(&segment, on_bytes)?;
            if scan.next_offset < end && kind != SegmentKind::MayEndInGap {
                let description = Corruption::Missing.to_string();
                scan.report_unreadable(ProblemKind::Records, &segment.path, valid_bytes, end, description);
            }
        }
        Ok(scan)
    }

    /// Checks a segment, and returns the byte position after its last valid batch.
    ///
    /// The file is read as a series of *regions*, each of which is a valid batch or a run of unreadable bytes. In the
    /// active segment, the regions after the expected end of the log form the *unsynced tail*. Damage there is not
    /// reported if recovery would take it for a torn write and cut it off.
    fn scan_segment(&mut self, segment: &ExpectedSegment<'_>, on_bytes: &mut dyn FnMut(u64)) -> Result<u64> {
        let storage = self.verifier.storage;
        let path = segment.path.as_path();
        let Range { start: base, end } = segment.offsets;
        self.next_offset = base;
        let read_error = |error| Error::io("read", path, error);
        let Some(file) = if_exists(storage.open_read_only(path)).map_err(read_error)? else { return Ok(0) };
        self.result.summary.segments += 1;
        self.result.segments.push(path.to_owned());

        let mut indexes = self.read_indexes(segment)?;
        let mut valid_bytes = 0;
        let len = match self.state.merge_at(base) {
            Some(merge) => merge.len,
            None => file.len().map_err(read_error)?,
        };
        let mut regions = self.start_file_scan(&*file, len, base, &segment.bounds);
        regions.set_index_source(IndexSource::NextTo(storage, path));
        loop {
            let has_reached_end = self.next_offset >= end;
            let is_in_unsynced_tail = has_reached_end && segment.kind == SegmentKind::Active;
            if is_in_unsynced_tail && self.would_recovery_cut(&mut regions).map_err(read_error)? {
                break;
            }
            let Some((bytes, region)) = regions.next_region().map_err(read_error)? else { break };
            let size = bytes.end - bytes.start;
            on_bytes(size);
            if let Region::Corrupt { reason: reason @ Corruption::Epoch { .. }, .. } = &region {
                self.epoch_mismatch = Some(reason.clone());
            }
            let (kind, resume_offset, description) = match region {
                Region::Batch(header, batch) => {
                    let expected = self.producers.add_batch(&header, batch);
                    if let Some(indexes) = &mut indexes {
                        indexes.check_batch(bytes.start, &header, &expected);
                    }
                    self.add_batch(path, bytes.start, &header, batch);
                    self.check_snapshot(header.next_offset())?;
                    valid_bytes = bytes.end;
                    continue;
                }
                // The rest of the file is preallocation.
                Region::Zeros if has_reached_end => break,
                Region::Corrupt { reason, resume_offset } => {
                    (ProblemKind::Records, resume_offset, format!("{size} bytes are corrupt: {reason}"))
                }
                Region::Zeros => (ProblemKind::Records, None, format!("the last {size} bytes are zeros")),
                Region::Legacy => (
                    ProblemKind::Unsupported,
                    None,
                    "the message format of Kafka before 0.11 is not supported".to_owned(),
                ),
            };
            // The indexes cannot be compared with a segment that has unreadable batches.
            indexes = None;
            // It is unknown how many records a corrupt tail had, so at least one offset counts as lost.
            let lost_end = if is_in_unsynced_tail { self.next_offset.plus(1) } else { end };
            self.report_unreadable(kind, path, bytes.start, resume_offset.unwrap_or(lost_end), description);
        }
        // If the segment has lost its end, the remaining index entries are not the fault of the indexes.
        let is_truncated = self.next_offset < end && matches!(segment.kind, SegmentKind::Active | SegmentKind::Sealed);
        if !is_truncated && let Some(indexes) = indexes {
            self.report_index_problems(indexes, base, end.max(self.next_offset));
        }
        Ok(valid_bytes)
    }

    /// Completes the check of the indexes of the segment that covers `base..end`, and reports the invalid ones.
    fn report_index_problems(&mut self, indexes: IndexVerifier, base: Offset, end: Offset) {
        for (extension, description) in indexes.finish(end) {
            self.report_file(&SegmentFileName::new(base, &format!(".{extension}")).to_string(), &description);
        }
    }

    /// Returns whether recovery would end the log at the position of `regions`, which is in the unsynced tail.
    fn would_recovery_cut(&self, regions: &mut FileScan<'_>) -> io::Result<bool> {
        // Recovery cuts neither a valid batch nor one in Kafka's old message format.
        if regions.peek()?.is_ok() || regions.is_legacy()? {
            return Ok(false);
        }
        Ok(self.state.swap == Some(Swap::BatchSplit) || is_end_of_log(regions, &self.state.expected)?)
    }

    /// Reads the indexes of a segment, or returns `None` if they must not be checked.
    fn read_indexes(&self, segment: &ExpectedSegment<'_>) -> Result<Option<IndexVerifier>> {
        let storage = self.verifier.storage;
        let Range { start: base, end } = segment.offsets;
        if !self.state.is_clean {
            // A segment above the recovery point may still be changed, by the writer or by recovery.
            let may_change = segment.kind == SegmentKind::Active || end > self.state.recovery_point;
            // A backup has no indexes until it is opened, and its missing transaction indexes must not be reported.
            if may_change || !file_exists(storage, &segment.path.with_extension("index"))? {
                return Ok(None);
            }
        }
        // Recovery rebuilds the indexes of a merged segment.
        if self.state.merge_at(base).is_some() {
            return Ok(None);
        }
        IndexVerifier::read(storage, &segment.path, base, self.state).map(Some)
    }

    /// Starts a scan of the first `len` bytes of the segment at `base`.
    fn start_file_scan<'f>(
        &self,
        file: &'f dyn StorageFile,
        len: u64,
        base: Offset,
        bounds: &ReadBounds<'f>,
    ) -> FileScan<'f> {
        let mut scan = FileScan::with_len(file, len, base, bounds);
        if self.state.is_imported {
            // Old brokers wrote offsets that do not fit in an index entry. Recovery splits such a segment.
            scan.allow_overflow();
        }
        let is_active = bounds.next_base_offset.is_none();
        if is_active && self.state.expected.synced_end > self.state.log_start {
            scan.set_synced_offset(self.state.expected.synced_end);
        }
        scan
    }

    /// Compares the producer snapshot at `offset`, if there is a valid one, with the batches that end there.
    fn check_snapshot(&mut self, offset: Offset) -> Result<()> {
        if offset <= self.state.log_start || !self.state.snapshots.contains(&offset) {
            return Ok(());
        }
        let name = snapshot_files::file_name(offset);
        let bytes = match read_all(self.verifier.storage, &self.verifier.path.join(&name), MAX_SNAPSHOT_BYTES) {
            // `StoredState` reports an invalid file.
            Err(Error::CorruptFile { .. }) => None,
            result => result?,
        };
        if let Some(bytes) = bytes
            && let Ok(snapshot) = snapshot_codec::parse(&bytes, offset)
            && let Some(producer) = self.producers.find_contradiction(&snapshot)
        {
            self.report_file(&name, &format!("the state of producer {} does not match its batches", producer.0));
        }
        Ok(())
    }

    /// Checks the leader epoch and the records of a batch whose checksum is valid, and adds it to the summary.
    fn add_batch(&mut self, path: &Path, position: u64, header: &BatchHeader, bytes: &[u8]) {
        self.next_offset = header.base_offset();
        if let Some(found) = header.leader_epoch()
            && self.highest_epoch.is_some_and(|highest| found < highest)
        {
            let mismatch = Corruption::Epoch { found: found.0, expected: self.highest_epoch };
            let description = mismatch.to_string();
            self.epoch_mismatch = Some(mismatch);
            self.report_unreadable(ProblemKind::Records, path, position, header.next_offset(), description);
            return;
        }
        if let Some(limit) = self.verifier.decode_limit
            && let Err(error) = Batches::parse(Bytes::copy_from_slice(bytes), limit)
        {
            let description = format!("cannot decode the records: {error}");
            self.report_unreadable(ProblemKind::Unsupported, path, position, header.next_offset(), description);
        }
        self.next_offset = header.next_offset();
        if self.next_offset > self.epochs_start {
            self.highest_epoch = self.highest_epoch.max(header.leader_epoch());
        }
        let summary = &mut self.result.summary;
        summary.batches += 1;
        summary.records += u64::from(header.record_count());
        summary.bytes += header.size();
    }

    /// Reports the offsets from `next_offset` to `end` as unreadable, and advances `next_offset` past them.
    fn report_unreadable(&mut self, kind: ProblemKind, path: &Path, position: u64, end: Offset, description: String) {
        let start = self.next_offset.max(self.state.log_start);
        let offsets = if start < end { Some(start..end) } else { None };
        self.next_offset = self.next_offset.max(end);
        let problems = &mut self.result.problems;
        // The problems of this segment are at the end of the list. So the segment has reached the limit of 64 if the
        // 64th problem from the end belongs to it.
        let oldest_counted = problems.iter().rev().nth(MAX_PROBLEMS_PER_SEGMENT - 1);
        let has_reached_limit = oldest_counted.is_some_and(|problem| problem.path == path);
        if !has_reached_limit {
            problems.push(Problem { position: Some(position), offsets, ..Problem::new(kind, path, description) });
        } else if let Some(last) = problems.last_mut() {
            if let Some(offsets) = offsets {
                match &mut last.offsets {
                    Some(merged) => merged.end = offsets.end,
                    None => last.offsets = Some(offsets),
                }
            }
            "many batches are invalid, although some in this range may be intact".clone_into(&mut last.description);
        }
    }

    /// Reports a file that a repair can rebuild, unless the file already has a problem.
    fn report_file(&mut self, name: &str, description: &str) {
        let path = self.verifier.path.join(name);
        if !self.result.problems.iter().any(|problem| problem.path == path) {
            self.result.problems.push(Problem::new(ProblemKind::DerivedFile, &path, description));
        }
    }

    /// Checks the leader epoch checkpoint, the log start offset and the topic id.
    fn check_auxiliary_files(&mut self) {
        let state = self.state;
        if state.is_clean && self.highest_epoch.is_some() && state.epochs.latest().is_none() {
            self.report_file(EPOCH_CHECKPOINT_FILE, "the file is missing or empty");
        }
        if state.log_start > self.next_offset && state.swap != Some(Swap::BatchSplit) {
            self.report_file(CheckpointKind::LogStart.file_name(), "the log start offset is after the end of the log");
        }
        match (state.topic_id, self.verifier.topic_id) {
            (None, Some(_)) if state.is_clean => self.report_file(partition_metadata::NAME, "the file is missing"),
            (Some(found), Some(expected)) if partition_metadata::is_corrupted_id(found, expected) => {
                self.report_file(partition_metadata::NAME, &format!("the topic id is {found} instead of {expected}"));
            }
            (Some(found), Some(expected)) if found != expected => {
                let description =
                    format!("it belongs to topic id {found}, not {expected}; move it out of the log directory");
                self.result.problems.push(Problem::new(ProblemKind::Directory, self.verifier.path, description));
            }
            _ => {}
        }
    }

    /// Adds the losses that an earlier open has recorded, unless the scan has found them too.
    fn add_findings(&mut self, findings: &Findings) {
        let path = self.verifier.path.join(FINDINGS_FILE);
        let problems = &mut self.result.problems;

        let mut losses = Vec::new();
        for range in &findings.ranges {
            if range.is_stand_in() {
                // The findings file itself was lost, so the affected offsets are unknown.
                problems.push(Problem::new(ProblemKind::Records, &path, range.reason.to_string()));
            } else {
                losses.push(&range.offsets);
            }
        }
        if let Some(lost) = &findings.lost_offsets
            && !findings.ranges.iter().any(|range| range.offsets == *lost)
        {
            losses.push(lost);
        }
        for offsets in losses {
            let overlaps = |other: &Range<Offset>| other.start < offsets.end && offsets.start < other.end;
            if !problems.iter().filter_map(|problem| problem.offsets.as_ref()).any(overlaps) {
                let description =
                    format!("the loss of offsets {}..{} was reported earlier", offsets.start, offsets.end);
                problems.push(Problem::new(ProblemKind::Records, &path, description));
            }
        }
        if findings.restarted_at.is_some() {
            problems.push(Problem::new(ProblemKind::Records, &path, "an earlier loss has not been acknowledged"));
        }
    }
}
