//! The final phase of a run. After faults stop, everything must become available within a bounded virtual time, and
//! then survive a clean shutdown, a power loss and a full disk.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::types::TopicId;
use taffrail::{Acks, Error};

use super::plan::random_topic_config;
use super::producers::ProducerActor;
use super::record::SentRecord;
use super::world::World;

/// The number of 250 ms ticks within which the log must recover.
const MAX_RECOVERY_TICKS: u32 = 40;

impl World {
    pub(super) fn run_final_phase(&mut self) {
        self.trace.log("fault injection stops");
        self.storage.clear_faults();
        self.storage.set_capacity(None);
        self.faults_active = false;
        self.scheduled_crash = None;
        self.correct_clock();
        self.await_recovery();
        self.stop_store_faults();
        // Requests sent during faults may still fail, so drain them before errors are disallowed.
        self.drain_producers();
        self.drain_commits();
        self.errors_allowed = false;
        self.ensure_all_topics();
        self.finish_appenders();
        self.finish_open_txns();
        self.produce_to_all_partitions();
        self.commit_to_all_partitions();
        self.await_recovery();
        self.assert_no_open_txns();
        self.check_group_liveness();
        for index in 0..self.readers.len() {
            self.drain_reader(index);
        }
        self.scan_all();
        self.check_invariants();
        self.await_uploads();
        self.run_final_compaction();
        self.scan_all();
        self.check_clean_shutdown();
        self.check_full_disk_recovery();
        self.check_expiry();
        self.run_final_tier_phase();
    }

    /// Advances time and calls [`Self::try_recover`] until every partition is open and healthy.
    fn await_recovery(&mut self) {
        let recovered = (0..MAX_RECOVERY_TICKS).any(|_| {
            self.advance_clock(Duration::from_millis(250));
            self.log().tick();
            self.try_recover()
        });
        assert!(recovered, "the log did not recover within {MAX_RECOVERY_TICKS} ticks");
    }

    /// Reopens the partitions in which an I/O error has stopped writes (poisoned) or compaction (uncleanable). Returns
    /// whether every topic has all of its partitions open.
    fn try_recover(&mut self) -> bool {
        let mut all_open = true;
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            all_open &= topic.partitions.len() == topic.config.get_partitions() as usize;
            for index in (0..).take(topic.partitions.len()) {
                let partition = self.log().partition((*name, index));
                let partition = partition.unwrap_or_else(|error| panic!("{name}-{index} is missing: {error}"));
                match partition.sync() {
                    Ok(())
                        if topic.uncleanable.iter().any(|(failed, _)| *failed == index)
                            && !self.may_be_corrupt((topic.id, index)) =>
                    {
                        self.reopen_partition(name, index);
                    }
                    Ok(()) => {}
                    Err(Error::Poisoned { .. }) => self.reopen_partition(name, index),
                    Err(error) => panic!("failed to sync {name}-{index}: {error}"),
                }
            }
        }
        all_open
    }

    fn may_be_corrupt(&mut self, partition_id: super::model::PartitionId) -> bool {
        let partition = self.model.partition(partition_id);
        partition.may_be_torn || !partition.corrupt_ranges.is_empty()
    }

    /// Creates each missing topic, and calls `ensure_topic` for the others. Both must succeed now that there are no
    /// faults.
    fn ensure_all_topics(&mut self) {
        for name in self.topic_names() {
            let config = random_topic_config(&mut self.rng, &self.plan);
            let config = self.with_time_faults(config);
            let config = self.with_tiering(name, config);
            match self.describe_topic(name) {
                Some(topic) => self.ensure_topic(name, &topic.config),
                None => self.create_topic(name, &config),
            }
        }
    }

    /// Checks that every partition accepts and acknowledges a record.
    fn produce_to_all_partitions(&mut self) {
        let producer_id = self.producers.len();
        let index = producer_id;
        self.producers.push(ProducerActor::with_acks(producer_id, Acks::All));
        for name in self.topic_names() {
            let topic = self.observe_topic(name).unwrap();
            for partition in 0..topic.config.get_partitions() {
                let timestamp = self.clock.wall();
                // `send_record` sets `topic` and clears `rejected` once the producer accepts the record.
                let sent = SentRecord {
                    producer: producer_id,
                    topic: TopicId([0; 16]),
                    partition,
                    key: Some("each".to_owned()),
                    value_len: Some(10),
                    timestamp,
                    sent_at: self.clock.monotonic(),
                    offset: None,
                    rejected: true,
                    transaction: None,
                };
                assert!(self.open_producer(index), "failed to open producer");
                self.send_record(index, name, sent, Some(partition), None);
                let is_accepted = self.model.sent.last().is_some_and(|sent| !sent.rejected);
                assert!(is_accepted, "{name}-{partition} rejected the record");
            }
        }
        self.flush_expecting_success(index);
        let all_acknowledged =
            self.model.sent.iter().filter(|sent| sent.producer == producer_id).all(|sent| sent.offset.is_some());
        assert!(all_acknowledged, "not every partition acknowledged its record");
    }

    /// Checks that a cleanly closed log reopens without recovery and loses nothing in a power loss.
    fn check_clean_shutdown(&mut self) {
        assert!(self.close_log(), "close failed without an injected fault");
        if self.rng.one_in(2) {
            self.storage = self.storage.crash(self.rng.next_seed());
            self.model.on_power_loss();
            self.stop_readers(/* lost power */ true);
            self.stop_groups(/* lost power */ true);
        }
        self.open_log();
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            for index in (0..).take(topic.partitions.len()) {
                let recovery = self.log().partition((*name, index)).unwrap().recovery();
                assert!(recovery.clean_shutdown, "{name}-{index} needed recovery after a clean shutdown: {recovery:?}");
            }
        }
        self.lose_power();
        self.open_log();
        self.check_invariants();
    }
}
