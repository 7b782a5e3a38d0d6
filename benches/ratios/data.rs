//! Record data and parameters shared by the workloads and their baselines.

pub(crate) const RECORD_BYTES: usize = 1024;

/// Yields fixed-size records from 1 MiB of random bytes, so that a workload and its baseline both copy from warm
/// memory.
pub(crate) struct RecordSource {
    bytes: Vec<u8>,
    record_bytes: usize,
    next: usize,
}

impl RecordSource {
    pub(crate) fn new(record_bytes: usize) -> Self {
        let mut random = fastrand::Rng::with_seed(7);
        let count = (1 << 20) / record_bytes;
        Self { bytes: (0..count * record_bytes).map(|_| random.u8(..)).collect(), record_bytes, next: 0 }
    }

    /// Returns the next record, wrapping around at the end.
    #[inline]
    pub(crate) fn next_record(&mut self) -> &[u8] {
        if self.next == self.bytes.len() {
            self.next = 0;
        }
        let start = self.next;
        self.next += self.record_bytes;
        &self.bytes[start..self.next]
    }
}

/// Reads every byte by summing eight at a time, which the compiler vectorizes.
#[inline]
pub(crate) fn touch(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let sum = words.iter().fold(0_u64, |sum, word| sum.wrapping_add(u64::from_ne_bytes(*word)));
    rest.iter().fold(sum, |sum, byte| sum.wrapping_add(u64::from(*byte)))
}

/// The parameters of an append benchmark. `batches` is the count per round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendParams {
    pub(crate) record_bytes: usize,
    pub(crate) batch_records: usize,
    pub(crate) batches: usize,
}

/// Returns the encoded size of a batch. The header is 61 bytes. Each record adds its length, attributes, timestamp and
/// offset deltas, key and value lengths, value, and header count.
pub(crate) fn batch_bytes(record_bytes: usize, batch_records: usize) -> usize {
    // The length of a zigzag varint, for values below 2^20.
    let varint_bytes = |value: usize| match value {
        0..64 => 1,
        64..8192 => 2,
        _ => 3,
    };
    let record = |index: usize| {
        let body = 1 + 1 + varint_bytes(index) + 1 + varint_bytes(record_bytes) + record_bytes + 1;
        varint_bytes(body) + body
    };
    61 + (0..batch_records).map(record).sum::<usize>()
}

impl AppendParams {
    pub(crate) fn new(record_bytes: usize, batch_records: usize, bytes: usize) -> Self {
        Self { record_bytes, batch_records, batches: bytes / (record_bytes * batch_records) }
    }

    /// Returns the value bytes written per round.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.record_bytes * self.batch_records * self.batches
    }
}

/// The parameters of a synced benchmark: `threads` threads share `files` files and append `operations` records in
/// total.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncParams {
    pub(crate) record_bytes: usize,
    pub(crate) threads: usize,
    pub(crate) files: usize,
    pub(crate) operations: usize,
    /// The number of bytes that the baseline preallocates ahead of its data, or `None` to preallocate whole files.
    pub(crate) preallocation: Option<u64>,
}
