//! Sending, back-pressure, transactions and shutdown.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::ManualClock;
use taffrail::producer::BufferFullPolicy;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Error, Log, Offset, Record, TopicConfig};

use super::executor::{IS_EXECUTOR, Task, block_on, on_executor, poll_once};
use super::fixture::Fixture;
use crate::support::wait_until;

const HOUR: Duration = Duration::from_secs(3600);

in_every_setup!(
    tokio_tasks_send_and_consume_in_order,
    send_waits_for_memory_and_keeps_order,
    unawaited_record_is_written_when_its_linger_time_expires,
    lingering_batches_are_flushed_to_free_memory,
    futures_do_not_block_while_the_disk_is_stalled,
    aborted_batches_never_join_the_next_transaction,
    transactions_copy_a_topic_exactly_once,
    transaction_with_input_from_before_a_reset_aborts,
    closing_the_log_completes_every_future,
    send_follows_topic_changes,
    every_task_learns_of_its_own_failure,
    clone_that_only_flushes_names_the_remedy_for_an_old_failure,
    close_finishes_a_commit_in_progress,
);

#[test]
fn futures_work_on_the_real_file_system() {
    let fixture = Fixture::on_disk();
    tokio_tasks_send_and_consume_in_order(&fixture);
    transactions_copy_a_topic_exactly_once(&fixture);
    futures_do_not_block_while_the_disk_is_stalled(&fixture);
}

#[test]
fn fixture_detects_a_blocking_call_on_the_executor() {
    let fixture = Fixture::on_disk();
    let topic = fixture.create_topic(1);
    let producer = fixture.log.producer().linger(HOUR).open().unwrap();
    producer.send(&topic, Record::new("a")).unwrap().wait().unwrap();
    block_on(async { fixture.log.partition((&topic, 0)).unwrap().roll().unwrap() });
    assert!(fixture.take_violations().iter().any(|operation| operation.contains("Create")));
}

fn tokio_tasks_send_and_consume_in_order(fixture: &Fixture) {
    const TASKS: usize = 200;
    const RECORDS_PER_TASK: usize = 3;
    let log = fixture.log.clone();
    let topic = fixture.create_topic(3);
    let group = fixture.new_name();
    let service = async move {
        let producer = log.producer().batch_size(200).open_async().await.unwrap();
        let publish = |task: usize| {
            let producer = producer.clone();
            let topic = topic.clone();
            tokio::spawn(async move {
                for index in 0..RECORDS_PER_TASK {
                    let key = task.to_string();
                    let value = index.to_string();
                    producer.send(&topic, Record::new(&value).key(&key)).await.unwrap().await.unwrap();
                }
            })
        };
        let tasks: Vec<_> = (0..TASKS).map(publish).collect();
        let mut consumer = log.consumer(group).subscribe([topic]).open_async().await.unwrap();
        let mut received = [0; TASKS];
        for _ in 0..TASKS * RECORDS_PER_TASK {
            let record = consumer.recv().await.unwrap();
            let task: usize = str::from_utf8(record.key().unwrap()).unwrap().parse().unwrap();
            assert_eq!(record.value_str().unwrap(), received[task].to_string());
            received[task] += 1;
        }
        for task in tasks {
            task.await.unwrap();
        }
        consumer.commit().await.unwrap();
        consumer.close().await.unwrap();
        producer.close().await.unwrap();
    };
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).on_thread_start(|| IS_EXECUTOR.set(true)).build().unwrap();
    block_on(runtime.spawn(service)).unwrap();
}

fn send_waits_for_memory_and_keeps_order(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let values = (0..500).map(|index| index.to_string()).collect::<Vec<_>>();
    block_on(async {
        let producer = fixture.log.producer().batch_size(100).buffer_memory(800).open_async().await.unwrap();
        let mut deliveries = Vec::new();
        for value in &values {
            deliveries.push(producer.send(&topic, Record::new(value)).await.unwrap());
        }
        for (index, delivery) in (0..).zip(deliveries) {
            assert_eq!(delivery.await.unwrap().offset.0, index);
        }
    });
    assert_eq!(fixture.values(&topic), values);
}

fn unawaited_record_is_written_when_its_linger_time_expires(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    block_on(async {
        let producer = fixture.log.producer().linger(Duration::from_millis(1)).open_async().await.unwrap();
        let mut reader = fixture.log.reader().topics([&topic]).open_async().await.unwrap();
        drop(producer.send(&topic, Record::new("a")).await.unwrap());
        assert_eq!(reader.recv().await.unwrap().value_str(), Some("a"));
    });
}

fn lingering_batches_are_flushed_to_free_memory(fixture: &Fixture) {
    let topic = fixture.create_topic(4);
    let builder = fixture.log.producer().linger(HOUR).batch_size(100).buffer_memory(200);
    block_on(async {
        let producer = builder.buffer_full_policy(BufferFullPolicy::Block(HOUR)).open_async().await.unwrap();
        for index in 0..12 {
            drop(producer.send(&topic, Record::new("a").partition(index % 4)).await.unwrap());
        }
        producer.close().await.unwrap();
    });
    assert_eq!(fixture.values(&topic), ["a"; 3]);
}

/// While their syncs are stalled, background threads hold the producer's send lock, the partition's writer lock and the
/// coordinators' locks. A future or a destructor that needed one of these locks would hang the test.
fn futures_do_not_block_while_the_disk_is_stalled(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.create_topic(1);
    let input = fixture.topic_with_records(2);
    let mut producer = block_on(log.producer().batch_size(100).open_async()).unwrap();
    let mut transactional = block_on(log.transactional_producer(fixture.new_name()).open_async()).unwrap();
    let transaction = block_on(transactional.begin()).unwrap();
    let mut member = block_on(log.consumer(fixture.new_name()).subscribe([&input]).open_async()).unwrap();
    block_on(member.recv()).unwrap();
    let joining = log.consumer(fixture.new_name()).subscribe([&input]).auto_commit(Duration::ZERO);
    let mut joining = block_on(joining.open_async()).unwrap();

    let stall = fixture.stall_syncs();
    let syncs_before = fixture.started_syncs();
    let mut first = producer.try_send(&topic, Record::new("a")).unwrap();
    assert!(poll_once(&mut first).is_none());
    wait_until("a sync stalls", || fixture.started_syncs() > syncs_before);
    for _ in 1..100 {
        drop(block_on(producer.send(&topic, Record::new("a"))).unwrap());
        block_on(transaction.send(&input, Record::new(&[b'a'; 1000]))).unwrap();
    }
    assert!(poll_once(producer.flush()).is_none());
    // These futures must not block. Their results do not matter.
    let _ = poll_once(transaction.commit());
    let _ = poll_once(member.commit());
    let _ = poll_once(joining.poll());
    let _ = poll_once(log.producer().open_async());
    let _ = poll_once(log.transactional_producer(fixture.new_name()).open_async());
    let mut last = producer.try_send(&topic, Record::new("a")).unwrap();
    assert!(poll_once(&mut last).is_none());
    on_executor(|| drop((producer, transactional, member, joining)));

    drop(stall);
    assert_eq!([first, last].map(|delivery| block_on(delivery).unwrap().offset.0), [0, 100]);
}

#[test]
fn send_times_out_without_memory() {
    check_send_timeout(&Fixture::standalone());
    check_send_timeout(&Fixture::remote_leader());
}

fn check_send_timeout(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    for policy in [BufferFullPolicy::Fail, BufferFullPolicy::Block(Duration::from_millis(5))] {
        let builder = fixture.log.producer().batch_size(100).buffer_memory(100).buffer_full_policy(policy);
        let producer = block_on(builder.open_async()).unwrap();
        let stall = fixture.stall_syncs();
        let syncs_before = fixture.started_syncs();
        assert!(poll_once(producer.try_send(&topic, Record::new("a")).unwrap()).is_none());
        wait_until("a sync stalls", || fixture.started_syncs() > syncs_before);
        // An append may succeed during the stall, but one that rolls the segment has to wait for the stalled sync. From
        // then on no batch is freed, so the producer runs out of memory.
        let mut results = (0..1000).map(|_| block_on(producer.send(&topic, Record::new(&[b'a'; 30]))));
        assert!(matches!(results.find_map(Result::err), Some(Error::BufferExhausted { .. })));
        drop(stall);
        block_on(producer.close()).unwrap();
    }
}

/// With a batch size of 1, every batch is full at once. The producer's thread may therefore still be appending it when
/// the transaction is dropped, which aborts the transaction.
fn aborted_batches_never_join_the_next_transaction(fixture: &Fixture) {
    const ROUNDS: usize = 40;
    let topic = fixture.create_topic(1);
    block_on(async {
        let builder = fixture.log.transactional_producer(fixture.new_name()).batch_size(1);
        let mut producer = builder.open_async().await.unwrap();
        for _ in 0..ROUNDS {
            let transaction = producer.begin().await.unwrap();
            transaction.send(&topic, Record::new("aborted")).await.unwrap();
            drop(transaction);
            let transaction = producer.begin().await.unwrap();
            transaction.send(&topic, Record::new("committed")).await.unwrap();
            transaction.commit().await.unwrap();
        }
    });
    assert_eq!(fixture.values(&topic), ["committed"; ROUNDS]);
}

fn transactions_copy_a_topic_exactly_once(fixture: &Fixture) {
    let input = fixture.topic_with_records(6);
    let output = fixture.create_topic(1);
    let name = fixture.new_name();
    block_on(async {
        let mut consumer =
            fixture.log.consumer(&name).subscribe([&input]).max_poll_records(1).open_async().await.unwrap();
        let mut producer = fixture.log.transactional_producer(&name).open_async().await.unwrap();
        for commits in [true, true, false, true, true, false, true, true] {
            let mut transaction = consumer.begin_transaction(&mut producer).await.unwrap();
            for record in transaction.poll().await.unwrap() {
                transaction.send(&output, Record::from(&record)).await.unwrap().await.unwrap();
            }
            if commits {
                transaction.commit().await.unwrap();
            } else {
                transaction.abort().await.unwrap();
            }
        }
    });
    assert_eq!(fixture.values(&output), fixture.values(&input));
}

fn transaction_with_input_from_before_a_reset_aborts(fixture: &Fixture) {
    let input = fixture.topic_with_records(2);
    let output = fixture.create_topic(1);
    let name = fixture.new_name();
    let mut consumer =
        block_on(fixture.log.consumer(&name).subscribe([&input]).max_poll_records(1).open_async()).unwrap();
    let mut producer = block_on(fixture.log.transactional_producer(&name).open_async()).unwrap();
    for is_reset in [true, false] {
        let mut transaction = block_on(consumer.begin_transaction(&mut producer)).unwrap();
        for record in block_on(transaction.poll()).unwrap() {
            drop(block_on(transaction.send(&output, Record::from(&record))).unwrap());
        }
        if is_reset {
            fixture.log.reset_running_group(&name, input.as_str(), OffsetResetTarget::Offset(Offset(1))).unwrap();
            assert!(matches!(block_on(transaction.commit()), Err(Error::OffsetsReset { .. })));
        } else {
            block_on(transaction.commit()).unwrap();
        }
    }
    assert_eq!(fixture.values(&output), fixture.values(&input)[1..]);
}

fn closing_the_log_completes_every_future(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.create_topic(1);
    let mut producer = block_on(log.producer().linger(HOUR).open_async()).unwrap();
    let mut transactional = block_on(log.transactional_producer("id").open_async()).unwrap();
    let delivery = producer.try_send(&topic, Record::new("a")).unwrap();
    log.clone().close().unwrap();

    block_on(delivery).unwrap();
    assert!(matches!(block_on(producer.send(&topic, Record::new("b"))), Err(Error::Closed { .. })));
    assert!(matches!(block_on(producer.flush()), Ok(()) | Err(Error::Closed { .. })));
    assert!(matches!(block_on(transactional.begin()), Err(Error::Closed { .. })));
    assert!(matches!(block_on(log.producer().open_async()), Err(Error::Closed { .. })));
}

fn close_finishes_a_commit_in_progress(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.create_topic(2);
    let mut producer = block_on(log.transactional_producer("committing").open_async()).unwrap();
    let mut idle = block_on(log.transactional_producer("idle").open_async()).unwrap();
    let transaction = block_on(producer.begin()).unwrap();
    for partition in 0..2 {
        block_on(transaction.send(&topic, Record::new("a").partition(partition))).unwrap();
    }
    let stall = fixture.stall_syncs();
    let mut commit = Box::pin(transaction.commit());
    assert!(poll_once(&mut commit).is_none());
    std::thread::scope(|scope| {
        scope.spawn(|| log.clone().close().unwrap());
        wait_until("the close rejects transactions", || block_on(idle.begin()).is_err());
        assert!(matches!(log.producer().open(), Err(Error::Closed { .. })));
        drop(stall);
    });
    block_on(commit).unwrap();
}

#[test]
fn close_aborts_a_dropped_transaction() {
    let storage = MemoryStorage::new(1);
    for round in 1..=5 {
        let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
        log.ensure_topic("t", TopicConfig::new()).unwrap();
        let mut producer = block_on(log.transactional_producer(round.to_string()).open_async()).unwrap();
        let transaction = block_on(producer.begin()).unwrap();
        block_on(block_on(transaction.send("t", Record::new("aborted"))).unwrap()).unwrap();
        log.producer().open().unwrap().send("t", Record::new("later")).unwrap().wait().unwrap();
        drop(transaction);
        drop(producer);
        log.close().unwrap();

        let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
        assert_eq!(log.reader().topics(["t"]).open().unwrap().try_poll().unwrap().len(), round);
    }
}

fn send_follows_topic_changes(fixture: &Fixture) {
    let log = &fixture.log;
    let topic = fixture.create_topic(1);
    let producer = block_on(log.producer().linger(HOUR).open_async()).unwrap();
    let lost = producer.try_send(&topic, Record::new("a")).unwrap();
    log.delete_topic(&topic).unwrap();
    assert!(matches!(block_on(producer.send(&topic, Record::new("b"))), Err(Error::UnknownTopic { .. })));
    log.create_topic(&topic, TopicConfig::new()).unwrap();
    drop(block_on(producer.send(&topic, Record::new("c"))).unwrap());
    assert!(matches!(block_on(lost), Err(Error::UnknownTopic { .. })));
    assert!(matches!(block_on(producer.close()), Err(Error::UnknownTopic { .. })));
    assert_eq!(fixture.values(&topic), ["c"]);
}

fn every_task_learns_of_its_own_failure(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let shared = block_on(fixture.log.producer().linger(HOUR).open_async()).unwrap();
    let [mut first, mut second, closed] = [(); 3].map(|()| shared.clone());
    let _deliveries = [&first, &second, &closed].map(|producer| producer.try_send(&topic, Record::new("a")).unwrap());
    fixture.log.delete_topic(&topic).unwrap();
    block_on(async {
        first.flush().await.unwrap_err();
        second.flush().await.unwrap_err();
        closed.close().await.unwrap_err();
        second.flush().await.expect_err("the record is still lost");
    });
}

#[test]
fn tasks_that_share_a_handle_learn_of_their_failures() {
    for uses_temporary_clones in [false, true] {
        let log = Log::builder("/log").storage(MemoryStorage::new(1).shared()).open().unwrap();
        log.create_topic("deleted", TopicConfig::new()).unwrap();
        log.create_topic("kept", TopicConfig::new()).unwrap();
        let mut shared = block_on(log.producer().linger(HOUR).open_async()).unwrap();
        let mut run = |task: &Task, topic: Option<&str>| {
            let mut clone = shared.clone();
            let producer = if uses_temporary_clones { &mut clone } else { &mut shared };
            match topic {
                Some(topic) => task.block_on(producer.send(topic, Record::new("a"))).map(drop),
                None => task.block_on(producer.flush()),
            }
        };
        let tasks = [(); 3].map(|()| Task::new());
        for task in &tasks {
            run(task, Some("deleted")).unwrap();
        }
        log.delete_topic("deleted").unwrap();
        // Each task finishes its retry before the next one flushes.
        for task in &tasks {
            assert!(matches!(run(task, None), Err(Error::UnknownTopic { .. })));
            run(task, Some("kept")).unwrap();
            run(task, None).unwrap();
        }
    }
}

fn clone_that_only_flushes_names_the_remedy_for_an_old_failure(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let shared = block_on(fixture.log.producer().linger(HOUR).open_async()).unwrap();
    let _delivery = shared.try_send(&topic, Record::new("a")).unwrap();
    fixture.log.delete_topic(&topic).unwrap();
    assert!(matches!(block_on(shared.clone().flush()), Err(Error::UnknownTopic { .. })));
    let error = block_on(shared.clone().flush()).unwrap_err();
    assert!(error.to_string().contains("send through the clone"), "{error}");
}

/// This test fails to compile if a statement that looks finished gets no warning, or one in a transaction gets one.
#[test]
#[deny(unused_must_use, unfulfilled_lint_expectations)]
fn single_await_is_a_warning_except_in_a_transaction() -> taffrail::Result<()> {
    let fixture = Fixture::standalone();
    let topic = fixture.create_topic(1);
    block_on(async {
        let mut appender = fixture.log.appender((&topic, 0)).open_async().await?;
        let producer = fixture.log.producer().open_async().await?;
        #[expect(unused_must_use)]
        appender.append(&[Record::new("a")]).await?;
        #[expect(unused_must_use)]
        producer.send(&topic, Record::new("b")).await?;
        #[expect(unused_must_use)]
        producer.try_send(&topic, Record::new("c"))?;

        let mut transactional = fixture.log.transactional_producer("id").open_async().await?;
        let transaction = transactional.begin().await?;
        transaction.send(&topic, Record::new("d")).await?;
        transaction.commit().await
    })
}

#[test]
fn acknowledged_record_survives_power_loss_and_a_failed_sync_is_reported() {
    let storage = MemoryStorage::new(1);
    let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let mut producer = block_on(log.producer().open_async()).unwrap();
    block_on(producer.try_send("t", Record::new("a")).unwrap()).unwrap();
    for seed in 0..10 {
        let recovered = Log::builder("/log").storage(storage.crash(seed).shared()).open().unwrap();
        assert_eq!(recovered.reader().topics(["t"]).open().unwrap().try_poll().unwrap().iter().count(), 1);
    }
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    assert!(block_on(producer.try_send("t", Record::new("b")).unwrap()).is_err());
    assert!(block_on(producer.flush()).is_err());
}

#[test]
fn producer_thread_syncs_its_backlog_before_it_appends_more() {
    for (max_unsynced_bytes, expected_syncs) in [(0, 9), (usize::MAX, 0)] {
        let storage = MemoryStorage::new(1);
        let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
        log.create_topic("t", TopicConfig::new().partitions(1).flush_interval(HOUR)).unwrap();
        let builder = log.producer().batch_size(1).max_unsynced_bytes(max_unsynced_bytes);
        let producer = block_on(builder.open_async()).unwrap();
        storage.record_history();
        for _ in 0..10 {
            let _delivery = block_on(producer.send("t", Record::new("a"))).unwrap();
        }
        let partition = log.partition(("t", 0)).unwrap();
        wait_until("all records are appended", || partition.log_end_offset().0 == 10);
        let mut syncs = storage.history();
        syncs.retain(|operation| {
            operation.kind == OperationKind::Sync && operation.path.ends_with("t-0/00000000000000000000.log")
        });
        assert_eq!(syncs.len(), expected_syncs);
    }
}

#[test]
fn opening_fails_without_background_threads() {
    let log = Log::builder("/log").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let errors = [
        poll_once(log.producer().open_async()).unwrap().unwrap_err(),
        poll_once(log.transactional_producer("id").open_async()).unwrap().unwrap_err(),
        poll_once(log.consumer("g").subscribe(["t"]).open_async()).unwrap().unwrap_err(),
        poll_once(log.reader().topics(["t"]).open_async()).unwrap().unwrap_err(),
    ];
    for error in errors {
        let expected = "invalid setting background_threads: must be enabled to use futures or delivery callbacks";
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn transaction_gets_the_poll_interval_of_its_consumer() {
    let clock = Arc::new(ManualClock::default());
    let log = Log::builder("/log").storage(MemoryStorage::new(1).shared()).clock(clock.clone()).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    block_on(async {
        let mut consumer = log.consumer("g").assign([("t", 0)]).max_poll_interval(2 * HOUR).open_async().await.unwrap();
        let mut producer = log.transactional_producer("id").open_async().await.unwrap();
        for (handler_time, is_in_time) in [(HOUR, true), (2 * HOUR, false)] {
            let transaction = consumer.begin_transaction(&mut producer).await.unwrap();
            transaction.send("t", Record::new("a")).await.unwrap().await.unwrap();
            clock.advance(handler_time);
            log.tick();
            let result = transaction.commit().await;
            assert_eq!(result.is_ok(), is_in_time, "{result:?}");
        }
    });
}
