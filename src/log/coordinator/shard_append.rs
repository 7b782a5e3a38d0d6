//! The appends of a coordinator shard. They need neither the shard nor its lock, so a partition worker can run them.

use std::ops::Range;

use super::txn_marker::TxnMarkerEntry;
use crate::clock::ClockReading;
use crate::error::{Error, Result};
use crate::partition::{AppendOrigin, AppendPreconditions, AppendTicket, Partition};
use crate::record::builder::BatchBuilder;
use crate::record::control::TransactionResult;
use crate::types::{LeaderEpoch, Offset};

pub(super) enum ShardAppend {
    Batch { builder: Box<BatchBuilder>, base_offset: Offset },
    Marker(TxnMarkerEntry, ClockReading),
}

pub(super) enum AppendOutcome {
    /// The builder is returned for the next batch.
    Batch { builder: Box<BatchBuilder>, result: Result<AppendTicket> },
    /// Two markers are appended if an earlier transaction must be aborted first.
    Marker { appended: Vec<AppendedMarker>, result: Result<Option<AppendTicket>> },
}

pub(super) struct AppendedMarker {
    pub(super) offsets: Range<Offset>,
    pub(super) result: TransactionResult,
    pub(super) ticket: AppendTicket,
}

impl ShardAppend {
    /// Appends as the leader of `epoch`. Blocks on the disk.
    pub(super) fn run(self, partition: &Partition, epoch: LeaderEpoch) -> AppendOutcome {
        match self {
            Self::Batch { mut builder, base_offset } => {
                let result = append_batch(partition, epoch, &mut builder, base_offset);
                AppendOutcome::Batch { builder, result }
            }
            Self::Marker(marker, now) => {
                let mut appended = Vec::new();
                let result = marker.write(partition, Some(epoch), now, |info, result| {
                    // The range is empty if the partition already has this marker.
                    if !info.offsets.is_empty() {
                        appended.push(AppendedMarker { offsets: info.offsets.clone(), result, ticket: info.ticket() });
                    }
                });
                AppendOutcome::Marker { appended, result }
            }
        }
    }
}

fn append_batch(
    partition: &Partition,
    epoch: LeaderEpoch,
    builder: &mut BatchBuilder,
    base_offset: Offset,
) -> Result<AppendTicket> {
    let expected = AppendPreconditions::in_epoch(Some(epoch));
    let appended = partition.seal_and_append(builder, AppendOrigin::Coordinator, expected)?;
    // If another writer appended to the partition, the offsets that the shard has recorded are wrong.
    if appended.offsets.start != base_offset {
        return Err(Error::LogEndOffsetMismatch { expected: base_offset, actual: appended.offsets.start });
    }
    Ok(appended.ticket())
}
