//! Unit tests for sequence validation, transaction tracking and producer expiration.

use super::*;
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::{TransactionResult, marker_batch};

const ID: ProducerId = ProducerId(7);

/// Drives the producer state with batch headers, without storing records.
#[derive(Default)]
struct TestLog {
    producers: ProducerState,
    end: Offset,
    now: Timestamp,
}

/// Returns the header of a batch of `count` records from producer `ID`, with producer epoch `epoch`.
fn batch(epoch: i16, base_sequence: i32, count: u32, transactional: bool, timestamp: i64) -> BatchHeader {
    let mut builder = BatchBuilder::new();
    for _ in 0..count {
        builder.push(&Record::new("v").timestamp(Timestamp(timestamp))).unwrap();
    }
    builder.set_producer(ID, ProducerEpoch(epoch), Sequence(base_sequence));
    builder.set_transactional(transactional);
    *builder.seal(None).unwrap()
}

impl TestLog {
    /// Appends a client batch with sequences `first..=last`.
    fn append_client(&mut self, epoch: i16, first: i32, last: i32) -> Result<Option<DuplicateBatch>> {
        self.append(Some(AppendOrigin::Client), epoch, first, last)
    }

    fn append(
        &mut self,
        origin: Option<AppendOrigin>,
        epoch: i16,
        first: i32,
        last: i32,
    ) -> Result<Option<DuplicateBatch>> {
        let count = (last.wrapping_sub(first) & i32::MAX) + 1;
        self.push(origin, &batch(epoch, first, count.cast_unsigned(), false, 0))
    }

    /// Validates and applies a batch. An `origin` of `None` skips validation, as a follower append does.
    fn push(&mut self, origin: Option<AppendOrigin>, batch: &BatchHeader) -> Result<Option<DuplicateBatch>> {
        let before = self.producers.clone();
        let result = origin.map_or(Ok(None), |origin| self.producers.check_batch(batch, origin));
        assert_eq!(self.producers, before, "validation must not change the state");
        let duplicate = result?;
        if duplicate.is_none() {
            let batch = batch.with_offset_and_epoch(self.end, None);
            assert_eq!(self.producers.apply(&batch, None, self.now), None);
            self.end = batch.next_offset();
        }
        Ok(duplicate)
    }

    fn append_marker(&mut self, epoch: i16, result: TransactionResult) -> Option<AbortedTransaction> {
        let marker = EndTxnMarker {
            result,
            producer_id: ID,
            producer_epoch: ProducerEpoch(epoch),
            coordinator_epoch: 3,
            timestamp: Timestamp(0),
        };
        let header = BatchHeader::parse(&marker_batch(&marker)).unwrap().with_offset_and_epoch(self.end, None);
        self.end = header.next_offset();
        let control = match result {
            TransactionResult::Committed => ControlRecord::Commit { coordinator_epoch: 3 },
            TransactionResult::Aborted => ControlRecord::Abort { coordinator_epoch: 3 },
        };
        self.producers.apply(&header, Some(control), self.now)
    }
}

fn is_out_of_order(result: &Result<Option<DuplicateBatch>>, expected_sequence: i32, found_sequence: i32) -> bool {
    let expected_sequence = Sequence(expected_sequence);
    let found_sequence = Sequence(found_sequence);
    matches!(result, Err(Error::OutOfOrderSequence { producer_id: ID, expected, found })
        if *expected == expected_sequence && *found == found_sequence)
}

fn is_fenced(result: &Result<Option<DuplicateBatch>>, current_epoch: i16) -> bool {
    matches!(result, Err(Error::ProducerFenced { producer_id: ID, current, .. }) if current.0 == current_epoch)
}

fn is_new(result: &Result<Option<DuplicateBatch>>) -> bool {
    matches!(result, Ok(None))
}

fn duplicate_offsets(result: Result<Option<DuplicateBatch>>) -> Range<u64> {
    let duplicate = result.unwrap().unwrap().offsets;
    duplicate.start.0..duplicate.end.0
}

#[test]
fn validates_sequences_and_epochs() {
    let mut log = TestLog::default();
    assert!(is_new(&log.append_client(0, 5, 6)), "an unknown producer can start at any sequence");
    assert!(is_new(&log.append_client(0, 7, 7)));
    assert!(is_out_of_order(&log.append_client(0, 9, 9), 8, 9));
    assert_eq!(
        duplicate_offsets(log.append_client(0, 7, 7)),
        2..3,
        "duplicates are detected before the sequence check"
    );
    assert!(is_out_of_order(&log.append_client(0, 6, 7), 8, 6), "an overlapping batch is not a duplicate");
    assert!(is_out_of_order(&log.append_client(1, 3, 3), 0, 3), "a new epoch must start at sequence 0");
    assert!(is_new(&log.append_client(1, 0, 1)));
    assert!(is_fenced(&log.append_client(0, 8, 8), 1));
    assert!(is_fenced(&log.append_client(0, 7, 7), 1), "batches from an older epoch are not deduplicated");
    assert!(is_new(&log.append(None, 1, 50, 51)), "follower appends are not validated");
    assert!(
        is_new(&log.append(Some(AppendOrigin::Coordinator), 1, 0, 0)),
        "coordinator appends skip the sequence check"
    );
    let last = log.producers.entries.get(&ID).and_then(|entry| entry.recent_batches.last().copied()).unwrap();
    assert_eq!(last.last_sequence, Some(Sequence(0)));
    assert!(is_fenced(&log.append(Some(AppendOrigin::Coordinator), 0, 0, 0), 1), "coordinator appends check the epoch");
    assert!(is_new(&log.append(Some(AppendOrigin::Coordinator), 1, 0, 0)), "coordinator appends are not deduplicated");
}

#[test]
fn sequences_wrap_around() {
    let mut log = TestLog::default();
    assert!(is_new(&log.append_client(0, i32::MAX - 1, i32::MAX - 1)));
    assert!(is_new(&log.append_client(0, i32::MAX, 1)), "the sequence wraps within the batch");
    assert!(is_new(&log.append_client(0, 2, 2)));
    assert_eq!(duplicate_offsets(log.append_client(0, i32::MAX, 1)), 1..4);
    let mut log = TestLog::default();
    assert!(is_new(&log.append_client(0, i32::MAX, i32::MAX)));
    assert!(is_out_of_order(&log.append_client(0, 1, 1), 0, 1));
    assert!(is_new(&log.append_client(0, 0, 0)));
}

#[test]
fn detects_duplicates_of_last_five_batches() {
    let mut log = TestLog::default();
    for sequence in 0..6 {
        assert!(is_new(&log.append_client(0, sequence, sequence)));
    }
    assert!(is_out_of_order(&log.append_client(0, 0, 0), 6, 0));
    for sequence in 1..6_u32 {
        let offset = u64::from(sequence);
        assert_eq!(
            duplicate_offsets(log.append_client(0, sequence.cast_signed(), sequence.cast_signed())),
            offset..offset + 1
        );
    }
}

#[test]
fn marker_with_newer_epoch_resets_sequence() {
    let mut log = TestLog::default();
    assert!(is_new(&log.push(Some(AppendOrigin::Client), &batch(0, 0, 3, /* transactional */ true, 0))));
    let result = log.append_client(0, 3, 3);
    assert!(matches!(result, Err(Error::InvalidTransactionState { .. })), "{result:?}");
    let aborted = log.append_marker(1, TransactionResult::Aborted).unwrap();
    let expected = AbortedTransaction {
        producer_id: ID,
        first_offset: Offset(0),
        last_offset: Offset(3),
        last_stable_offset: Offset(4),
    };
    assert_eq!(aborted, expected);
    assert!(is_out_of_order(&log.append_client(1, 3, 3), 0, 3));
    assert_eq!(
        log.producers.last_records().get(&ID),
        Some(&LastRecord { epoch: ProducerEpoch(1), last_data_offset: None }),
        "the new epoch has only a marker"
    );
    assert!(is_new(&log.append_client(1, 0, 0)));
    assert_eq!(log.producers.last_records().get(&ID).and_then(|last| last.last_data_offset), Some(Offset(4)));
}

const HOUR: i64 = 3_600_000;
const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn expiration_uses_later_of_record_and_local_time() {
    let mut log = TestLog { now: Timestamp(100 * HOUR), ..TestLog::default() };
    // A record with an old timestamp expires by its append time.
    log.push(None, &batch(0, 0, 1, /* transactional */ false, 5)).unwrap();
    assert_eq!(log.producers.expire(Timestamp(124 * HOUR - 1), DAY, None), 0);
    let mut copy = log.producers.clone();
    assert_eq!(copy.expire(Timestamp(124 * HOUR), DAY, None), 1);
    assert!(
        is_new(&copy.check_batch(&batch(0, 77, 1, /* transactional */ false, 5), AppendOrigin::Client)),
        "an expired producer can use any sequence"
    );
    // Unless more is known, a loaded producer may have written just before.
    log.producers.reset_last_seen(Timestamp(123 * HOUR));
    assert_eq!(log.producers.expire(Timestamp(147 * HOUR - 1), DAY, None), 0);
    // A record with a future timestamp expires by that timestamp.
    log.push(None, &batch(0, 1, 1, /* transactional */ false, 200 * HOUR)).unwrap();
    assert_eq!(log.producers.expire(Timestamp(224 * HOUR - 1), DAY, None), 0);
    assert_eq!(log.producers.expire(Timestamp(224 * HOUR), DAY, None), 1);
}

#[test]
fn open_transaction_prevents_expiration() {
    let mut log = TestLog::default();
    log.push(None, &batch(0, 0, 1, /* transactional */ true, 0)).unwrap();
    assert_eq!(log.producers.expire(Timestamp(1_000 * HOUR), DAY, None), 0);
    log.now = Timestamp(1_000 * HOUR);
    assert_eq!(log.append_marker(0, TransactionResult::Committed), None);
    assert_eq!(log.producers.expire(Timestamp(1_023 * HOUR), DAY, None), 0);
    assert_eq!(log.producers.expire(Timestamp(1_024 * HOUR), DAY, None), 1);
}

#[test]
fn producer_entry_is_small() {
    assert!(size_of::<(ProducerId, ProducerStateEntry)>() < 400, "{}", size_of::<(ProducerId, ProducerStateEntry)>());
}

#[test]
fn newer_epoch_cannot_join_open_transaction() {
    let mut log = TestLog::default();
    assert!(is_new(&log.push(Some(AppendOrigin::Client), &batch(0, 0, 1, /* transactional */ true, 0))));
    for origin in [AppendOrigin::Client, AppendOrigin::VerifiedClient, AppendOrigin::Coordinator] {
        log.producers.set_verification_guard(ID, ProducerEpoch(1));
        let result = log.push(Some(origin), &batch(1, 0, 1, /* transactional */ true, 0));
        assert!(matches!(result, Err(Error::InvalidTransactionState { .. })), "{origin:?}: {result:?}");
    }
    log.append_marker(1, TransactionResult::Aborted).unwrap();
    assert!(is_new(&log.push(Some(AppendOrigin::Client), &batch(1, 0, 1, /* transactional */ true, 0))));
}

#[test]
fn opening_transaction_requires_verification_guard() {
    let mut log = TestLog::default();
    let is_rejected = |log: &mut TestLog, epoch: i16, first: i32| {
        let result = log.push(Some(AppendOrigin::VerifiedClient), &batch(epoch, first, 1, /* transactional */ true, 0));
        matches!(result, Err(Error::TransactionAborted))
    };
    assert!(is_rejected(&mut log, 0, 0), "no guard is set");
    log.producers.set_verification_guard(ID, ProducerEpoch(0));
    assert!(is_rejected(&mut log, 1, 0), "the guard is for another epoch");
    assert!(is_new(&log.push(Some(AppendOrigin::VerifiedClient), &batch(0, 0, 1, /* transactional */ true, 0))));
    log.producers.clear_verification_guard(ID, ProducerEpoch(0));
    assert!(
        is_new(&log.push(Some(AppendOrigin::VerifiedClient), &batch(0, 1, 1, /* transactional */ true, 0))),
        "an open transaction needs no guard"
    );
    log.append_marker(0, TransactionResult::Committed);
    assert!(is_rejected(&mut log, 0, 2), "the transaction has ended");
    assert!(
        is_new(&log.push(Some(AppendOrigin::VerifiedClient), &batch(0, 2, 1, /* transactional */ false, 0))),
        "a non-transactional batch needs no guard"
    );
    assert!(
        is_new(&log.push(Some(AppendOrigin::Client), &batch(0, 3, 1, /* transactional */ true, 0))),
        "an application-managed transaction needs no guard"
    );
}

/// Each transaction has its own epoch, so an epoch change without a marker shows that the marker was lost.
#[test]
fn transaction_with_lost_marker_is_aborted() {
    let aborted = |first: u64, last: u64, stable: u64| {
        let first_offset = Offset(first);
        let last_offset = Offset(last);
        let last_stable_offset = Offset(stable);
        Some(AbortedTransaction { producer_id: ID, first_offset, last_offset, last_stable_offset })
    };
    let mut log = TestLog::default();
    assert!(is_new(&log.push(None, &batch(0, 0, 2, /* transactional */ true, 0))));
    let next = batch(1, 0, 1, /* transactional */ true, 0).with_offset_and_epoch(Offset(5), None);
    assert_eq!(
        log.producers.apply(&next, None, Timestamp(0)),
        aborted(0, 5, 5),
        "the next transaction aborts the open one"
    );
    log.end = Offset(6);
    assert_eq!(log.append_marker(2, TransactionResult::Committed), None, "the second transaction commits");
    assert_eq!(log.producers.update_last_stable(log.end), Offset(7));

    assert!(is_new(&log.push(None, &batch(2, 0, 1, /* transactional */ true, 0))));
    log.end = Offset(9);
    assert_eq!(
        log.append_marker(4, TransactionResult::Committed),
        aborted(7, 9, 10),
        "a later transaction's commit aborts the open one"
    );
    let non_transactional = batch(4, 0, 1, /* transactional */ false, 0);
    assert!(is_new(&log.push(None, &non_transactional)));
    assert!(is_new(&log.push(None, &batch(4, 1, 1, /* transactional */ true, 0))));
    let non_transactional = batch(5, 0, 1, /* transactional */ false, 0).with_offset_and_epoch(Offset(20), None);
    assert_eq!(log.producers.apply(&non_transactional, None, Timestamp(0)), aborted(11, 20, 21));
}

#[test]
fn commit_must_match_open_transaction() {
    let mut log = TestLog::default();
    assert!(is_new(&log.push(None, &batch(3, 0, 1, /* transactional */ true, 0))));
    let check = |log: &TestLog, epoch: i16, result: TransactionResult, version| {
        let producer_id = ID;
        let producer_epoch = ProducerEpoch(epoch);
        let marker =
            EndTxnMarker { result, producer_id, producer_epoch, coordinator_epoch: 3, timestamp: Timestamp(0) };
        log.producers.check_marker(&marker, version)
    };
    let versions = [TransactionVersion::V1, TransactionVersion::V2];
    for version in versions {
        let result = check(&log, 5, TransactionResult::Committed, version);
        assert!(matches!(result, Err(Error::InvalidTransactionState { .. })), "{version:?}: {result:?}");
        assert!(matches!(check(&log, 4, TransactionResult::Committed, version), Ok(MarkerStatus::New)), "{version:?}");
        assert!(matches!(check(&log, 5, TransactionResult::Aborted, version), Ok(MarkerStatus::New)), "{version:?}");
    }
    log.append_marker(4, TransactionResult::Committed);
    assert!(
        versions
            .iter()
            .all(|version| matches!(check(&log, 9, TransactionResult::Committed, *version), Ok(MarkerStatus::New))),
        "any newer epoch is accepted without an open transaction"
    );
}

/// A fenced producer's failed verification must not affect its successor.
#[test]
fn stale_epoch_cannot_clear_newer_guard() {
    let mut producers = ProducerState::default();
    let can_open = |producers: &ProducerState, epoch: i16| {
        producers.check_batch(&batch(epoch, 0, 1, /* transactional */ true, 0), AppendOrigin::VerifiedClient).is_ok()
    };
    producers.set_verification_guard(ID, ProducerEpoch(4));
    producers.set_verification_guard(ID, ProducerEpoch(2));
    assert!(can_open(&producers, 4) && !can_open(&producers, 2));
    producers.clear_verification_guard(ID, ProducerEpoch(2));
    assert!(can_open(&producers, 4));
    producers.clear_verification_guard(ID, TransactionVersion::V2.max_ended_epoch(ProducerEpoch(4)));
    assert!(can_open(&producers, 4), "the previous transaction's marker keeps the guard");
    producers.clear_verification_guard(ID, TransactionVersion::V2.max_ended_epoch(ProducerEpoch(5)));
    assert!(!can_open(&producers, 4), "the transaction's own marker clears the guard");
}
