//! Appends from, and reads for, clients on other nodes.
//!
//! `batch(n)` has `n` records. `idempotent_batch` and `transactional` take a sequence number. `encoded_at` takes a
//! batch, its base offset and its leader epoch.

use std::time::Duration;

use super::*;
use crate::config::TimestampType;

#[test]
fn invalid_client_batches_are_rejected() {
    let partition = leader(compacted().max_message_bytes(500).max_timestamp_after(Some(Duration::from_secs(1))));
    let valid = encoded_at(idempotent_batch(0), 0, 0);
    let reject = |bytes: &[u8]| append_encoded(&partition, bytes).unwrap_err();
    for len in 0..valid.len() {
        assert!(matches!(reject(&valid[..len]), Error::InvalidBatch { .. }));
    }
    // Skip the base offset, length and leader epoch in the first 16 bytes, which the checksum does not cover.
    for position in 16..valid.len() {
        let mut bytes = valid.clone();
        bytes[position] ^= 1;
        reject(&bytes);
    }
    // Each case overwrites the header field at the given byte position.
    for (case, position, byte) in [
        ("log append time", 22, &[0x08][..]),
        ("control batch", 22, &[0x20]),
        ("delete horizon", 22, &[0x40]),
        ("offset gap", 26, &[1]),
        ("no sequence", 53, &[0xff; 4]),
        ("no records", 60, &[0]),
    ] {
        assert!(matches!(reject(&patched(valid.clone(), position, byte)), Error::InvalidRecord { .. }), "{case}");
    }
    assert!(matches!(reject(&patched(valid.clone(), 64, &[2])), Error::InvalidBatch { .. }), "offset delta");
    assert!(matches!(reject(&valid.repeat(2)), Error::InvalidRecord { .. }));
    assert!(matches!(reject(&encoded_at(batch(100), 0, 0)), Error::BatchTooLarge { .. }));
    let reject_record = |record: Record<'_>| {
        let mut batch = batch(1);
        batch.push(&record).unwrap();
        reject(batch.encode().unwrap())
    };
    assert!(matches!(reject_record(Record::new("v")), Error::NullKey { index: 1 }));
    let late = Record::tombstone("k").timestamp(Timestamp(NOW.0 + 1_001));
    assert!(matches!(reject_record(late), Error::InvalidTimestamp { .. }));
    assert_eq!(log_start_and_end(&partition), (0, 0));
}

#[test]
fn batch_appended_locally_can_be_sent_to_another_leader() {
    for timestamp_type in [TimestampType::CreateTime, TimestampType::LogAppendTime] {
        let [local, remote] = [(); 2].map(|()| leader(PartitionConfig::new().timestamp_type(timestamp_type)));
        let mut batch = idempotent_batch(0);
        batch.push(&Record::new("v").timestamp(Timestamp(NOW.0 + 5))).unwrap();
        for is_retry in [false, true] {
            let first =
                local.seal_and_append(&mut batch, AppendOrigin::Client, AppendPreconditions::default()).unwrap();
            let second = append_encoded(&remote, batch.encode().unwrap()).unwrap();
            assert_eq!(
                (first.duplicate, second.duplicate, first.append_time),
                (is_retry, is_retry, second.append_time)
            );
        }
        let [local, remote] = [local, remote].map(|log| log.read_raw(Offset(0), None, TO_LOG_END).unwrap());
        assert_eq!(local, remote);
    }
}

#[test]
fn remote_read_matches_local_read() {
    let partition = leader(PartitionConfig::new());
    for (sequence, result) in (0..).zip([TransactionResult::Aborted, TransactionResult::Committed]) {
        append(&partition, transactional(sequence));
        append(&partition, batch(2));
        partition.roll().unwrap();
        end_transaction(&partition, result).unwrap();
    }
    append(&partition, transactional(2));
    partition.replication().update_high_watermark(Offset(9));
    let summary = |data: FetchData| {
        let offsets: Vec<_> = data.records().map(|record| record.offset()).collect();
        (offsets, data.next_offset(), data.leader_epoch(), data.high_watermark())
    };
    for level in [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted] {
        for (offset, max_bytes) in (0..=9).flat_map(|offset| [(Offset(offset), 1), (Offset(offset), 1_000)]) {
            let options = ReadOptions::new().isolation_level(level).max_bytes(max_bytes);
            let raw = partition.read_raw(offset, None, options).unwrap();
            let remote = FetchData::from_raw(raw, offset, level, 1_000).unwrap();
            assert_eq!(summary(remote), summary(partition.try_read(offset, options).unwrap()));
        }
    }
    let diverged = partition.read_raw(Offset(12), Some(LeaderEpoch(0)), UNCOMMITTED);
    assert!(matches!(diverged, Err(Error::LogTruncation { divergent_offset: Offset(9), .. })));
}

#[test]
fn invalid_fetched_batch_is_neither_returned_nor_skipped() {
    let decode = |records: Vec<u8>, offset| {
        let next_offset = Offset(5);
        let high_watermark = Offset(5);
        let raw = RawFetch { records: records.into(), next_offset, high_watermark, ..RawFetch::default() };
        FetchData::from_raw(raw, Offset(offset), IsolationLevel::ReadUncommitted, 1_000)
    };
    let batch_at = |base| encoded_at(batch(1), base, 0);
    // A repeated offset, a batch at the high watermark, a truncated batch, a zero record length, and garbage.
    for invalid in
        [batch_at(0), batch_at(5), batch_at(1)[..65].to_vec(), patched(batch_at(1), 61, &[0]), vec![0xff; 80]]
    {
        let fetched = decode([batch_at(0), invalid.clone()].concat(), 0).unwrap();
        assert_eq!((fetched.records().count(), fetched.next_offset()), (1, Offset(1)));
        assert!(matches!(decode(invalid, 1), Err(Error::InvalidBatch { .. })));
    }
}

#[test]
fn timestamp_lookup_follows_isolation_level() {
    let partition = leader(PartitionConfig::new().durability(Durability::Auto));
    let finds = |level| partition.offset_for_timestamp_with(NOW, level).unwrap().is_some();
    append(&partition, transactional(0));
    assert!(!finds(IsolationLevel::ReadUncommitted));
    partition.replication().update_high_watermark(Offset(1));
    assert!(finds(IsolationLevel::ReadUncommitted) && !finds(IsolationLevel::ReadCommitted));
}
