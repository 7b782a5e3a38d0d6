//! Reads a partition written by Kafka, and compares batches, offsets and timestamp lookups with the results of Kafka's
//! own log classes.

use std::path::Path;
use std::sync::Arc;

use serde_json::Value;

use super::support::{SegmentDir, all_backends};
use crate::segment::{ReadBounds, RecoveryOptions, Segment, SegmentConfig, SegmentReader};
use crate::storage::{FileStorage, Storage};
use crate::types::{LeaderEpoch, Offset, Timestamp};
use crate::util::collections::SortedMap;

const INDEX_INTERVAL_BYTES: u32 = 4096;

struct Fixture {
    expected: Value,
    segments: Vec<Segment>,
    epochs: Vec<(LeaderEpoch, Offset)>,
}

fn as_u64(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

fn config() -> SegmentConfig {
    SegmentConfig { index_interval_bytes: INDEX_INTERVAL_BYTES, ..SegmentConfig::default() }
}

/// Copies the fixture into `dir`, except for the files that match `skip`, and loads it.
fn load_fixture(dir: &SegmentDir, skip: impl Fn(&str) -> bool) -> Fixture {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/kafka-partition-a");
    let expected: Value = serde_json::from_slice(&std::fs::read(fixture.join("expected.json")).unwrap()).unwrap();
    for entry in std::fs::read_dir(fixture.join("orders-0")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let Some((base, extension)) = name.split_once('.') else { continue };
        if skip(name) {
            continue;
        }
        if let Ok(base) = base.parse() {
            dir.write_file(base, extension, &std::fs::read(&path).unwrap());
        }
    }
    let bases = expected["segments"].as_array().unwrap().iter().map(|s| as_u64(&s["base_offset"]));
    let segments = bases.map(|base| dir.load_segment(base, &config())).collect();
    let epochs = expected["leader_epochs"].as_array().unwrap().iter();
    let epochs =
        epochs.map(|e| (LeaderEpoch(as_u64(&e["epoch"]) as i32), Offset(as_u64(&e["start_offset"])))).collect();
    Fixture { expected, segments, epochs }
}

impl Fixture {
    /// Returns each segment's reader, with the bounds that a partition would read it with.
    fn readers(&self) -> impl Iterator<Item = (&Arc<SegmentReader>, ReadBounds<'_>)> {
        self.segments.iter().enumerate().map(|(i, segment)| {
            let next_base_offset = self.segments.get(i + 1).map(Segment::base_offset);
            (
                segment.reader(),
                ReadBounds { next_base_offset, leader_epochs: Some(&self.epochs), ..ReadBounds::default() },
            )
        })
    }

    /// Returns Kafka's description of each batch, grouped by the base offset of its segment.
    fn expected_batches(&self) -> SortedMap<u64, Vec<&Value>> {
        let mut batches = SortedMap::<_, Vec<_>>::new();
        for batch in self.expected["batches"].as_array().unwrap() {
            let base = batch["segment"].as_str().unwrap().trim_end_matches(".log").parse().unwrap();
            batches.entry(base).or_default().push(batch);
        }
        batches
    }
}

/// Runs `check` on every storage backend, with and without copying Kafka's offset and time indexes.
fn for_each_fixture(check: impl Fn(&SegmentDir, &Fixture)) {
    for dir in all_backends() {
        check(&dir, &load_fixture(&dir, |_| false));
    }
    for dir in all_backends() {
        check(&dir, &load_fixture(&dir, |name| name.ends_with("index") && !name.ends_with("txnindex")));
    }
}

#[test]
fn batches_match_kafka() {
    for_each_fixture(|dir, fixture| {
        let batches = fixture.expected_batches();
        for (reader, bounds) in fixture.readers() {
            let expected = &batches[&reader.base_offset().0];
            let mut next = reader.base_offset();
            let mut actual = Vec::new();
            while actual.len() < expected.len() {
                let fetched = reader.read(next, 3000, &bounds).unwrap();
                assert!(!fetched.batches.is_empty(), "{}", dir.name);
                actual.extend(fetched.batches.iter().map(|batch| (*batch.header(), batch.records().count())));
                next = fetched.next_offset;
            }
            let mut position = 0;
            for ((header, records), expected) in actual.iter().zip(expected) {
                assert_eq!(position, as_u64(&expected["position"]));
                assert_eq!(header.size(), as_u64(&expected["size"]));
                assert_eq!(header.base_offset().0, as_u64(&expected["base_offset"]));
                assert_eq!(header.last_offset().0, as_u64(&expected["last_offset"]));
                assert_eq!(format!("{:08x}", header.checksum()), expected["crc"].as_str().unwrap());
                assert_eq!(*records as u64, as_u64(&expected["record_count"]));
                position += header.size();
            }
            assert_eq!(position, reader.size());
            let end = reader.read(next, 3000, &bounds).unwrap();
            assert!(end.batches.is_empty() && end.end_of_segment);
        }
    });
}

#[test]
fn offset_lookups_match_kafka() {
    for_each_fixture(|dir, fixture| {
        let batches = fixture.expected_batches();
        for (reader, bounds) in fixture.readers() {
            let expected = &batches[&reader.base_offset().0];
            let end = bounds.next_base_offset.map_or(354, |next| next.0);
            for offset in reader.base_offset().0..end {
                let expected_batch = expected.iter().find(|batch| as_u64(&batch["last_offset"]) >= offset);
                let fetched = reader.read(Offset(offset), 1, &bounds).unwrap();
                let base = fetched.batches.iter().next().map(|batch| batch.header().base_offset().0);
                assert_eq!(base, expected_batch.map(|batch| as_u64(&batch["base_offset"])), "{} {offset}", dir.name);
                let position = reader.position_of(Offset(offset), &bounds).unwrap();
                assert_eq!(position, expected_batch.map(|batch| as_u64(&batch["position"])));
            }
        }
    });
}

#[test]
fn timestamp_lookups_match_kafka() {
    for_each_fixture(|dir, fixture| {
        for lookup in fixture.expected["timestamp_lookups"].as_array().unwrap() {
            let target = Timestamp(lookup["timestamp"].as_i64().unwrap());
            let hit = fixture.readers().find_map(|(reader, bounds)| {
                let largest = reader.largest_timestamp().unwrap();
                assert_eq!(largest, reader.scan_largest_timestamp().unwrap());
                let actual = reader.offset_for_timestamp(target, Offset(0), &bounds).unwrap();
                assert_eq!(actual.is_some(), largest >= Some(target), "{} {target}", dir.name);
                actual.map(|found| (found.timestamp, found.offset, found.leader_epoch))
            });
            let expected = lookup["found"].as_object().map(|record| {
                let epoch = LeaderEpoch(as_u64(&record["leader_epoch"]) as i32);
                (Timestamp(record["timestamp"].as_i64().unwrap()), Offset(as_u64(&record["offset"])), Some(epoch))
            });
            assert_eq!(hit, expected, "{} {target}", dir.name);
        }
    });
}

#[test]
fn aborted_transactions_match_kafka() {
    for_each_fixture(|_, fixture| {
        let actual: Vec<_> =
            fixture.readers().flat_map(|(reader, _)| reader.aborted_transactions().unwrap().to_vec()).collect();
        let expected = fixture.expected["aborted_transactions"].as_array().unwrap();
        assert_eq!(actual.len(), expected.len());
        for (actual, expected) in actual.iter().zip(expected) {
            assert_eq!(actual.producer_id.0, expected["producer_id"].as_i64().unwrap());
            assert_eq!(actual.first_offset.0, as_u64(&expected["first_offset"]));
            assert_eq!(actual.last_offset.0, as_u64(&expected["last_offset"]));
            assert_eq!(actual.last_stable_offset.0, as_u64(&expected["last_stable_offset"]));
        }
    });
}

#[test]
fn recovery_accepts_kafka_segments() {
    for dir in all_backends() {
        let Fixture { expected, mut segments, .. } = load_fixture(&dir, |_| false);
        let bases: Vec<_> = segments.iter().map(Segment::base_offset).collect();
        for (i, segment) in segments.iter_mut().enumerate() {
            let options = bases.get(i + 1).map_or(RecoveryOptions::active(), |next| RecoveryOptions::sealed(*next));
            let recovery = segment.recover(&options, &mut ()).unwrap();
            let expected = &expected["segments"][i];
            assert_eq!(recovery.invalid_tail, None);
            assert_eq!(recovery.corrupt_ranges, []);
            assert_eq!(recovery.batches, as_u64(&expected["batches"]));
            assert_eq!(recovery.valid_bytes, as_u64(&expected["size"]));
            assert_eq!(recovery.next_offset, Some(Offset(as_u64(&expected["next_offset"]))));
        }
    }
}

#[test]
fn opens_segment_by_path() {
    let dir = all_backends().remove(1);
    let fixture = load_fixture(&dir, |_| false);
    let path = fixture.segments[3].reader().path();
    let segment = Segment::open_file(&path).unwrap();
    assert_eq!(segment.base_offset(), Offset(251));
    assert_eq!(segment.offset_index().unwrap().entries(), fixture.segments[3].offset_index().unwrap().entries());
    assert!(Segment::open_file(path.with_extension("index")).is_err());
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new());
    assert!(Segment::load(&storage, dir.directory.as_path(), Offset(1), 0, &config()).is_err());
}
