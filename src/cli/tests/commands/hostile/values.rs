//! Chooses the fields of requests. Most are plausible, so that the extreme ones get past the first checks.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use fastrand::Rng;
use taffrail::record::BatchBuilder;
use taffrail::testkit::fuzzing::FieldValues;
use taffrail::types::{Compression, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Record, Timestamp};

pub(super) const NUMBERS: [i64; 14] =
    [i64::MIN, -2, -1, 0, 1, 2, 70, 127, 300, 32_767, 1_800_000, i32::MAX as i64, 1 << 40, i64::MAX];
pub(super) const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];
const PATTERNS: [&str; 4] = [".*", "(?:(?:.?){150}){100}x", "(?:.?){900}x", "((((a{999}){999}){999}){999})"];
/// The size that the elements of an array share, in bytes.
const ARRAY_BYTES: usize = 6 << 20;

/// A small batch that decompresses to 60 MiB.
pub(super) static BOMB: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut builder = BatchBuilder::new().compression(Compression::Zstd);
    builder.push(&Record::new(&vec![0; 60 << 20]).key("k").timestamp(Timestamp(now()))).unwrap();
    builder.encode().unwrap().to_vec()
});

/// The fields of one request. Those with the same name get the same kind of value.
pub(super) struct Values {
    rng: Rng,
    /// The seed of each field's extreme value, or `None` if its value is plausible.
    extremes: HashMap<String, Option<u64>>,
    /// The product of the lengths of the arrays so far.
    elements: usize,
    /// Makes names and producer ids unique.
    serial: u32,
}

impl Values {
    /// Requests with the same `seed` differ only in the names and ids that depend on `serial`.
    pub(super) fn new(seed: u64, serial: u32) -> Self {
        Self { rng: Rng::with_seed(seed), extremes: HashMap::new(), elements: 1, serial }
    }

    fn extreme(&mut self, field: &str) -> Option<Rng> {
        if !self.extremes.contains_key(field) {
            let seed = self.rng.u64(..);
            self.extremes.insert(field.to_owned(), seed.is_multiple_of(4).then_some(seed));
        }
        self.extremes[field].map(Rng::with_seed)
    }

    fn unique_name(&mut self, length: usize) -> String {
        self.serial = self.serial.wrapping_add(1);
        let length = length.min(ARRAY_BYTES / self.elements);
        format!("{:08x}{}", self.serial, "n".repeat(length.saturating_sub(8)))
    }
}

impl FieldValues for Values {
    fn integer(&mut self, field: &str) -> i128 {
        if let Some(mut rng) = self.extreme(field) {
            return rng.choice(NUMBERS).unwrap().into();
        }
        match field {
            "acks" | "replica_id" | "replication_factor" => -1,
            "num_partitions" | "min_bytes" => 1,
            "resource_type" | "count" => 2,
            _ if field.contains("timeout") || field.contains("max_bytes") => 6000,
            _ => 0,
        }
    }

    fn text(&mut self, field: &str) -> String {
        let extreme = self.extreme(field);
        if field.contains("regex") || field.contains("pattern") {
            return self.rng.choice(PATTERNS).unwrap().to_owned();
        }
        let Some(mut rng) = extreme else {
            let is_empty = field == "member_id" && self.rng.bool();
            return if is_empty { String::new() } else { "hostile".to_owned() };
        };
        match rng.u8(..6) {
            0 => String::new(),
            1 => rng.choice(INTERNAL_TOPICS).unwrap().to_owned(),
            2 => "h".repeat((ARRAY_BYTES / self.elements).min(32_767)),
            _ => self.unique_name(rng.choice([8, 240, 4096, 32_767, 1 << 20]).unwrap()),
        }
    }

    fn bytes(&mut self, field: &str) -> Vec<u8> {
        let Some(mut rng) = self.extreme(field) else { return batch(BatchBuilder::new(), 0) };
        if field != "records" {
            return vec![0; ARRAY_BYTES / self.elements];
        }
        if rng.bool() && BOMB.len() < ARRAY_BYTES / self.elements {
            return BOMB.clone();
        }
        self.serial = self.serial.wrapping_add(1);
        let id = rng.choice([self.serial.into(), i64::MAX]).unwrap();
        let mut builder = BatchBuilder::new();
        builder.set_producer(ProducerId(id), ProducerEpoch(i16::MAX), Sequence(i32::MAX));
        batch(builder, rng.choice(NUMBERS).unwrap().max(0))
    }

    fn array_length(&mut self, field: &str) -> usize {
        let Some(mut rng) = self.extreme(field) else {
            return (!matches!(field, "assignments" | "configs")).into();
        };
        if self.elements > 1 {
            return 1;
        }
        let length = rng.choice([0, 30, 30, 1000, 1000, 40_000, 200_000]).unwrap();
        self.elements = length.max(1);
        length
    }

    fn is_null(&mut self, field: &str) -> bool {
        if self.extreme(field).is_some() {
            return self.elements == 1 && self.rng.u8(..4) == 0;
        }
        field.ends_with("_id") || field.ends_with("_epoch") || field == "server_assignor"
    }
}

pub(super) fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

pub(super) fn batch(mut builder: BatchBuilder, timestamp: i64) -> Vec<u8> {
    builder.push(&Record::new("v").key("k").timestamp(Timestamp(timestamp))).unwrap();
    builder.encode().unwrap().to_vec()
}
