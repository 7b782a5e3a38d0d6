//! Roles, leader epochs, commits and durability.
//!
//! `batch(n)` has `n` records. `idempotent_batch` and `transactional` take a sequence number. `encoded_at` takes a
//! batch, its base offset and its leader epoch.

use super::*;
use crate::error::OtherError;
use crate::storage::Fault;

fn is_committed(partition: &Partition, ticket: AppendTicket) -> bool {
    matches!(partition.replication().poll_committed(ticket), Some(Ok(())))
}

fn is_leadership_lost(partition: &Partition, ticket: AppendTicket) -> bool {
    matches!(partition.replication().poll_committed(ticket), Some(Err(Error::Other(OtherError::LeadershipLost { .. }))))
}

#[test]
fn follower_rejects_appends_and_deletions() {
    let partition = follower(PartitionConfig::new());
    replicate(&partition, &encoded_at(idempotent_batch(0), 0, 0)).unwrap();
    partition.replication().update_high_watermark(Offset(1));
    for result in [
        partition.append(&mut batch(1)).map(drop),
        partition.append(&mut idempotent_batch(0)).map(drop),
        partition.seal_and_append(&mut batch(1), AppendOrigin::Coordinator, AppendPreconditions::default()).map(drop),
        append_encoded(&partition, &encoded_at(batch(1), 0, 0)).map(drop),
        end_transaction(&partition, TransactionResult::Aborted),
        partition.delete_records(Offset(1)).map(drop),
        partition.delete_segments_while(|_| true).map(drop),
    ] {
        assert!(matches!(result, Err(Error::NotLeader { .. })), "{result:?}");
    }
    assert_eq!(log_start_and_end(&partition), (0, 1));
}

#[test]
fn replication_methods_are_rejected_on_leader_and_in_public_api() {
    let follower = follower(PartitionConfig::new());
    let leader = leader(PartitionConfig::new());
    let bytes = encoded_at(batch(1), 0, 0);
    for result in [
        follower.truncate_to(Offset(0), TruncateMode::Force).map(drop),
        follower.truncate_as_follower(Offset(0), TruncateMode::Force).map(drop),
        follower.reset_to(Offset(0)),
        follower.append_as_follower(&bytes, LeaderEpoch(0)).map(drop),
        follower.advance_high_watermark(Offset(0)),
        follower.begin_leader_epoch(LeaderEpoch(1)),
        follower.reopen(),
        replicate(&leader, &bytes),
        leader.truncate_whole_batches(Offset(0), TruncateMode::Force).map(drop),
        leader.truncate_fully_and_start_at(Offset(5)),
        leader.retention().follow_log_start_offset(Offset(0)),
    ] {
        assert!(matches!(result, Err(Error::ManagedPartition { .. })), "{result:?}");
    }
}

#[test]
fn replica_never_advances_epoch_or_high_watermark_by_itself() {
    let storage = MemoryStorage::new(1);
    let partition = open_replica(&storage, PartitionConfig::new());
    assert_eq!(partition.log_state().epochs(), []);
    partition.apply_config(PartitionConfig::new().durability(Durability::Sync)).unwrap();
    partition.replication().become_leader(LeaderEpoch(0)).unwrap();
    partition.append(&mut batch(2)).unwrap().wait().unwrap();
    assert_eq!(partition.replication().become_leader(LeaderEpoch(0)).unwrap(), Offset(0));
    assert_eq!(partition.replication().become_leader(LeaderEpoch(3)).unwrap(), Offset(2));
    partition.replication().become_leader(LeaderEpoch(2)).unwrap_err();
    let restarted = open_replica(&storage.crash(1), PartitionConfig::new());
    for state in [partition.log_state(), restarted.log_state()] {
        assert_eq!(state.epochs(), [(LeaderEpoch(0), Offset(0)), (LeaderEpoch(3), Offset(2))]);
        assert_eq!(state.high_watermark, Offset(0));
    }
    assert_eq!(restarted.replication().leading_epoch(), None);
}

#[test]
fn append_in_another_epoch_is_rejected() {
    let partition = follower(PartitionConfig::new());
    let mut batch = batch(1);
    partition.replication().become_leader(LeaderEpoch(3)).unwrap();
    for epoch in [2, 3, 4] {
        let expected = AppendPreconditions::in_epoch(Some(LeaderEpoch(epoch)));
        let result = partition.seal_and_append(&mut batch, AppendOrigin::Coordinator, expected);
        assert_eq!(matches!(result, Err(Error::NotLeader { .. })), epoch != 3);
    }
    assert_eq!(log_start_and_end(&partition), (0, 1));
}

#[test]
fn durable_append_is_not_committed_until_high_watermark_passes() {
    let partition = leader(PartitionConfig::new());
    let tickets =
        [append(&partition, idempotent_batch(0)), append(&partition, idempotent_batch(0)), partition.log_end_ticket()];
    partition.sync().unwrap();
    partition.replication().become_leader(LeaderEpoch(1)).unwrap();
    assert!(tickets.iter().all(|ticket| partition.replication().poll_committed(*ticket).is_none()));
    let writer = partition.inner.writer.lock();
    partition.replication().update_high_watermark(Offset(9));
    assert!(tickets.iter().all(|ticket| is_committed(&partition, *ticket)));
    drop(writer);
    assert!(partition.replication().poll_committed(append(&partition, batch(1))).is_none());
}

#[test]
fn high_watermark_of_later_leader_does_not_commit_append() {
    let partition = leader(PartitionConfig::new().durability(Durability::Auto));
    let committed = append(&partition, batch(1));
    let replaced = append(&partition, batch(1));
    partition.replication().update_high_watermark(Offset(1));
    partition.replication().become_follower();
    partition.truncate_whole_batches(Offset(1), TruncateMode::UncommittedOnly).unwrap();
    replicate(&partition, &encoded_at(batch(1), 1, 1)).unwrap();
    partition.replication().update_high_watermark(Offset(2));
    let as_follower = partition.log_end_ticket();
    assert!(is_leadership_lost(&partition, replaced));
    partition.replication().become_leader(LeaderEpoch(2)).unwrap();
    assert!(
        is_committed(&partition, committed)
            && is_leadership_lost(&partition, replaced)
            && is_leadership_lost(&partition, as_follower)
    );
}

#[test]
fn poisoned_leader_recovers_as_follower() {
    let storage = MemoryStorage::new(1);
    let partition = open_replica(&storage, PartitionConfig::new());
    partition.replication().become_leader(LeaderEpoch(0)).unwrap();
    let ticket = append(&partition, batch(1));
    storage.fail_from(storage.operation_count(), Fault::Io);
    partition.sync().unwrap_err();
    assert!(is_leadership_lost(&partition, ticket));
    storage.clear_faults();
    partition.recover().unwrap();
    partition.replication().update_high_watermark(Offset(1));
    assert!(is_leadership_lost(&partition, ticket) && partition.replication().leading_epoch().is_none());
}

#[test]
fn verification_guard_does_not_outlive_leadership() {
    let partition = leader(PartitionConfig::new());
    partition.with_producers(|state| state.set_verification_guard(ProducerId(1), ProducerEpoch(0)));
    partition.replication().become_follower();
    partition.replication().become_leader(LeaderEpoch(2)).unwrap();
    let result =
        partition.seal_and_append(&mut transactional(0), AppendOrigin::VerifiedClient, AppendPreconditions::default());
    assert!(matches!(result, Err(Error::TransactionAborted)));
}

#[test]
fn sole_replica_syncs_everything_before_next_commit() {
    let storage = MemoryStorage::new(1);
    let requests = Arc::new(FlushRequests::default());
    let context = LogContext {
        flush_listener: Some(Arc::clone(&requests) as _),
        ..context(&storage, /* clean_shutdown */ false)
    };
    let partition =
        builder(&storage, PartitionConfig::new().durability(Durability::Auto)).in_log(context).open().unwrap();
    partition.replication().become_leader(LeaderEpoch(0)).unwrap();
    append(&partition, batch(1));
    partition.roll().unwrap();
    partition.replication().update_high_watermark(Offset(1));
    let ticket = append(&partition, batch(1));
    let operations = storage.operation_count();
    partition.replication().set_sole_replica(true);
    partition.replication().update_high_watermark(Offset(2));
    assert_eq!((storage.operation_count(), requests.0.load(Ordering::Relaxed)), (operations, 1));
    assert_eq!((partition.flusher().state().durable_offset(), partition.high_watermark()), (Offset(0), Offset(1)));
    partition.sync().unwrap();
    assert!(is_committed(&partition, ticket));
    for seed in 0..8 {
        assert_eq!(
            read_offsets(&open_replica(&storage.snapshot().crash(seed), PartitionConfig::new()), TO_LOG_END),
            [0, 1]
        );
    }
    let ticket = append(&partition, batch(1));
    partition.replication().update_high_watermark(Offset(3));
    partition.replication().set_sole_replica(false);
    assert!(is_committed(&partition, ticket));
}

#[test]
fn observer_is_called_after_each_change() {
    let partition = leader(PartitionConfig::new());
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    partition.replication().set_observer(Box::new(move || counter.store(1, Ordering::Relaxed)));
    let was_called = || calls.swap(0, Ordering::Relaxed) > 0;
    append(&partition, batch(1));
    assert!(was_called());
    partition.sync().unwrap();
    assert!(was_called());
    for moves in [true, false] {
        partition.replication().update_high_watermark(Offset(1));
        assert_eq!(was_called(), moves);
    }
    partition.delete_records(partition.high_watermark()).unwrap();
    assert!(was_called());
    partition.close_with_reason(CloseReason::LogClosed).unwrap();
    assert!(was_called());
}

#[test]
fn clean_shutdown_of_log_applies_only_to_first_open() {
    let storage = MemoryStorage::new(1);
    replicate(&open_replica(&storage, PartitionConfig::new()), &encoded_at(batch(1), 0, 0)).unwrap();
    let checkpoints = context(&storage, /* clean_shutdown */ true).checkpoints;
    for is_clean in [true, false] {
        let context =
            LogContext { checkpoints: Arc::clone(&checkpoints), ..context(&storage, /* clean_shutdown */ true) };
        let partition = builder(&storage, PartitionConfig::new()).in_log(context).open().unwrap();
        assert_eq!(partition.recovery().clean_shutdown, is_clean);
    }
}
