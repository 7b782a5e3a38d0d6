//! Verifies and copies the batches of one partition for an export to Kafka.
//!
//! The partition is read twice. [`ScannedPartition::scan`] verifies it and finds its open transactions, before the
//! export writes anything. [`ScannedPartition::copy`] then writes the segments, and the markers that end those
//! transactions.
//!
//! Batches without records are left out, because a broker would pass them to clients that cannot handle them. Their
//! headers hold nothing that the broker needs: the leader epochs are in a checkpoint, and every producer starts again.

use std::io::IoSlice;
use std::ops::{ControlFlow, Range};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::target::Target;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::partition::{BatchLocation, PartitionFiles, PartitionSource, ProducerState, RemoteRecords};
use crate::record::encode::gap_filler;
use crate::record::{
    BatchHeader, Batches, ControlRecord, EndTxnMarker, marker_batch, set_base_offset, set_leader_epoch,
};
use crate::state_machine::ProducerIdentity;
use crate::storage::StorageFile;
use crate::storage::checkpoint::write_atomically;
use crate::types::{LeaderEpoch, Offset, ProducerId, TopicId, TopicPartition};
use crate::util::collections::SortedMap;

const COPY_CHUNK_BYTES: usize = 1 << 20;
const MAX_CONTROL_BATCH_BYTES: usize = 1 << 20;

/// The highest producer id and leader epoch in the exported data. Kafka must assign only higher ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Maxima {
    pub(super) producer_id: ProducerId,
    /// Includes the coordinator epochs in transaction markers.
    pub(super) leader_epoch: LeaderEpoch,
}

impl Maxima {
    pub(super) fn include_producer_id(&mut self, producer_id: Option<ProducerId>) {
        if let Some(producer_id) = producer_id {
            self.producer_id = self.producer_id.max(producer_id);
        }
    }

    pub(super) fn include_leader_epoch(&mut self, leader_epoch: Option<LeaderEpoch>) {
        if let Some(leader_epoch) = leader_epoch {
            self.leader_epoch = self.leader_epoch.max(leader_epoch);
        }
    }
}

/// The transactions whose marker was lost, as a later batch of the same producer shows. The log treats them as aborted,
/// but Kafka would give them the result of the producer's next marker, so the export leaves out their batches.
///
/// Each entry has the producer and the offsets within which it wrote those batches.
#[derive(Debug, Default)]
struct AbandonedTransactions(Vec<(ProducerId, Range<Offset>)>);

impl AbandonedTransactions {
    /// Adds the transaction that a batch abandons, if any. `producers` must not include the batch yet.
    fn detect(&mut self, producers: &ProducerState, header: &BatchHeader, control: Option<ControlRecord>) {
        if let Some(id) = header.producer_id()
            && let Some(first_offset) = producers.preview_lost_marker(header, control)
        {
            self.0.push((id, first_offset..header.base_offset()));
        }
    }

    fn contains(&self, header: &BatchHeader) -> bool {
        self.0.iter().any(|(id, offsets)| header.producer_id() == Some(*id) && offsets.contains(&header.base_offset()))
    }
}

/// Returns the producers that have an open transaction.
pub(super) fn open_producers(producers: &ProducerState) -> Vec<ProducerIdentity> {
    let mut open = Vec::new();
    for transaction in producers.open_transactions() {
        open.push(ProducerIdentity { id: transaction.producer_id, epoch: transaction.epoch });
    }
    open
}

/// The number of batches and bytes in a segment.
#[derive(Default)]
struct SegmentSize {
    batches: u64,
    bytes: u64,
}

/// A partition whose batches have all been verified.
pub(super) struct ScannedPartition {
    pub(super) source: PartitionSource,
    pub(super) log_start: Offset,
    pub(super) log_end: Offset,
    /// The offset after the last batch that has records, or `log_start` if there is none.
    records_end: Offset,
    /// The total size of the batches that have records.
    pub(super) bytes: u64,
    /// An upper bound on the number of index entries of any one segment.
    pub(super) max_index_entries: u64,
    /// The producers whose transaction is open at the end of the partition.
    pub(super) open_transactions: Vec<ProducerIdentity>,
    abandoned: AbandonedTransactions,
    /// The offsets that are left out, because they are only in the object store.
    pub(super) omitted: Range<Offset>,
    /// Set if records must be downloaded.
    remote: Option<RemoteRecords>,
    segment_bytes: u32,
}

impl ScannedPartition {
    pub(super) fn scan(
        source: &PartitionSource,
        config: &TopicConfig,
        local_only: bool,
        maxima: &mut Maxima,
    ) -> Result<Self> {
        source.with_files(|files| {
            files.check_no_loss()?;
            let mut producers = ProducerState::default();
            let mut abandoned = AbandonedTransactions::default();
            let mut segments = SortedMap::<Offset, SegmentSize>::new();
            maxima.include_leader_epoch(files.latest_epoch());
            let log_start = if local_only { files.local_log_start } else { files.log_start() };
            let mut records_end = log_start;
            let mut visit = |batch: &BatchLocation, bytes: &[u8]| {
                let header = &batch.header;
                let control = if header.is_control() { control_record(bytes)? } else { None };
                if let Some(ControlRecord::Abort { coordinator_epoch } | ControlRecord::Commit { coordinator_epoch }) =
                    control
                {
                    maxima.include_leader_epoch(LeaderEpoch::from_i32(coordinator_epoch));
                }
                maxima.include_producer_id(header.producer_id());
                maxima.include_leader_epoch(header.leader_epoch());
                abandoned.detect(&producers, header, control);
                producers.track_transactions(header, control);
                if header.record_count() > 0 {
                    records_end = records_end.max(header.next_offset());
                    let size = segments.entry(batch.segment).or_default();
                    size.batches += 1;
                    size.bytes += header.size();
                }
                Ok(ControlFlow::Continue(()))
            };
            if let Some(remote) = files.remote_at(log_start) {
                remote.scan_as_segments(
                    remote.offsets.clone(),
                    config.partition.effective_segment_bytes(),
                    &mut visit,
                )?;
            }
            let log_end = files.scan(files.local_log_start, &mut None, &mut visit)?;
            // An index has at most one entry per batch, and at most one per index interval.
            let interval = u64::from(config.partition.index_interval_bytes).max(1);
            let index_entries = segments.values().map(|size| size.batches.min(size.bytes / interval));
            Ok(Self {
                source: source.clone(),
                log_start,
                log_end: log_end.unwrap_or(files.local_log_start),
                records_end,
                bytes: segments.values().map(|size| size.bytes).sum(),
                max_index_entries: index_entries.max().unwrap_or(0),
                open_transactions: open_producers(&producers),
                abandoned,
                omitted: files.log_start()..log_start,
                remote: files.remote_at(log_start).cloned(),
                segment_bytes: config.partition.effective_segment_bytes(),
            })
        })
    }

    /// Copies the partition, and adds the segment to which the broker appends. That segment starts with the transaction
    /// markers `markers`, in the leader epoch `epoch`. Reports the size of each write to `on_copied`.
    pub(super) fn copy(
        &self,
        target: &Target<'_>,
        topic_id: TopicId,
        markers: &[EndTxnMarker],
        epoch: LeaderEpoch,
        on_copied: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let name = &self.source.name;
        let directory = target.create_partition(name, topic_id, &self.source.directory())?;
        // If the log ends in a gap, consumers need an empty batch to reach its end. That batch is in the last segment,
        // so that a fetch returns it together with the records that are appended later.
        let ends_in_gap = markers.is_empty() && self.records_end < self.log_end;
        let last_base = if ends_in_gap { Offset(self.log_end.0 - 1) } else { self.log_end };
        self.copy_remote(target, last_base, on_copied)?;
        let last_epoch = self.source.with_files(|files| {
            let count = files.segments.partition_point(|segment| segment.base_offset < last_base);
            for index in 0..count {
                self.copy_segment(files, index, target, on_copied)?;
            }
            let (file, bytes) = files.epoch_checkpoint(self.log_end);
            write_atomically(target.storage, &directory.join(file), &bytes)?;
            Ok(files.epoch_at(last_base))
        })?;
        let mut bytes = Vec::new();
        if ends_in_gap {
            (_, bytes) = gap_filler(last_base..self.log_end, last_epoch.or(Some(epoch)));
        }
        for (count, marker) in (0..).zip(markers) {
            let mut batch = marker_batch(marker);
            set_base_offset(&mut batch, self.log_end.plus(count));
            set_leader_epoch(&mut batch, epoch);
            bytes.append(&mut batch);
        }
        target.write_segment(name, last_base, &bytes)
    }

    fn copy_segment(
        &self,
        files: &PartitionFiles,
        index: usize,
        target: &Target<'_>,
        on_copied: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let segment = &files.segments[index];
        let mut writer = SegmentWriter::create(target, &self.source.name, segment.base_offset)?;
        files.scan_segment(index, self.log_start, None, &mut |batch, bytes| {
            self.copy_batch(&batch.header, bytes, &mut writer, on_copied)?;
            Ok(ControlFlow::Continue(()))
        })?;
        writer.flush(on_copied)?;
        // Retention uses the modification time for a segment whose records have no timestamps.
        let storage = target.storage;
        let modified = storage.modified(&segment.path).map_err(|error| Error::io("read", &segment.path, error))?;
        storage.set_modified(&writer.path, modified).map_err(|error| Error::io("write", &writer.path, error))?;
        writer.finish(on_copied)
    }

    /// Downloads the batches that are only in the object store into new segments, which start below `end`.
    fn copy_remote(&self, target: &Target<'_>, end: Offset, on_copied: &mut dyn FnMut(u64)) -> Result<()> {
        let Some(remote) = &self.remote else { return Ok(()) };
        let mut current: Option<SegmentWriter> = None;
        remote.scan_as_segments(remote.offsets.clone(), self.segment_bytes, &mut |batch, bytes| {
            if batch.segment >= end {
                return Ok(ControlFlow::Continue(()));
            }
            let starts_segment = batch.position == 0;
            if starts_segment && let Some(full) = current.take() {
                full.finish(on_copied)?;
            }
            let writer = match &mut current {
                Some(writer) => writer,
                None => current.insert(SegmentWriter::create(target, &self.source.name, batch.segment)?),
            };
            self.copy_batch(&batch.header, bytes, writer, on_copied)?;
            Ok(ControlFlow::Continue(()))
        })?;
        let Some(last) = current else { return Ok(()) };
        last.finish(on_copied)
    }

    /// Copies a batch, unless it has no records, is below the log start offset, or belongs to an abandoned transaction.
    fn copy_batch(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
        writer: &mut SegmentWriter,
        on_copied: &mut dyn FnMut(u64),
    ) -> Result<()> {
        if header.record_count() == 0 {
            return Ok(());
        }
        if self.abandoned.contains(header) {
            // The progress total includes the abandoned batches, so report them too.
            on_copied(header.size());
        } else if header.next_offset() > self.log_start {
            writer.buffer.extend_from_slice(bytes);
        }
        if writer.buffer.len() >= COPY_CHUNK_BYTES {
            writer.flush(on_copied)?;
        }
        Ok(())
    }
}

/// A new segment of the broker, with the bytes that are not written yet.
struct SegmentWriter {
    path: PathBuf,
    file: Arc<dyn StorageFile>,
    position: u64,
    buffer: Vec<u8>,
}

impl SegmentWriter {
    fn create(target: &Target<'_>, name: &TopicPartition, base: Offset) -> Result<Self> {
        let path = target.segment_path(name, base);
        let file = target.storage.create(&path, 0).map_err(|error| Error::io("write", &path, error))?;
        Ok(Self { path, file, position: 0, buffer: Vec::new() })
    }

    fn flush(&mut self, on_copied: &mut dyn FnMut(u64)) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let written = self.file.write(self.position, &[IoSlice::new(&self.buffer)]);
        written.map_err(|error| Error::io("write", &self.path, error))?;
        self.position += self.buffer.len() as u64;
        on_copied(self.buffer.len() as u64);
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self, on_copied: &mut dyn FnMut(u64)) -> Result<()> {
        self.flush(on_copied)?;
        self.file.sync().map_err(|error| Error::io("write", &self.path, error))
    }
}

fn control_record(batch: &[u8]) -> Result<Option<ControlRecord>> {
    let batches = Batches::parse(Bytes::copy_from_slice(batch), MAX_CONTROL_BATCH_BYTES)?;
    Ok(batches.get(0).and_then(|batch| batch.control()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{BatchBuilder, Record};
    use crate::types::{ProducerEpoch, Sequence};

    #[test]
    fn records_in_a_newer_epoch_abandon_the_open_transaction() {
        let mut producers = ProducerState::default();
        let mut abandoned = AbandonedTransactions::default();
        let headers = [(0, 1, 5), (1, 2, 5), (2, 1, 5), (3, 1, 6)].map(|(offset, id, epoch)| {
            let mut builder = BatchBuilder::new();
            builder.set_producer(ProducerId(id), ProducerEpoch(epoch), Sequence(0));
            builder.set_transactional(true);
            builder.push(&Record::new("value")).unwrap();
            let mut bytes = builder.encode().unwrap().to_vec();
            set_base_offset(&mut bytes, Offset(offset));
            let header = BatchHeader::parse(&bytes).unwrap();
            abandoned.detect(&producers, &header, None);
            producers.track_transactions(&header, None);
            header
        });
        assert_eq!(headers.map(|header| abandoned.contains(&header)), [true, false, true, false]);
        assert_eq!(open_producers(&producers).iter().map(|producer| producer.epoch.0).collect::<Vec<_>>(), [6, 5]);
    }
}
