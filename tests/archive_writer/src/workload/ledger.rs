//! The writes that a log has acknowledged, kept independently of the log.

use std::collections::BTreeMap;

use taffrail::{Offset, Record, Timestamp};

use crate::contents::{PartitionContents, StoredRecord, latin1};

const FIRST_TIMESTAMP: i64 = 1_690_000_000_000;
const HEADERS: [(&str, Option<&[u8]>); 4] =
    [("trace", Some(b"first")), ("empty", Some(b"")), ("null", None), ("trace", Some(b"\xfesecond"))];

/// A generated record.
pub(crate) struct Sample {
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) timestamp: Timestamp,
    headers: &'static [(&'static str, Option<&'static [u8]>)],
}

impl Sample {
    /// Returns a record whose shape varies with `number`. Timestamps are not in order, and values are not UTF-8.
    pub(crate) fn new(number: u16) -> Self {
        let key = (!number.is_multiple_of(7)).then(|| format!("key-{number}").into_bytes());
        let value = match number % 11 {
            3 => None,
            8 => Some(Vec::new()),
            padding => {
                let text = format!("value-{number}-{}", "x".repeat(usize::from(padding) * 10));
                Some([text.as_bytes(), b"\x00\xff"].concat())
            }
        };
        let timestamp = Timestamp(FIRST_TIMESTAMP + i64::from(number) * 1000 - i64::from(number % 3) * 1500);
        Self { key, value, timestamp, headers: &HEADERS[..usize::from(number % 5)] }
    }

    pub(crate) fn record(&self) -> Record<'_> {
        let mut record = self.value.as_ref().map_or_else(Record::null, Record::new).timestamp(self.timestamp);
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        for &(name, value) in self.headers {
            record = match value {
                Some(value) => record.header(name, value),
                None => record.null_header(name),
            };
        }
        record
    }
}

/// Whether `ReadCommitted` returns a record, once the open transactions are aborted.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Visibility {
    Visible,
    Hidden,
}

/// The acknowledged records of one partition that have not been deleted, by offset.
#[derive(Default)]
pub(crate) struct Ledger {
    records: BTreeMap<u64, (StoredRecord, Visibility)>,
}

impl Ledger {
    pub(crate) fn add(&mut self, offset: Offset, timestamp: Timestamp, sample: &Sample, visibility: Visibility) {
        let headers = sample.headers.iter().map(|&(name, value)| (name.to_owned(), value.map(latin1))).collect();
        let (key, value) = (sample.key.as_deref().map(latin1), sample.value.as_deref().map(latin1));
        let record = StoredRecord(offset.0, Some(timestamp.0), key, value, headers);
        let previous = self.records.insert(offset.0, (record, visibility));
        assert!(previous.is_none(), "offset {offset} was acknowledged twice");
    }

    pub(crate) fn delete_before(&mut self, start: Offset) {
        self.records.retain(|&offset, _| offset >= start.0);
    }

    pub(crate) fn truncate(&mut self, end: Offset) {
        self.records.retain(|&offset, _| offset < end.0);
    }

    /// Forgets the records that a later one with the same key has replaced, if `found` no longer has them.
    pub(crate) fn allow_compaction(&mut self, found: &PartitionContents) {
        let mut latest = BTreeMap::new();
        for (StoredRecord(offset, _, key, ..), _) in self.records.values() {
            latest.insert(key.clone(), *offset);
        }
        self.records.retain(|offset, (record, _)| {
            latest.values().any(|latest| latest == offset) || found.records.contains(record)
        });
    }

    /// Checks that `found` has exactly the acknowledged records, and sets its `read_committed`. The log itself cannot
    /// return those offsets while a transaction is open.
    pub(crate) fn confirm(&self, found: &mut PartitionContents, name: &str) {
        let records: Vec<_> = self.records.values().map(|(record, _)| record.clone()).collect();
        assert_eq!(found.records, records, "{name} differs from what was acknowledged");
        let visible = self.records.iter().filter(|(_, (_, visibility))| *visibility == Visibility::Visible);
        found.read_committed = visible.map(|(&offset, _)| offset).collect();
    }
}
