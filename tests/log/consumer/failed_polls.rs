//! Tests how a consumer repeats the records of a poll whose handler has failed.
//!
//! A string such as `"--x-"` gives the keys of a partition's records. The handler fails on the key `x`.

use std::cell::RefCell;
use std::time::Duration;

use taffrail::clock::Clock as _;
use taffrail::{Consumer, ConsumerRecords, Error, Record, TransactionalProducer};

use super::concurrent_handlers::{member, send};
use super::processing::committed;
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::scaled;

local_and_remote!(
    loop_stops_exactly_at_each_failing_record,
    retries_back_off,
    only_the_failing_record_becomes_a_dead_letter,
    stuck_record_does_not_delay_other_partitions,
    polls_return_to_their_size_after_an_outage_of_the_handler,
    loop_that_sleeps_after_a_failure_still_reads_its_other_partitions,
    loop_that_commits_less_often_backs_off_too,
    later_polls_of_a_transaction_do_not_inherit_a_failure,
    backoff_does_not_make_a_poll_to_the_end_time_out,
);

const SECOND: Duration = Duration::from_secs(1);

/// A documented loop that repeats a poll after its handler has failed.
struct Loop {
    consumer: Consumer,
    /// `None` for the loop that calls `seek_to_committed`.
    producer: Option<TransactionalProducer>,
    /// The number of records in each poll that has failed.
    failures: Vec<usize>,
}

impl Loop {
    fn both(mode: Mode, partitions: &[String]) -> impl Iterator<Item = (ClientFixture, Self)> {
        [true, false].into_iter().map(move |is_transactional| {
            let fixture = ClientFixture::with_topic(mode.without_tier(), "t", u32::try_from(partitions.len()).unwrap());
            fixture.create_topic("output", 1);
            (0..).zip(partitions).for_each(|(partition, keys)| send(&fixture, partition, keys));
            let producer = is_transactional.then(|| fixture.log.transactional_producer("p").open().unwrap());
            let consumer = member(&fixture);
            (fixture, Self { consumer, producer, failures: Vec::new() })
        })
    }

    /// Polls once, and returns the number of records that it has committed.
    fn turn(&mut self, timeout: Duration, has_failed: impl Fn(&ConsumerRecords) -> bool) -> usize {
        let Some(producer) = &mut self.producer else {
            let records = self.consumer.poll(timeout).unwrap();
            if has_failed(&records) {
                self.failures.push(records.len());
                self.consumer.seek_to_committed("t").unwrap();
                return 0;
            }
            self.consumer.commit().unwrap();
            return records.len();
        };
        let mut transaction = self.consumer.begin_transaction(producer).unwrap();
        let records = transaction.poll(timeout).unwrap();
        for record in &records {
            transaction.send("output", Record::new(format!("{}@{}", record.partition(), record.offset()))).unwrap();
        }
        if has_failed(&records) {
            self.failures.push(records.len());
            return 0;
        }
        transaction.commit().unwrap();
        records.len()
    }

    /// Runs the loop with polls that never wait. Only the library can then keep it from spinning.
    fn run_for(&mut self, fixture: &ClientFixture, duration: Duration) {
        let end = fixture.clock.monotonic().after(duration);
        while fixture.clock.monotonic() < end {
            if self.turn(Duration::ZERO, has_bad_record) == 0 {
                fixture.advance(SECOND / 20);
            }
        }
    }
}

fn has_bad_record(records: &ConsumerRecords) -> bool {
    records.iter().any(|record| record.key_str() == Some("x"))
}

fn loop_stops_exactly_at_each_failing_record(mode: Mode) {
    for seed in 0..scaled::<u64>(10) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut generate = |is_stuck: bool| {
            let key = if is_stuck || rng.bool() { "x" } else { "-" };
            format!("{}{key}{}", "-".repeat(rng.usize(..300)), "-".repeat(rng.usize(..300)))
        };
        let partitions = [generate(true), generate(false), generate(false)];
        let expected = partitions.each_ref().map(|keys| keys.find('x').unwrap_or(keys.len()) as u64);
        for (fixture, mut service) in Loop::both(mode, &partitions) {
            service.run_for(&fixture, 20 * SECOND);
            assert_eq!(committed(&fixture), expected, "seed {seed}");
            if service.producer.is_some() {
                let mut reader = fixture.log.reader().topics(["output"]).open().unwrap();
                let mut output = fixture.drain_values(&mut reader);
                assert_eq!(output.len() as u64, expected.iter().sum::<u64>(), "seed {seed}");
                output.sort();
                assert!(output.is_sorted_by(|first, second| first < second), "seed {seed}: an output is repeated");
            }
        }
    }
}

fn retries_back_off(mode: Mode) {
    for (fixture, mut service) in Loop::both(mode, &[format!("{}x{}", "-".repeat(11), "-".repeat(600))]) {
        service.run_for(&fixture, 10 * SECOND);
        assert!(service.failures.iter().sum::<usize>() < 1_200, "{:?}", service.failures);
        service.failures.clear();
        service.run_for(&fixture, 30 * SECOND);
        assert!([vec![1; 5], vec![1; 6]].contains(&service.failures), "{:?}", service.failures);
        let errors = fixture.log.background_errors();
        let names_the_record =
            |error: &Error| matches!(error, Error::UnfinishedRecord { offset, .. } if offset.0 == 11);
        assert!(errors.iter().any(names_the_record), "{errors:?}");
    }
}

fn only_the_failing_record_becomes_a_dead_letter(mode: Mode) {
    for (fixture, mut service) in Loop::both(mode, &[format!("{}x-x{}", "-".repeat(11), "-".repeat(100))]) {
        let started_at = fixture.clock.monotonic();
        let dead_letters = RefCell::new(Vec::new());
        while dead_letters.borrow().is_empty() || committed(&fixture) != [114] {
            assert!(fixture.clock.monotonic().since(started_at) < 60 * SECOND, "{dead_letters:?}");
            service.turn(Duration::ZERO, |records| {
                if records.time_since_first_failure() > Some(5 * SECOND) {
                    dead_letters.borrow_mut().extend(records.iter().map(|record| record.offset().0));
                    return false;
                }
                has_bad_record(records)
            });
            fixture.advance(SECOND / 10);
        }
        assert_eq!(dead_letters.into_inner(), [11, 13]);
        assert!(fixture.clock.monotonic().since(started_at) > 5 * SECOND);
    }
}

fn stuck_record_does_not_delay_other_partitions(mode: Mode) {
    for (fixture, mut service) in Loop::both(mode, &["x-".to_owned(), "-".to_owned()]) {
        service.run_for(&fixture, 10 * SECOND);
        for count in 2..6 {
            send(&fixture, 1, "-");
            service.run_for(&fixture, if fixture.is_remote() { 2 * SECOND } else { SECOND / 5 });
            assert_eq!(committed(&fixture), [0, count]);
        }
    }
}

fn polls_return_to_their_size_after_an_outage_of_the_handler(mode: Mode) {
    for (_fixture, mut service) in Loop::both(mode, &["-".repeat(1_001)]) {
        while service.failures.len() < 8 {
            service.turn(10 * SECOND, |_| true);
        }
        let sizes = [(); 3].map(|()| service.turn(10 * SECOND, |_| false));
        assert_eq!((sizes[0], sizes[1], sizes[2]), (1, 500, 500));
    }
}

fn loop_that_sleeps_after_a_failure_still_reads_its_other_partitions(mode: Mode) {
    for (fixture, mut service) in Loop::both(mode, &["x", "x", "-"].map(str::to_owned)) {
        let mut turn = || {
            let failures = service.failures.len();
            service.turn(Duration::ZERO, has_bad_record);
            if service.failures.len() > failures {
                (0..6).for_each(|_| fixture.advance(SECOND / 2));
            }
            fixture.advance(SECOND / 50);
        };
        (0..60).for_each(|_| turn());
        send(&fixture, 2, "-");
        (0..60).for_each(|_| turn());
        assert_eq!(committed(&fixture), [0, 0, 2]);
    }
}

fn loop_that_commits_less_often_backs_off_too(mode: Mode) {
    for commits_automatically in [true, false] {
        let fixture = ClientFixture::with_topic(mode.without_tier(), "t", 1);
        send(&fixture, 0, &format!("{}x{}", "-".repeat(70), "-".repeat(30)));
        let builder = fixture.member("t").max_poll_records(50);
        let builder = if commits_automatically { builder.auto_commit(5 * SECOND) } else { builder };
        let mut consumer = builder.open().unwrap();
        let mut failures = 0;
        for _ in 0..500 {
            if has_bad_record(&consumer.poll(Duration::ZERO).unwrap()) {
                failures += 1;
                consumer.seek_to_committed("t").unwrap();
            }
            fixture.advance(SECOND / 50);
        }
        assert!((2..12).contains(&failures), "{failures}");
        assert_eq!(committed(&fixture), [if commits_automatically { 70 } else { 0 }]);
    }
}

fn later_polls_of_a_transaction_do_not_inherit_a_failure(mode: Mode) {
    let (fixture, mut service) = Loop::both(mode, &["x--".to_owned()]).next().unwrap();
    service.run_for(&fixture, 3 * SECOND);
    let mut transaction = service.consumer.begin_transaction(service.producer.as_mut().unwrap()).unwrap();
    let polls = [(); 3].map(|()| transaction.poll(10 * SECOND).unwrap());
    assert_eq!(polls.map(|records| records.time_since_first_failure().is_some()), [true, false, false]);
}

fn backoff_does_not_make_a_poll_to_the_end_time_out(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode.without_tier(), "t", 1);
    send(&fixture, 0, "-");
    let mut consumer = member(&fixture);
    consumer.seek_to_beginning("t").unwrap();
    let mut attempts = 0;
    while let Some(records) = consumer.poll_to_end(2 * SECOND).unwrap() {
        attempts += records.len();
        if attempts < 9 && !records.is_empty() {
            consumer.seek_to_committed("t").unwrap();
        }
    }
    assert_eq!(attempts, 9);
}
