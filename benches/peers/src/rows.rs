//! The workloads. Every library in a row handles the same records with the same durability.

/// One workload.
#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    pub operation: Operation,
    pub record_bytes: usize,
    /// The number of records in each append. A row that measures reads uses this batch size to fill the log beforehand.
    pub batch_records: usize,
    pub threads: usize,
    /// The number of logs. Each append divides its records evenly among them.
    pub logs: usize,
    /// Whether the libraries that reuse files start with new ones, instead of in their steady state.
    pub is_first_fill: bool,
    /// Whether taffrail calls `Partition::preallocate` first, which is not timed.
    pub preallocates: bool,
    /// The number of records in one run.
    pub records: usize,
    /// Whether the log is closed and opened again before it is read.
    pub reopens: bool,
    /// Whether taffrail uses `FileStorage::mapped_writes`, which is not a default.
    pub maps_writes: bool,
    /// Whether taffrail uses `ReadMode::Mapped`, which is not a default.
    pub maps_reads: bool,
}

/// The timed part of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Each append returns when the operating system has its records, so that they survive a crash of the process.
    Append,
    /// Each append returns when its records are synced, so that they survive a power failure.
    DurableAppend,
    /// Reads the log from the oldest record to the newest.
    Iterate,
    /// Reads the log from the newest record to the oldest.
    Reverse,
    /// Reads every record once by its position, in random order.
    Get,
}

use Operation::{Append, DurableAppend, Get, Iterate, Reverse};

pub const ROWS: [Row; 28] = [
    Row::new("append 100 B batch 1", Append, 100, 1, 64_000),
    Row::new("append 1 KiB batch 1", Append, 1024, 1, 48_000),
    Row::new("append 100 B batch 100", Append, 100, 100, 160_000),
    Row::new("append 1 KiB batch 100", Append, 1024, 100, 48_000),
    Row { maps_writes: true, ..Row::new("mapped 100 B batch 1", Append, 100, 1, 64_000) },
    Row { maps_writes: true, ..Row::new("mapped 1 KiB batch 1", Append, 1024, 1, 48_000) },
    Row::new("durable 1 KiB batch 1", DurableAppend, 1024, 1, 800),
    Row::new("durable 1 KiB batch 100", DurableAppend, 1024, 100, 24_000),
    Row { threads: 32, ..Row::new("durable 32 threads", DurableAppend, 1024, 1, 5_120) },
    Row { is_first_fill: true, ..Row::new("durable batch 1, new file", DurableAppend, 1024, 1, 800) },
    Row { is_first_fill: true, ..Row::new("durable batch 100, new file", DurableAppend, 1024, 100, 24_000) },
    Row { threads: 32, is_first_fill: true, ..Row::new("durable 32 threads, new file", DurableAppend, 1024, 1, 5_120) },
    Row { preallocates: true, ..Row::new("durable batch 1, prefilled", DurableAppend, 1024, 1, 800) },
    Row { preallocates: true, ..Row::new("durable batch 100, prefilled", DurableAppend, 1024, 100, 24_000) },
    Row { threads: 32, preallocates: true, ..Row::new("durable 32 threads, prefilled", DurableAppend, 1024, 1, 5_120) },
    Row { logs: 200, ..Row::new("durable 200 logs", DurableAppend, 1024, 1000, 96_000) },
    Row { logs: 200, is_first_fill: true, ..Row::new("durable 200 new logs", DurableAppend, 1024, 1000, 96_000) },
    Row::new("iterate 100 B", Iterate, 100, 100, 160_000),
    Row::new("iterate 1 KiB", Iterate, 1024, 100, 48_000),
    Row::new("reverse 100 B batch 1", Reverse, 100, 1, 64_000),
    Row::new("reverse 100 B batch 100", Reverse, 100, 100, 160_000),
    Row::new("get 100 B", Get, 100, 1, 48_000),
    Row::new("get 1 KiB", Get, 1024, 1, 32_000),
    Row { reopens: true, ..Row::new("get 100 B reopened", Get, 100, 1, 48_000) },
    Row { maps_reads: true, ..Row::new("mapped iterate 100 B", Iterate, 100, 100, 160_000) },
    Row { maps_reads: true, ..Row::new("mapped iterate 1 KiB", Iterate, 1024, 100, 48_000) },
    Row { maps_reads: true, ..Row::new("mapped get 100 B", Get, 100, 1, 48_000) },
    Row { maps_reads: true, ..Row::new("mapped get 1 KiB", Get, 1024, 1, 32_000) },
];

impl Row {
    const fn new(
        name: &'static str,
        operation: Operation,
        record_bytes: usize,
        batch_records: usize,
        records: usize,
    ) -> Self {
        Self {
            name,
            operation,
            record_bytes,
            batch_records,
            threads: 1,
            logs: 1,
            is_first_fill: false,
            preallocates: false,
            records,
            reopens: false,
            maps_writes: false,
            maps_reads: false,
        }
    }

    /// Returns the row with an eighth of its records.
    pub fn quick(self) -> Self {
        Self { records: self.records / 8, ..self }
    }

    /// Describes the workload for the plots, where the name would need an explanation.
    pub fn description(&self) -> String {
        let operation = match self.operation {
            Append => "Unsynced append",
            DurableAppend => "Synced append",
            Iterate => "Forward scan",
            Reverse => "Backward scan",
            Get => "Random read",
        };
        let mut parts = vec![format!("{operation}, {} × {} B", self.batch_records, self.record_bytes)];
        let details = [
            (self.threads > 1, format!("{} threads", self.threads)),
            (self.logs > 1, format!("over {} logs", self.logs)),
            (self.is_first_fill, "into new files".to_owned()),
            (self.preallocates, "space allocated beforehand*".to_owned()),
            (self.maps_writes || self.maps_reads, "through a memory map*".to_owned()),
            (self.reopens, "after a restart".to_owned()),
        ];
        parts.extend(details.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text));
        parts.join(", ")
    }

    pub fn is_write(&self) -> bool {
        matches!(self.operation, Append | DurableAppend)
    }

    pub fn is_durable(&self) -> bool {
        self.operation == DurableAppend
    }

    pub fn payload_bytes(&self) -> usize {
        self.records * self.record_bytes
    }
}
