//! Logs that follow the bucket of another log.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::SystemClock;
use taffrail::error::TierProblem;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::tiering::{ObjectStore, PutCondition, RestoreMode, StoreFault};
use taffrail::{Log, Offset, Record, Retention, TopicConfig};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::restore::{
    background_problems, compact_and_swap, compacted_topic, drain, manifest_key, member, numbers, problem,
    read_only_builder, upload_without_markers, uploaded,
};
use crate::support::sample;

fn read_replica(fixture: &Fixture) -> Log {
    read_only_builder(fixture, "/replica").restore_from_store(RestoreMode::ReadReplica).unwrap().0
}

/// Lets the owner upload, and then the replica poll.
fn propagate(fixture: &Fixture, owner: &Log, replica: &Log) {
    fixture.run(owner, 5);
    fixture.run(replica, 2);
    assert_eq!(background_problems(replica), []);
}

#[test]
fn follows_records_and_keeps_its_own_groups_across_restarts() {
    let (fixture, owner) = uploaded(tiered_topic(), 20);
    let replica = read_replica(&fixture);
    let mut consumer = member(&replica);
    assert_eq!(drain(&fixture, &replica, &mut consumer), numbers(0..20));
    let partition = replica.partition((TOPIC, 0)).unwrap();
    let range = partition.range(..);
    append(&owner, 20..50);
    propagate(&fixture, &owner, &replica);
    assert_eq!(range.map(Result::unwrap).count(), 20);
    assert_eq!(drain(&fixture, &replica, &mut consumer), numbers(20..50));
    consumer.commit().unwrap();
    consumer.close().unwrap();
    replica.close().unwrap();

    let replica = read_only_builder(&fixture, "/replica").open().unwrap();
    owner.delete_records((TOPIC, 0), Offset(33)).unwrap();
    propagate(&fixture, &owner, &replica);
    assert_eq!(read_all(&replica), numbers(33..50));

    let (successor, _) = fixture.builder("/new").restore_from_store(RestoreMode::TakeOver).unwrap();
    append(&successor, 50..60);
    propagate(&fixture, &successor, &replica);
    assert_eq!(drain(&fixture, &replica, &mut member(&replica)), numbers(50..60));
}

#[test]
fn follows_changes_to_topics() {
    let (fixture, owner) = uploaded(tiered_topic(), 20);
    let replica = read_replica(&fixture);
    owner.create_topic("other", tiered_topic()).unwrap();
    owner.create_topic("local", TopicConfig::new()).unwrap();
    owner.increase_partitions_to(TOPIC, 2).unwrap();
    let config = tiered_topic().partitions(2).segment_bytes(4096);
    owner.set_topic_config(TOPIC, config.clone()).unwrap();
    owner.producer().open().unwrap().send(TOPIC, Record::new("20").partition(1)).unwrap().wait().unwrap();
    propagate(&fixture, &owner, &replica);
    assert_eq!(replica.list_topics().unwrap(), [TOPIC, "other"]);
    assert_eq!(replica.describe_topic(TOPIC).unwrap().config, config.to_description());
    let mut consumer = member(&replica);
    assert_eq!(drain(&fixture, &replica, &mut consumer).len(), 21);
    consumer.commit().unwrap();
    consumer.close().unwrap();

    owner.delete_topic("other").unwrap();
    owner.delete_topic(TOPIC).unwrap();
    owner.create_topic(TOPIC, tiered_topic()).unwrap();
    append(&owner, 100..130);
    propagate(&fixture, &owner, &replica);
    assert_eq!(replica.list_topics().unwrap(), [TOPIC]);
    assert_eq!(drain(&fixture, &replica, &mut member(&replica)), numbers(100..130));
}

#[test]
fn follows_a_topic_to_its_new_tier() {
    let config = tiered_topic().local_retention_bytes(None).set("remote.log.delete.on.disable", "true").unwrap();
    let (fixture, owner) = uploaded(config.clone(), 20);
    let replica = read_replica(&fixture);
    owner.set_topic_config(TOPIC, config.clone().remote_storage(false)).unwrap();
    owner.set_topic_config(TOPIC, config).unwrap();
    propagate(&fixture, &owner, &replica);
    assert_eq!(read_all(&replica), numbers(0..20));
}

#[test]
fn follows_the_swap_of_a_compacted_topic() {
    let (fixture, owner) = uploaded(compacted_topic(), 100);
    let replica = read_replica(&fixture);
    fixture.run(&replica, 1);
    compact_and_swap(&fixture, &owner);
    // The replica has not polled since, so its manifest lists deleted objects.
    assert_eq!(read_all(&replica), numbers(90..100));
    append(&owner, 100..102);
    propagate(&fixture, &owner, &replica);
    assert_eq!(read_all(&replica), numbers(90..102));
}

#[test]
fn rejects_changes_and_applies_no_retention() {
    let config = tiered_topic().retention(Retention::forever().age(Duration::from_secs(20)));
    let (fixture, _owner) = uploaded(config.clone(), 30);
    let replica = read_replica(&fixture);
    let producer = replica.producer().open().unwrap();
    let problems = [
        problem(producer.send(TOPIC, Record::new("0")).and_then(taffrail::Delivery::wait)),
        problem(replica.delete_records((TOPIC, 0), Offset(30))),
        problem(replica.create_topic("other", TopicConfig::new())),
        problem(replica.set_topic_config(TOPIC, TopicConfig::new().segment_bytes(4096))),
        problem(replica.increase_partitions_to(TOPIC, 2)),
        problem(replica.delete_topic(TOPIC)),
        problem(replica.upload(Duration::ZERO)),
    ];
    assert_eq!(problems, [TierProblem::NotOwner; 7]);
    assert!(!replica.ensure_topic(TOPIC, config).unwrap().created);

    // A transaction ends although the partition accepts no marker.
    let mut transactional = replica.transactional_producer("id").open().unwrap();
    let transaction = transactional.begin().unwrap();
    assert!(transaction.send(TOPIC, Record::new("0")).and_then(taffrail::producer::TransactionDelivery::wait).is_err());
    transaction.abort().unwrap();
    fixture.run(&replica, 40);
    assert_eq!(background_problems(&replica), []);
    assert_eq!(read_all(&replica), numbers(0..30));
}

#[test]
fn transaction_is_decided_before_its_marker_arrives() {
    for commits in [true, false] {
        let (fixture, owner) = uploaded(tiered_topic(), 2);
        let replica = read_replica(&fixture);
        let mut consumer = member(&replica);
        upload_without_markers(&fixture, &owner, commits, || {
            fixture.run(&replica, 2);
            assert_eq!(replica.partition((TOPIC, 0)).unwrap().log_end_offset(), Offset(3));
            assert_eq!(drain(&fixture, &replica, &mut consumer), if commits { vec![0, 1, 100] } else { vec![0, 1] });
        });
        propagate(&fixture, &owner, &replica);
        assert_eq!(drain(&fixture, &replica, &mut consumer), [101]);
    }
}

#[test]
fn reports_a_bad_bucket_and_drops_nothing() {
    let (fixture, owner) = uploaded(tiered_topic(), 10);
    let key = manifest_key(&fixture);
    let old_manifest = fixture.store.get(&key, None).unwrap().unwrap().bytes;
    append(&owner, 10..20);
    fixture.run(&owner, 5);
    let (replica, _) = fixture.builder("/replica").restore_from_store(RestoreMode::ReadReplica).unwrap();
    let assert_reports = |expected| {
        fixture.run(&replica, 20);
        assert!(background_problems(&replica).contains(&expected), "{:?}", replica.background_errors());
        assert_eq!(replica.partition((TOPIC, 0)).unwrap().log_end_offset(), Offset(20));
    };
    fixture.store.put(&key, &[old_manifest], &PutCondition::Always).unwrap();
    assert_reports(TierProblem::Diverged);
    fixture.store.delete(&fixture.store.keys()).unwrap();
    assert_reports(TierProblem::Missing);
    let other = fixture.builder("/other").open().unwrap();
    other.create_topic("other", tiered_topic()).unwrap();
    fixture.run(&other, 5);
    assert_reports(TierProblem::OtherLog);
    fixture.store.intercept(|_| Some(StoreFault::Fail(ErrorKind::TimedOut)));
    assert_reports(TierProblem::Unavailable);
}

#[test]
fn recovers_from_a_crash_or_disk_error_at_any_step_of_a_poll() {
    let (mut fixture, owner) = uploaded(tiered_topic(), 3);
    let original = MemoryStorage::new(2);
    fixture.storage = Arc::new(original.clone());
    read_replica(&fixture).close().unwrap();
    append(&owner, 3..6);
    fixture.run(&owner, 5);
    let open =
        |storage: &MemoryStorage| read_only_builder(&fixture, "/replica").storage(storage.shared()).open().unwrap();

    let counted = original.snapshot();
    let replica = open(&counted);
    let first_step = counted.operation_count();
    fixture.run(&replica, 1);
    for step in sample(first_step..counted.operation_count()) {
        for crashes in [true, false] {
            let storage = original.snapshot();
            let mut replica = open(&storage);
            if crashes {
                storage.crash_at(step);
                fixture.run(&replica, 1);
                replica = open(&storage.crash(step));
                assert_eq!(read_all(&replica)[..3], [0, 1, 2], "step {step}");
            } else {
                storage.fail_at(step, Fault::Io);
            }
            fixture.run(&replica, 3);
            assert_eq!(read_all(&replica), numbers(0..6), "step {step}");
            assert!(replica.recovery_problems().is_empty(), "step {step}: {:?}", replica.recovery_problems());
        }
    }
}

#[test]
fn blocked_reader_wakes_up() {
    let (fixture, owner) = uploaded(tiered_topic(), 0);
    let builder = read_only_builder(&fixture, "/replica").clock(Arc::new(SystemClock)).background_threads(true);
    let (replica, _) = builder.restore_from_store(RestoreMode::ReadReplica).unwrap();
    let mut reader = replica.reader().topics([TOPIC]).open().unwrap();
    std::thread::scope(|scope| {
        let poll = scope.spawn(|| reader.poll(Duration::from_secs(60)).unwrap().len());
        append(&owner, 0..1);
        fixture.run(&owner, 5);
        assert_eq!(poll.join().unwrap(), 1);
    });
}
