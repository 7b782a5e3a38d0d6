//! The appends of a coordinator shard. They need neither the shard nor its lock, so a partition worker can run them.

use std::ops::Range;

use super::state_machine_runner::EventBatch;
use super::txn_marker::TxnMarkerEntry;
use crate::clock::ClockReading;
use crate::directory::replica::Replica;
use crate::error::Result;
use crate::partition::{AppendInfo, AppendPreconditions, AppendTicket};
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::TransactionResult;
use crate::state_machine::{CoordinatorRecord, ProducerIdentity};
use crate::types::{LeaderEpoch, Offset, Sequence};

/// Everything that a shard has ready to append: its batches of events, followed by transaction markers.
pub(super) struct ShardAppend {
    pub(super) batches: Vec<EventBatch>,
    pub(super) markers: Vec<TxnMarkerEntry>,
    pub(super) builder: Box<BatchBuilder>,
    pub(super) now: ClockReading,
}

pub(super) struct AppendOutcome {
    /// The batches that were written, in log order, even if a later one has failed.
    pub(super) written: Vec<WrittenBatch>,
    /// The result of each marker, or the error of a batch of events. Nothing is appended after such an error.
    pub(super) result: Result<Vec<Result<AppendTicket>>>,
    /// Returned for the next append.
    pub(super) builder: Box<BatchBuilder>,
}

pub(super) struct WrittenBatch {
    pub(super) offsets: Range<Offset>,
    pub(super) ticket: AppendTicket,
    pub(super) content: BatchContent,
}

pub(super) enum BatchContent {
    Events { size_bytes: u64 },
    Marker { producer: ProducerIdentity, result: TransactionResult },
}

/// A batch that is appended, but not known to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PendingWrite {
    pub(super) end_offset: Offset,
    /// Identifies the append to `Flusher::wait_durable` and `Replica::poll_committed`.
    pub(super) ticket: AppendTicket,
}

impl ShardAppend {
    /// Appends as the leader of `epoch`. Blocks on the disk, but waits for no commit.
    pub(super) fn run(mut self, replica: &Replica, epoch: LeaderEpoch) -> AppendOutcome {
        let mut written = Vec::new();
        let result = self.append_all(replica, epoch, &mut written);
        AppendOutcome { written, result, builder: self.builder }
    }

    fn append_all(
        &mut self,
        replica: &Replica,
        epoch: LeaderEpoch,
        written: &mut Vec<WrittenBatch>,
    ) -> Result<Vec<Result<AppendTicket>>> {
        for batch in &self.batches {
            encode(batch, self.now, &mut self.builder)?;
            // The log ends elsewhere if it has lost a batch on which these events depend, or if it has another writer.
            let expected =
                AppendPreconditions { log_end: Some(batch.base_offset), ..AppendPreconditions::in_epoch(Some(epoch)) };
            let info = replica.append_events(&mut self.builder, expected)?;
            let size_bytes = self.builder.size_bytes() as u64;
            written.push(WrittenBatch::new(&info, BatchContent::Events { size_bytes }));
        }
        let mut marker_results = Vec::with_capacity(self.markers.len());
        for marker in &self.markers {
            let result = append_marker(*marker, replica, epoch, self.now, written);
            marker_results.push(result);
        }
        Ok(marker_results)
    }
}

impl WrittenBatch {
    fn new(info: &AppendInfo<'_>, content: BatchContent) -> Self {
        Self { offsets: info.offsets.clone(), ticket: info.ticket(), content }
    }
}

fn encode(batch: &EventBatch, now: ClockReading, builder: &mut BatchBuilder) -> Result<()> {
    builder.clear();
    builder.default_timestamp(now.wall);
    if let Some(producer) = batch.producer {
        builder.set_producer(producer.id, producer.epoch, Sequence(0));
        builder.set_transactional(true);
    }
    for CoordinatorRecord { key, value } in &batch.records {
        let record = match value {
            Some(value) => Record::new(value).key(key),
            None => Record::tombstone(key),
        };
        builder.push(&record)?;
    }
    Ok(())
}

/// Appends a marker, and returns the ticket that its sender must wait for. Adds no batch to `written` if the partition
/// needs no marker, and two if an earlier transaction must be aborted first.
fn append_marker(
    marker: TxnMarkerEntry,
    replica: &Replica,
    epoch: LeaderEpoch,
    now: ClockReading,
    written: &mut Vec<WrittenBatch>,
) -> Result<AppendTicket> {
    let ticket = marker.write(replica, Some(epoch), now, |info, result| {
        // The range is empty if the partition already has this marker.
        if !info.offsets.is_empty() {
            written.push(WrittenBatch::new(info, BatchContent::Marker { producer: marker.producer, result }));
        }
    })?;
    // Without a ticket, an earlier batch has made the marker obsolete, and that batch may not be committed yet.
    Ok(ticket.unwrap_or_else(|| replica.partition().log_end_ticket()))
}
