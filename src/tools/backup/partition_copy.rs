//! Keeps a backup's copy of one partition up to date with the source partition in the log.
//!
//! A backup uses a [`PartitionCopy`] in three steps:
//!
//! 1. `synchronize` copies whatever differs from the previous backup, segment by segment.
//! 2. `run_pass` adds what was appended since then, and notes the *dependencies* of those batches: the facts that
//!    order them relative to the batches of other partitions.
//! 3. `files` lists the copy's files, up to the end offset that the backup has chosen from those dependencies.
//!
//! The copy of a segment ([`FileCopy`]) has two parts: the leading bytes that it *reuses* from the previous backup, and
//! new bytes, which are *staged* in a temporary file until the backup commits.
//!
//! The log keeps running, so `PartitionSource::with_files` repeats its closure if the source's segments change
//! meanwhile.

use std::io;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use super::cut::{Boundary, Dependencies, THIRD_PASS, Window};
#[cfg(feature = "tiering")]
use super::remote_copy::RemoteCopy;
use super::segment_copy::{CopyReader, empty_segment, ending_with, parse_segment_name, segment_name};
use super::staging::Staging;
use crate::directory::backup_dir::{BackupDir, BackupFile, COPY_BYTES, FileCopy};
use crate::error::{Error, Result};
use crate::metadata::state_machine::{TopicImage, is_internal};
use crate::partition::{BatchLocation, PartitionFiles, PartitionSource, RemoteRecords, Tail, inventory_for_copy};
use crate::segment::IndexEntry;
use crate::types::{LeaderEpoch, Offset, TopicId};
use crate::util::collections::SortedMap;

/// The segments of a partition in the new backup. From the local log start offset on, each one is a prefix of the
/// source's segment with the same name.
pub(super) struct PartitionCopy {
    pub(super) source: PartitionSource,
    pub(super) topic_id: TopicId,
    pub(super) log_start: Offset,
    /// The offsets that the source had only in the object store at the last `synchronize`. `download` copies them and
    /// empties the range. If the range is not empty at the end of the backup, the backup omits these offsets.
    pub(super) remote_only: Range<Offset>,
    /// The offsets that the source had when the backup started, and still had at the last `synchronize`. Until the
    /// first one, the range is unbounded. It is always empty for a partition that was created during the backup.
    pub(super) old_offsets: Range<Offset>,
    /// What the final passes of the current attempt have copied.
    pub(super) window: Window,
    /// The source of `remote_only`, if those offsets are to be downloaded.
    remote: Option<RemoteRecords>,
    segment_bytes: u32,
    /// Keyed by base offset.
    pub(super) segments: SortedMap<Offset, FileCopy>,
    next_comparison: Comparison,
    /// The offsets and open transactions of the source, as of the last scan.
    tail: Tail,
    /// The source's leader epochs at the last `synchronize`. If the latest changes, the source may have been truncated.
    epochs: Vec<(LeaderEpoch, Offset)>,
    /// Whether a transactional batch has been copied. The flags of the source may be outdated.
    has_transactions: bool,
    /// The names and contents of the files other than segments.
    metadata_files: Vec<(&'static str, Vec<u8>)>,
}

/// Whether a partition existed when the backup started.
#[derive(Clone, Copy)]
pub(super) enum PartitionAge {
    OlderThanBackup,
    New,
}

/// The result of adding one new batch to the copy.
enum BatchOutcome {
    Copied,
    /// Compaction has changed the batch, or it does not start where the copy ends.
    SourceChanged,
    /// The batch has more dependencies than the backup may still record.
    OverBudget,
}

/// The part of each copied segment that `synchronize` compares with the source.
#[derive(Clone, Copy)]
enum Comparison {
    /// The previous backup may be damaged or hold another history of the log, or the source may have been truncated.
    WholeSegment,
    /// This backup has already compared or written the earlier batches.
    LastBatch,
}

impl PartitionCopy {
    /// `previous` lists the partition's files in the previous backup.
    pub(super) fn new(
        source: PartitionSource,
        topic: &TopicImage,
        age: PartitionAge,
        previous: &[BackupFile],
        staging: &mut Staging<'_>,
    ) -> Self {
        let mut segments = SortedMap::new();
        for file in previous {
            if let Some(base) = parse_segment_name(&file.name) {
                segments.insert(base, staging.continue_file(file.copy));
            }
        }
        let old_offsets = match age {
            PartitionAge::OlderThanBackup => Offset::ZERO..Offset::MAX,
            PartitionAge::New => Range::default(),
        };
        Self {
            source,
            topic_id: topic.id,
            log_start: Offset::ZERO,
            remote_only: Range::default(),
            old_offsets,
            window: Window::default(),
            remote: None,
            segment_bytes: topic.config.partition.effective_segment_bytes(),
            segments,
            next_comparison: Comparison::WholeSegment,
            tail: Tail::default(),
            epochs: Vec::new(),
            has_transactions: false,
            metadata_files: Vec::new(),
        }
    }

    /// Prepares the copy of a partition that was created during the final passes. It was empty in the earlier ones.
    pub(super) fn start_empty(&mut self, staging: &mut Staging<'_>) {
        self.segments = SortedMap::from([(Offset::ZERO, empty_segment(Offset::ZERO, staging))]);
        self.window = Window { batches: Vec::new(), ends: [self.end(); 3], is_new: true };
    }

    /// Makes the copy equal to the source up to its high watermark, even after compaction, truncation or retention.
    pub(super) fn synchronize(&mut self, staging: &mut Staging<'_>) -> Result<()> {
        self.tail = self.source.clone().with_files(|files| {
            files.check_no_loss()?;
            files.check_first_segment(files.local_log_start)?;
            let tail = self.tail.advanced(files)?;
            let count = files.segments.partition_point(|segment| segment.base_offset <= tail.high_watermark);
            let wanted = &files.segments[..count];
            self.remote_only = files.log_start()..files.local_log_start;
            let may_be_truncated = files.latest_epoch() != self.latest_epoch();
            if may_be_truncated {
                self.next_comparison = Comparison::WholeSegment;
            }
            self.segments.retain(|base, copy| {
                let is_local = wanted.binary_search_by_key(base, |segment| segment.base_offset).is_ok();
                let is_only_remote =
                    self.remote_only.start < copy.end_offset && copy.end_offset <= self.remote_only.end;
                // If a segment is now only in the object store, keeping its copy saves a download.
                is_local || (is_only_remote && !staging.options.local_only)
            });
            if !staging.options.local_only {
                self.remote = files.remote_at(files.log_start()).cloned();
            }
            for index in 0..count {
                self.copy_segment(files, index, tail.high_watermark, staging)?;
            }
            // Even an empty partition has one segment.
            if count == 0 {
                self.segments.insert(files.local_log_start, empty_segment(files.local_log_start, staging));
            }
            self.log_start = files.local_log_start;
            self.old_offsets = files.log_start()..self.old_offsets.end.min(tail.high_watermark);
            self.epochs.clone_from(&files.epochs);
            self.metadata_files = files.metadata_files(self.topic_id, self.end().offset, self.has_transactions).into();
            Ok(tail)
        })?;
        self.next_comparison = Comparison::LastBatch;
        Ok(())
    }

    /// Returns the current log end offset of the source.
    pub(super) fn source_end(&self) -> Result<Offset> {
        let tail = self.source.with_files(|files| self.tail.advanced(files))?;
        Ok(tail.log_end)
    }

    /// Adds the records that were only in the object store at the last `synchronize`.
    #[cfg(feature = "tiering")]
    pub(super) fn download(&mut self, staging: &mut Staging<'_>) -> Result<()> {
        let Some(remote) = &self.remote else { return Ok(()) };
        let name = &self.source.name;
        let copy =
            RemoteCopy { name, remote, segment_bytes: self.segment_bytes, segments: &mut self.segments, staging };
        self.log_start = copy.run()?;
        self.remote_only = Range::default();
        Ok(())
    }

    /// Makes one of the three final passes, and records it in the window, from which the backup later chooses where the
    /// copy ends. `budget` is the number of [`Dependencies`] entries that the backup may still record.
    ///
    /// Returns [`Error::LogChanged`] if the dependencies of the new batches cannot be recorded.
    pub(super) fn run_pass(&mut self, pass: usize, budget: &mut usize, staging: &mut Staging<'_>) -> Result<()> {
        match self.copy_new_batches(budget, staging) {
            Ok(()) => {}
            Err(error @ Error::LogChanged { .. }) => self.continue_after_missed_batches(pass, error, staging)?,
            Err(error) => return Err(error),
        }
        self.window.ends[pass] = self.end();
        Ok(())
    }

    /// Handles a `pass` that could not copy all new batches. A partition without dependencies can end earlier or later
    /// than the others, so the backup can continue. For any other partition, returns `error`, which makes the backup
    /// start another attempt.
    fn continue_after_missed_batches(&mut self, pass: usize, error: Error, staging: &mut Staging<'_>) -> Result<()> {
        if self.may_have_dependencies() {
            return Err(error);
        }
        // The backup has no commits from pass 3, so nothing in it depends on the missed batches, and the copy can end
        // here. Synchronizing would be wrong: it could drop older records on which an included commit depends.
        if pass == THIRD_PASS {
            return Ok(());
        }
        self.synchronize(staging)?;
        // Synchronizing may have copied the partition's first transactional batch, without recording its dependencies.
        if self.may_have_dependencies() {
            return Err(error);
        }
        self.window.ends = [self.end(); 3];
        Ok(())
    }

    /// Only transactional batches and the batches of coordinators have dependencies.
    fn may_have_dependencies(&self) -> bool {
        self.has_transactions || is_internal(&self.source.name.topic)
    }

    /// Copies the batches that were committed since the last call, and adds those that have dependencies to the window.
    /// Reduces `budget` by the number of those dependencies.
    ///
    /// Returns [`Error::LogChanged`] if the budget runs out, or if the batches were compacted, deleted or truncated.
    fn copy_new_batches(&mut self, budget: &mut usize, staging: &mut Staging<'_>) -> Result<()> {
        let changed = Error::LogChanged { offset: self.end().offset };
        self.source.clone().with_files(|files| {
            let from = self.end().offset;
            // The location of the last batch that was scanned, which can save the next scan an index lookup.
            let mut resume_from = self.tail.last_batch;
            let log_start = if staging.options.local_only { files.local_log_start } else { files.log_start() };
            // The first leader epoch of a new partition does not suggest a truncation.
            if self.epochs.is_empty() && files.epochs.len() == 1 {
                self.epochs.clone_from(&files.epochs);
            }
            // After a new leader epoch, the source may have been truncated. A log start offset beyond the end of the
            // copy means that records were deleted before they were copied.
            if files.latest_epoch() != self.latest_epoch() || log_start > from {
                return Err(changed.clone());
            }
            let segment_bytes = self.segment_bytes;
            let mut copy_batch = |batch: &BatchLocation, bytes: &[u8]| {
                if files.high_watermark.is_some_and(|end| batch.header.next_offset() > end) {
                    return Ok(ControlFlow::Break(()));
                }
                match self.try_copy_batch(batch, bytes, budget, staging)? {
                    BatchOutcome::Copied => Ok(ControlFlow::Continue(())),
                    BatchOutcome::SourceChanged | BatchOutcome::OverBudget => Err(changed.clone()),
                }
            };
            if let Some(remote) = files.remote_at(from) {
                remote.scan_as_segments(from..files.local_log_start, segment_bytes, &mut copy_batch)?;
            }
            // This is the log end offset, or `None` if `copy_batch` has stopped it at a replica's high watermark.
            let log_end = files.scan(from.max(files.local_log_start), &mut resume_from, &mut copy_batch)?;
            self.metadata_files = files.metadata_files(self.topic_id, from, self.has_transactions).into();
            match log_end {
                None => Ok(()),
                Some(log_end) if log_end == self.end().offset => Ok(()),
                Some(_) => Err(changed.clone()),
            }
        })
    }

    /// Appends a new batch to the copy. On success, reduces `budget` by the number of its dependencies.
    fn try_copy_batch(
        &mut self,
        batch: &BatchLocation,
        bytes: &[u8],
        budget: &mut usize,
        staging: &mut Staging<'_>,
    ) -> Result<BatchOutcome> {
        let start = self.end();
        let header = &batch.header;
        let mut copy = if start.segment_base == batch.segment {
            start.segment_copy
        } else {
            empty_segment(batch.segment, staging)
        };
        // A batch that compaction has not changed has a record for every offset.
        let is_complete = header.next_offset() == start.offset.plus(header.record_count().into());
        let continues_copy = header.base_offset() == copy.end_offset && batch.position == copy.len;
        if !is_complete || !continues_copy {
            return Ok(BatchOutcome::SourceChanged);
        }
        let dependencies = Dependencies::of_batch(&self.source.name.topic, header, bytes)?;
        if dependencies.count() > *budget {
            return Ok(BatchOutcome::OverBudget);
        }
        *budget -= dependencies.count();
        staging.append(&mut copy, bytes)?;
        self.segments.insert(batch.segment, ending_with(copy, batch));
        self.has_transactions |= header.is_transactional();
        // `tail` may already include this batch, if an earlier scan found it above the high watermark of a replica.
        if header.next_offset() > self.tail.log_end {
            self.tail.push(header, bytes);
            self.tail.last_batch = Some(*batch);
        }
        // The batch is committed, so the high watermark is at least at its end.
        self.tail.confirm(header.next_offset());
        if dependencies.count() > 0 {
            self.window.batches.push((start, dependencies));
        }
        Ok(BatchOutcome::Copied)
    }

    /// Returns the offsets that the source had above its high watermark at the last scan. Only a replica has any.
    pub(super) const fn unconfirmed_offsets(&self) -> Range<Offset> {
        self.tail.high_watermark..self.tail.log_end
    }

    pub(super) fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// Returns the leader epoch of `offset - 1`, if it is known.
    pub(super) fn epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.epochs.iter().rfind(|(_, start)| *start < offset).map(|(epoch, _)| *epoch)
    }

    /// Returns the point after the last copied batch.
    pub(super) fn end(&self) -> Boundary {
        let (segment_base, segment_copy) = match self.segments.last_key_value() {
            Some((base, copy)) => (*base, *copy),
            None => (Offset::default(), FileCopy::default()),
        };
        Boundary { offset: segment_copy.end_offset, last_stable: self.tail.last_stable, segment_base, segment_copy }
    }

    /// Returns the files of the partition up to `end`.
    pub(super) fn files(&self, end: Boundary, staging: &mut Staging<'_>) -> Result<Vec<BackupFile>> {
        let directory = self.source.name.to_string();
        let mut files = Vec::new();
        let mut sizes = Vec::new();
        let sealed = self.segments.range(..end.segment_base).map(|(base, copy)| (*base, *copy));
        for (base, copy) in sealed.chain([(end.segment_base, end.segment_copy)]) {
            files.push(BackupFile { directory: directory.clone(), name: segment_name(base), copy });
            sizes.push((base, copy.len));
        }
        // The inventory lists the segments and says how far they are synced. Use the start of the last segment as the
        // synced offset. It rarely changes, so later backups can reuse the inventory. The recovery point checkpoint has
        // the exact end offset.
        let synced_offset = end.segment_base;
        let inventory = inventory_for_copy(sizes, self.log_start.min(end.offset), synced_offset);
        for (name, bytes) in self.metadata_files.iter().chain([&inventory]) {
            files.push(staging.add_file(&directory, name, bytes)?);
        }
        Ok(files)
    }

    /// Verifies and copies the batches of one segment that are below `limit` and not in the copy yet.
    fn copy_segment(
        &mut self,
        files: &PartitionFiles,
        index: usize,
        limit: Offset,
        staging: &mut Staging<'_>,
    ) -> Result<()> {
        let base = files.segments[index].base_offset;
        let path = &files.segments[index].path;
        let dir = staging.dir;
        staging.flush()?;
        // Keep the existing copy only if it is a prefix of the source. If that comparison fails with a read error, copy
        // the segment again. If the source is unreadable, the scan below reports that.
        let previous = self.segments.remove(&base);
        let existing = previous.filter(|copy| self.is_prefix(base, copy, path, dir).unwrap_or(false));
        let initial = existing.unwrap_or_else(|| empty_segment(base, staging));
        let copy = self.segments.entry(base).or_insert(initial);
        let is_sealed = index + 1 < files.segments.len();
        let mut is_linked = false;
        if staging.options.hard_links && existing.is_none() && is_sealed {
            // If the link cannot be created, the segment is copied instead.
            is_linked = dir.storage.link(path, &dir.staged_path(copy.staged)).is_ok();
        }
        let last_batch = IndexEntry { offset: copy.end_offset.saturating_sub(1), position: copy.last_batch_position };
        let (from, hint) = match self.next_comparison {
            // Equal bytes can still be corrupt, for example in a hard link, so the compared batches are verified too.
            Comparison::WholeSegment => (base, None),
            Comparison::LastBatch => (copy.end_offset, Some(last_batch)),
        };
        files.scan_segment(index, from, hint, &mut |batch, bytes| {
            if batch.header.next_offset() > limit {
                return Ok(ControlFlow::Break(()));
            }
            self.has_transactions |= batch.header.is_transactional();
            let is_new = batch.header.next_offset() > copy.end_offset;
            if is_new {
                if batch.position != copy.len {
                    return Err(Error::LogChanged { offset: limit });
                }
                if !is_linked {
                    staging.append(copy, bytes)?;
                }
                *copy = ending_with(*copy, batch);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(())
    }

    /// Returns whether the segment at `source` starts with the bytes of `copy`.
    fn is_prefix(&self, base: Offset, copy: &FileCopy, source: &Path, dir: &BackupDir) -> io::Result<bool> {
        let source = dir.storage.open_read_only(source)?;
        let target = CopyReader::open(dir, &self.source.name, base, copy)?;
        let mut position = match self.next_comparison {
            Comparison::WholeSegment => 0,
            Comparison::LastBatch => copy.last_batch_position,
        };
        while position < copy.len {
            let end = copy.len.min(position + COPY_BYTES);
            let bytes = source.read(position..end)?;
            if bytes.len() as u64 != end - position {
                return Ok(false);
            }
            let copied = target.read(position..end)?;
            if bytes != copied {
                return Ok(false);
            }
            position = end;
        }
        Ok(true)
    }
}
