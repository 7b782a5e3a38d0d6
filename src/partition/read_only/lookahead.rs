//! Finds aborted transactions by scanning ahead to their markers.
//!
//! The transaction indexes are not used, because after a crash they are complete only once a writer has recovered them.

use std::ops::{ControlFlow, Range};

use super::files::{BatchLocation, PartitionFiles};
use crate::error::{Error, Result};
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::segment::{AbortedRange, AbortedTransaction};
use crate::types::{LeaderEpoch, Offset, Timestamp};

/// The outcomes of the transactions in a range of offsets. A reader keeps its lookahead between reads, so that a long
/// transaction is scanned once.
#[derive(Clone, Debug, Default)]
pub(super) struct Lookahead {
    /// The offsets that have been scanned.
    offsets: Range<Offset>,
    /// The latest leader epoch during the scan. A truncation changes it.
    epoch: Option<LeaderEpoch>,
    last_batch: Option<BatchLocation>,
    producers: ProducerState,
    pub(super) aborted: Vec<AbortedRange>,
}

impl Lookahead {
    /// Returns a lookahead that knows the outcome of every transaction with records between the batch `first` and the
    /// offset `end`. `end` must not exceed the last stable offset.
    pub(super) fn covering(&self, files: &PartitionFiles, first: BatchLocation, end: Offset) -> Result<Self> {
        let start = first.header.base_offset();
        let epoch = files.latest_epoch();
        // Continue the previous scan if it includes `start`, and the log has not been truncated since.
        let mut next = if self.offsets.contains(&start) && self.epoch == epoch {
            self.clone()
        } else {
            Self { offsets: start..start, epoch, last_batch: Some(first), ..Self::default() }
        };
        let Self { offsets, last_batch, producers, aborted, .. } = &mut next;
        offsets.start = start;
        aborted.retain(|range| range.last_offset >= start);
        let last_stable = producers.update_last_stable(offsets.end);
        if last_stable >= end {
            return Ok(next);
        }
        // Scan until every transaction that started below `end` has ended.
        let log_end = files.scan(offsets.end, last_batch, &mut |BatchLocation { header, .. }, bytes| {
            if header.is_transactional() && header.record_count() > 0 {
                let entry = producers.apply(header, parse_control_record(header, bytes), Timestamp(0));
                if let Some(AbortedTransaction { producer_id, first_offset, last_offset, .. }) = entry {
                    aborted.push(AbortedRange { producer_id, first_offset, last_offset });
                }
            }
            offsets.end = header.next_offset();
            let last_stable = producers.update_last_stable(offsets.end);
            Ok(if last_stable < end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        let Some(log_end) = log_end else { return Ok(next) };
        // The scan has reached the end of the log, and a transaction is still open. Every transaction below the last
        // stable offset had a marker, so a truncation or a repair has removed one. A repair leaves an offset gap, and
        // does not shorten the log.
        if !files.expected.has_had_gaps || log_end < files.expected.end {
            return Err(Error::LogChanged { offset: log_end });
        }
        // As in a backup or an export, a transaction whose marker is lost counts as aborted.
        for (producer_id, producer) in producers.iter() {
            if let Some(first_offset) = producer.txn_first_offset {
                aborted.push(AbortedRange { producer_id, first_offset, last_offset: log_end });
            }
        }
        // The next read must not continue this scan.
        *offsets = Range::default();
        Ok(next)
    }
}
