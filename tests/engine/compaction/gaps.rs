//! Tests of the empty batches with which compaction closes its gaps.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use taffrail::clock::ManualClock;
use taffrail::config::CleanupPolicy;
use taffrail::record::BatchHeader;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::{LogTestExt as _, PartitionTestExt as _};
use taffrail::tools::verify::Verifier;
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Error, ErrorKind, Log, Offset, Partition, ReadOptions, TopicConfig};

use crate::support::compacted::*;

const SEGMENT: &str = "data/kept-0/00000000000000000000.log";

/// Appends `count` batches of one record. Those at the offsets in `survivors` have keys of their own.
fn append_with_survivors(partition: &Partition, count: u64, survivors: &[u64]) {
    for _ in 0..count {
        let offset = partition.log_end_offset().0;
        let key = if survivors.contains(&offset) { offset.to_string() } else { "hot".to_owned() };
        put(partition, &[(Some(&key), Some("value"), 1)]);
    }
}

fn roll_and_compact(partition: &Partition) {
    partition.roll().unwrap();
    partition.compact_all_at(at_millis(1000)).unwrap();
}

/// Returns the base offset, last offset and record count of each batch.
fn stored_layout(partition: &Partition) -> Vec<(u64, u64, u32)> {
    stored_headers(partition).iter().map(|h| (h.base_offset().0, h.last_offset().0, h.record_count())).collect()
}

fn is_corrupt(partition: &Partition) -> bool {
    let mut next = Offset::ZERO;
    while next < partition.log_end_offset() {
        match partition.try_read(next, ReadOptions::new()) {
            Ok(fetched) => next = fetched.next_offset(),
            Err(Error::Corrupt { .. }) => return true,
            Err(error) => panic!("{error}"),
        }
    }
    false
}

#[test]
fn flipped_base_offset_in_a_compacted_segment_is_reported() {
    let (partition, storage, clock) = new_partition(config());
    append_with_survivors(&partition, 40, &[10, 16, 17, 30]);
    partition.roll().unwrap();
    append_with_survivors(&partition, 2, &[]);
    partition.set_config(config().segment_bytes(3000)).unwrap();
    roll_and_compact(&partition);
    let headers = stored_headers(&partition);
    partition.close().unwrap();

    let mut position = 0;
    for header in headers.iter().filter(|header| header.base_offset() < Offset(40)) {
        for bit in 0..6 {
            let case = format!("bit {bit} of the batch at {}", header.base_offset());
            let damaged = storage.snapshot();
            damaged.flip_bit(SEGMENT, position + 7, bit).unwrap();
            let report = Verifier::new(PATH).storage(damaged.shared()).verify().unwrap();
            assert!(!report.problems.is_empty(), "the verifier misses {case}");
            assert!(is_corrupt(&builder(&damaged, &clock, config()).open().unwrap()), "reads miss {case}");
        }
        position += header.size();
    }
}

#[test]
fn scrubbing_reports_a_batch_that_has_moved_into_a_gap() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::default());
    let builder = Log::builder("data").storage(storage.shared()).clock(Arc::clone(&clock) as Arc<_>);
    let log = builder.background_threads(false).open().unwrap();
    log.create_topic("kept", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let partition = log.raw_partition("kept", 0).unwrap();
    append_with_survivors(&partition, 31, &[10, 16]);
    roll_and_compact(&partition);
    let earlier = stored_headers(&partition).into_iter().filter(|header| header.base_offset() < Offset(16));
    let position: u64 = earlier.map(|header| header.size()).sum();
    // Offset 16 becomes 20.
    storage.flip_bit(SEGMENT, position + 7, 2).unwrap();
    for _ in 0..120 {
        clock.advance(Duration::from_secs(1));
        log.tick();
    }
    let errors = log.background_errors();
    assert!(errors.iter().any(|error| error.kind() == ErrorKind::Corruption), "{errors:?}");
}

#[test]
fn each_gap_takes_one_empty_batch_however_often_it_is_compacted() {
    let (partition, ..) = new_partition(config());
    for _ in 0..10 {
        append_with_survivors(&partition, 5, &[3]);
        roll_and_compact(&partition);
    }
    assert_eq!(stored_layout(&partition), [(0, 2, 0), (3, 3, 1), (4, 48, 0), (49, 49, 1)]);
}

/// A position at the end of an empty batch gets that batch's leader epoch, and must not look truncated.
#[test]
fn empty_batch_ends_with_its_leader_epoch() {
    let (partition, ..) = new_partition(config());
    append_with_survivors(&partition, 5, &[]);
    partition.begin_leader_epoch(LeaderEpoch(3)).unwrap();
    append_with_survivors(&partition, 5, &[]);
    roll_and_compact(&partition);
    assert_eq!(stored_layout(&partition), [(0, 4, 0), (5, 8, 0), (9, 9, 1)]);
    let epochs: Vec<_> = stored_headers(&partition).iter().map(|header| header.leader_epoch().unwrap().0).collect();
    assert_eq!(epochs, [0, 3, 3]);
}

#[test]
fn gaps_of_a_copied_log_are_closed() {
    let (partition, ..) = new_partition(config());
    for (offset, key) in [(10, "a"), (16, "b"), (30, "c")] {
        let mut batch = BatchBuilder::new();
        push(&mut batch, (Some(key), Some("value"), 1));
        batch.set_base_offset(Offset(offset));
        partition.append_as_follower(batch.encode().unwrap(), LeaderEpoch(0)).unwrap().wait().unwrap();
    }
    roll_and_compact(&partition);
    assert!(stored_layout(&partition).ends_with(&[(10, 10, 1), (11, 15, 0), (16, 16, 1), (17, 29, 0), (30, 30, 1)]));
}

/// A read starts after an empty batch that contains its offset. A copy of the file has the whole batch.
#[test]
fn follower_continues_from_any_offset_in_a_closed_gap() {
    for (follower_end, copies_file) in (0..12).flat_map(|end| [(end, false), (end, true)]) {
        let [leader, follower] = [12, follower_end].map(|count| {
            let (partition, ..) = new_partition(config());
            append_with_survivors(&partition, count, &[5]);
            partition
        });
        roll_and_compact(&leader);
        if copies_file {
            let is_new = |bytes: &Bytes| BatchHeader::parse(bytes).unwrap().next_offset() > Offset(follower_end);
            let bytes: Vec<u8> = batches(&leader).into_iter().filter(is_new).flatten().collect();
            follower.append_as_follower(&bytes, LeaderEpoch(i32::MAX)).unwrap().wait().unwrap();
        }
        while follower.log_end_offset() < leader.log_end_offset() {
            let fetched = leader.try_read(follower.log_end_offset(), ReadOptions::new()).unwrap();
            let bytes: Vec<u8> = fetched.batches().iter().flat_map(|batch| batch.bytes().to_vec()).collect();
            assert!(BatchHeader::parse(&bytes).unwrap().base_offset() >= follower.log_end_offset());
            follower.append_as_follower(&bytes, LeaderEpoch(i32::MAX)).unwrap().wait().unwrap();
        }
        roll_and_compact(&follower);
        assert_eq!(read(&follower, IsolationLevel::ReadCommitted), read(&leader, IsolationLevel::ReadCommitted));
    }
}
