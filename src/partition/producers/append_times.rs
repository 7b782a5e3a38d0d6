//! Remembers when the high watermark had which value, so that a restart does not renew the lifetime of its producers.
//!
//! A producer snapshot has only record timestamps, which the application chooses. They do not show when a producer
//! last wrote: a record from last year may have been appended a second ago, and may still be retried.
//!
//! `append-times.taffrail` is one checksummed frame (see `storage::checkpoint::framed`), with about ten samples:
//!
//! ```text
//!  0      8              12               20
//!  | time | leader epoch | high watermark |
//! ```
//!
//! The file is not synced. Without it, producers only expire later. A truncation need not update it either, because
//! records that replace committed ones have a later leader epoch than the sample.

use std::time::Duration;

use bytes::{Buf, BufMut};

use crate::partition::metadata::leader_epochs::end_offset_for;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::PublishedState;
use crate::partition::retention::rules::age_cutoff;
use crate::storage::checkpoint::{framed, skip_if_disk_full};
use crate::storage::formats;
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::trace;

const FILE_NAME: &str = formats::APPEND_TIMES.name;
const VERSION: u16 = formats::APPEND_TIMES.version;
const SAMPLE_BYTES: usize = 20;
const MAX_FILE_BYTES: u64 = 64 << 10;
/// With an expiration of 24 hours, restarts thus delay a producer's expiry by up to 3 hours.
const SAMPLES_PER_EXPIRATION: u32 = 8;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(600);

/// The samples of one partition, oldest first.
pub(super) struct AppendTimes {
    samples: Vec<Sample>,
}

/// States that the records below `end` with a leader epoch up to `epoch` had been appended by `time`.
#[derive(Clone, Copy)]
struct Sample {
    time: Timestamp,
    epoch: LeaderEpoch,
    end: Offset,
}

impl AppendTimes {
    /// Reads the file. A failure is only logged.
    pub(super) fn load(dir: &PartitionDir) -> Self {
        let content = match framed::read_framed(&*dir.storage, &dir.join(FILE_NAME), VERSION, MAX_FILE_BYTES) {
            Ok(content) => content.unwrap_or_default(),
            Err(error) => {
                trace::warn!(dir, error = &error, "ignoring {FILE_NAME}");
                return Self { samples: Vec::new() };
            }
        };
        Self::decode(&content)
    }

    fn decode(content: &[u8]) -> Self {
        let mut samples = Vec::new();
        for mut bytes in content.chunks_exact(SAMPLE_BYTES) {
            let time = Timestamp(bytes.get_i64());
            let epoch = LeaderEpoch(bytes.get_i32());
            let end = Offset(bytes.get_u64());
            samples.push(Sample { time, epoch, end });
        }
        Self { samples }
    }

    pub(super) fn latest_time(&self) -> Option<Timestamp> {
        self.samples.last().map(|sample| sample.time)
    }

    /// Returns an offset below which all records had been appended by `time`, if one is known.
    pub(super) fn end_at(&self, time: Timestamp, log: &PublishedState) -> Option<Offset> {
        let sample = self.samples.iter().rfind(|sample| sample.time <= time)?;
        let (_, epoch_end) = end_offset_for(&log.view().epochs, sample.epoch, log.log_end())?;
        Some(sample.end.min(epoch_end))
    }

    /// Stores a sample if one is due and the log has changed. A failure is only logged.
    pub(super) fn sample(&mut self, dir: &PartitionDir, log: &PublishedState, now: Timestamp, expiration: Duration) {
        let Some(&(epoch, _)) = log.view().epochs.last() else { return };
        let end = log.high_watermark();
        // A sample from the future was taken with a wrong clock.
        self.samples.retain(|sample| sample.time <= now);
        if let Some(latest) = self.samples.last() {
            let interval = (expiration / SAMPLES_PER_EXPIRATION).max(MIN_SAMPLE_INTERVAL);
            let is_recent = latest.time > age_cutoff(now, interval);
            let is_unchanged = latest.epoch == epoch && latest.end == end;
            if is_recent || is_unchanged {
                return;
            }
        }
        // Of the samples that are older than `expiration`, only the latest is still needed.
        let expired_count = self.samples.partition_point(|sample| sample.time <= age_cutoff(now, expiration));
        self.samples.drain(..expired_count.saturating_sub(1));
        self.samples.push(Sample { time: now, epoch, end });
        if let Err(error) = skip_if_disk_full(dir.write_unsynced(FILE_NAME, &self.encode())) {
            trace::warn!(dir, error = &error, "failed to write {FILE_NAME}");
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut content = Vec::new();
        for sample in &self.samples {
            content.put_i64(sample.time.0);
            content.put_i32(sample.epoch.0);
            content.put_u64(sample.end.0);
        }
        framed::frame(VERSION, &content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn append_times_are_pinned() {
        let content = "0000000000000001 00000002 0000000000000003";
        let times = AppendTimes { samples: vec![Sample { time: Timestamp(1), epoch: LeaderEpoch(2), end: Offset(3) }] };
        assert_eq!(times.encode(), frame(1, content));
        assert_eq!(AppendTimes::decode(&hex(content)).encode(), frame(1, content));
    }
}
