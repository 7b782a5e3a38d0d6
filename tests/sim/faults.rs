//! Fault injection: I/O errors, a full disk, bit flips, and crashes at a chosen storage operation.

use std::path::{Path, PathBuf};

use taffrail::record::{BatchHeader, HEADER_BYTES};
use taffrail::storage::{Fault, Operation, OperationKind};

use super::model::{BatchLocation, PartitionId};
use super::world::{DIRECTORY, World};

/// A crash that will happen at a future storage operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScheduledCrash {
    /// Power is lost. The storage itself remembers at which operation.
    PowerLoss,
    /// The process is killed at this operation number.
    Kill(u64),
}

/// The I/O errors to pick from. Repeated entries are picked more often.
const FAULTS: &[Fault] =
    &[Fault::NoSpace, Fault::Io, Fault::Io, Fault::SyncFailure, Fault::SyncFailure, Fault::PermissionDenied];

impl World {
    /// Injects a random fault, or clears the active ones.
    pub(super) fn step_faults(&mut self) {
        match self.rng.below(8) {
            0 | 1 if self.faults_active => self.clear_faults(),
            2 if self.plan.bit_flips && !self.groups.is_empty() && self.rng.one_in(2) => self.corrupt_offsets_topic(),
            2 if self.plan.bit_flips => self.corrupt_segment(),
            3 if self.rng.one_in(2) => {
                let free_bytes = self.rng.pick(&[0, 0, 10_000]);
                self.limit_free_space(free_bytes);
                self.on_fault_injected(format!("the disk has {free_bytes} bytes free"));
            }
            3 => {
                self.storage.set_disk_full();
                self.on_fault_injected("the disk is full".to_owned());
            }
            4 if self.plan.power_losses => self.schedule_crash(ScheduledCrash::PowerLoss),
            5 if self.plan.kills => self.schedule_crash(ScheduledCrash::Kill(0)),
            6 | 7 => self.clear_faults(),
            _ => self.inject_io_errors(),
        }
    }

    fn on_fault_injected(&mut self, line: String) {
        self.trace.log(line);
        self.trace.count("faults");
        self.faults_active = true;
        self.errors_allowed = true;
    }

    /// Makes a range of upcoming storage operations fail.
    pub(super) fn inject_io_errors(&mut self) {
        let first = self.storage.operation_count() + self.rng.below(60);
        let fault = match self.rng.below(6) {
            0 => Fault::ShortWrite(self.rng.below(200)),
            _ => self.rng.pick(FAULTS),
        };
        let last = first + self.rng.pick(&[1, 1, 1, 5, 40, 400]);
        self.storage.fail_between(first..last, fault);
        self.on_fault_injected(format!("operations {first} to {last} fail: {fault:?}"));
    }

    /// Clears all faults and reopens the partitions that are poisoned, that is, reject writes after an I/O failure.
    fn clear_faults(&mut self) {
        self.trace.log("faults cleared");
        self.storage.clear_faults();
        self.storage.set_capacity(None);
        self.faults_active = false;
        self.scheduled_crash = None;
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            let count = topic.partitions.len();
            for index in (0..).take(count) {
                let is_poisoned = self.log().partition((*name, index)).is_ok_and(|partition| partition.sync().is_err());
                if is_poisoned {
                    self.reopen_partition(name, index);
                }
            }
        }
    }

    pub(super) fn reopen_partition(&mut self, name: &str, index: u32) {
        self.partition_reopened = true;
        let result = self.log().reopen_partition((name, index));
        self.trace.log(format_args!("reopens {name}-{index}: {result:?}"));
        match result {
            Ok(()) => self.trace.count("reopened partitions"),
            Err(error) => {
                assert!(self.faults_active, "failed to reopen {name}-{index} without an active fault: {error}");
            }
        }
    }

    /// Schedules `crash` at a random upcoming storage operation. The number in a `Kill` argument is ignored.
    fn schedule_crash(&mut self, crash: ScheduledCrash) {
        if self.scheduled_crash.is_some() {
            return;
        }
        let operation = self.storage.operation_count() + self.rng.below(80);
        match crash {
            ScheduledCrash::PowerLoss => self.storage.crash_at(operation),
            ScheduledCrash::Kill(_) => self.storage.fail_when(move |next| fault_after_kill(operation, next)),
        }
        self.scheduled_crash =
            Some(if crash == ScheduledCrash::PowerLoss { crash } else { ScheduledCrash::Kill(operation) });
        self.on_fault_injected(format!("{:?} at operation {operation}", self.scheduled_crash));
    }

    /// Returns whether the scheduled crash has happened.
    pub(super) fn has_crashed(&self) -> bool {
        match self.scheduled_crash {
            Some(ScheduledCrash::Kill(operation)) => self.storage.operation_count() > operation,
            _ => self.storage.has_lost_power(),
        }
    }

    /// Flips a bit in the records of an older segment of a random partition. Does nothing unless the topic fsyncs
    /// records before acknowledging them.
    fn corrupt_segment(&mut self) {
        let Some((name, partition_id, partition)) = self.random_partition() else { return };
        if !self.model.survives_power_loss(partition_id) || !self.model.topic(name).is_certainly_present() {
            return;
        }
        let directory = PathBuf::from(DIRECTORY).join(format!("{name}-{}", partition_id.1));
        let is_log = |path: &PathBuf| path.parent() == Some(&directory) && path.extension().is_some_and(|e| e == "log");
        let mut logs: Vec<_> = self.storage.paths().into_iter().filter(is_log).collect();
        logs.sort();
        // Leave the two newest segments intact.
        logs.truncate(logs.len().saturating_sub(2));
        if logs.is_empty() {
            return;
        }
        let path = self.rng.pick(&logs);
        let start = partition.log_start_offset().0;
        let Some((position, header)) = self.random_batch(&path).filter(|(_, header)| header.base_offset().0 >= start)
        else {
            return;
        };
        if self.corrupt_batch(&path, position, &header) {
            self.record_corruption(partition_id, header.base_offset().0..header.next_offset().0);
        }
    }

    /// Flips a bit in a batch of `__consumer_offsets`, and marks each group whose name appears in that segment as
    /// corrupt.
    fn corrupt_offsets_topic(&mut self) {
        let is_log = |path: &PathBuf| {
            let directory = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()).unwrap_or_default();
            directory.starts_with("__consumer_offsets-") && path.extension().is_some_and(|e| e == "log")
        };
        // Skip the segments without batches. Most segments of this topic are empty or contain only preallocated zeros.
        let has_batches = |path: &PathBuf| {
            let bytes = self.storage.contents(path).unwrap_or_default();
            // Bytes 8..12 are the length field of the first batch.
            bytes.get(8..12).is_some_and(|length| length != [0; 4])
        };
        let mut logs: Vec<_> = self.storage.paths().into_iter().filter(is_log).filter(has_batches).collect();
        logs.sort();
        if logs.is_empty() {
            return;
        }
        let path = self.rng.pick(&logs);
        let Some((position, header)) = self.random_batch(&path) else { return };
        let bytes = self.storage.contents(&path).unwrap_or_default();
        if !self.corrupt_batch(&path, position, &header) {
            return;
        }
        self.trace.count("offsets topic bit flips");
        self.model.corrupt_group_batches.push(BatchLocation { path, position, base_offset: header.base_offset().0 });
        self.expect_offsets_download();
        for (group, model) in self.groups.iter().zip(&mut self.model.groups) {
            let name = group.name.as_bytes();
            model.is_corrupt |= bytes.windows(name.len()).any(|window| window == name);
        }
    }

    /// Flips a bit in the batch's records. Returns `false` if the batch has no records.
    fn corrupt_batch(&mut self, path: &Path, position: u64, header: &BatchHeader) -> bool {
        let body_len = header.size() - HEADER_BYTES as u64;
        if body_len == 0 {
            return false;
        }
        let byte_position = position + HEADER_BYTES as u64 + self.rng.below(body_len);
        let bit = self.rng.below(8) as u8;
        self.storage.flip_bit(path, byte_position, bit).unwrap();
        self.trace.log(format_args!("flips bit {bit} of byte {byte_position} in {}, {header:?}", path.display()));
        true
    }

    fn record_corruption(&mut self, partition_id: PartitionId, offsets: std::ops::Range<u64>) {
        self.model.partition(partition_id).may_be_downloaded = self.is_tiered();
        self.model.partition(partition_id).corrupt_ranges.push(offsets);
    }

    /// Returns the position and header of a random batch in a segment file.
    fn random_batch(&mut self, path: &PathBuf) -> Option<(u64, BatchHeader)> {
        let bytes = self.storage.contents(path)?;
        let mut position = 0;
        let mut batches = Vec::new();
        while let Some(rest) = bytes.get(position..) {
            let Ok(header) = BatchHeader::parse(rest) else { break };
            batches.push((position as u64, header));
            position += usize::try_from(header.size()).ok()?;
        }
        if batches.is_empty() {
            return None;
        }
        Some(self.rng.pick(&batches))
    }
}

/// Returns the fault for `operation` in a process that is killed during operation number `kill`. Unlike a failed write,
/// a killed one leaves a prefix, and nothing is written after it.
fn fault_after_kill(kill: u64, operation: &Operation) -> Option<Fault> {
    let len = operation.range.end - operation.range.start;
    match operation.kind {
        _ if operation.number < kill => None,
        OperationKind::Write if operation.number == kill => Some(Fault::ShortWrite(kill % (len + 1))),
        OperationKind::Write => Some(Fault::ShortWrite(0)),
        _ => Some(Fault::Io),
    }
}
