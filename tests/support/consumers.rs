//! Helpers for consumer tests, including a recording rebalance listener.

use std::sync::{Arc, Mutex};

use taffrail::consumer::{ConsumerRecords, ListenerResult, PartitionRecords, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Error, TopicPartition};

pub(crate) trait OnePartition {
    /// Asserts that a poll has returned records from exactly one partition, and returns them.
    fn one_partition(&self) -> &PartitionRecords;
}

impl OnePartition for ConsumerRecords {
    #[track_caller]
    fn one_partition(&self) -> &PartitionRecords {
        let [partition] = self.partitions() else { panic!("expected records from one partition, got {self:?}") };
        partition
    }
}

pub(crate) fn assigned_names(consumer: &Consumer) -> Vec<String> {
    consumer.assignment().iter().map(ToString::to_string).collect()
}

pub(crate) fn committed_offset(consumer: &Consumer, topic: &str, partition: u32) -> Option<u64> {
    let offsets = consumer.committed([(topic, partition)]).unwrap();
    offsets.first().map(|(_, committed)| committed.offset.0)
}

/// A listener that records its callbacks, and optionally commits when partitions are revoked or lost.
#[derive(Clone, Default)]
pub(crate) struct RecordingListener {
    pub(crate) events: Arc<Mutex<Vec<String>>>,
    pub(crate) should_commit: bool,
}

impl RecordingListener {
    pub(crate) fn take_events(&self) -> Vec<String> {
        std::mem::take(&mut self.events.lock().unwrap())
    }

    fn record(&self, event: &str, partitions: &[TopicPartition]) {
        let names: Vec<_> = partitions.iter().map(ToString::to_string).collect();
        self.events.lock().unwrap().push(format!("{event} {}", names.join(" ")));
    }
}

impl RebalanceListener for RecordingListener {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.record("assigned", partitions);
        assert_assigned(context, partitions);
        Ok(())
    }

    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.record("revoked", partitions);
        assert_assigned(context, partitions);
        if self.should_commit {
            context.commit()?;
        }
        Ok(())
    }

    fn on_partitions_lost(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.record("lost", partitions);
        assert_assigned(context, partitions);
        if self.should_commit {
            context.commit()?;
        }
        Ok(())
    }
}

/// Asserts that `partitions` are assigned while the callback runs.
fn assert_assigned(context: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) {
    for TopicPartition { topic, partition } in partitions {
        let position = context.position((topic, *partition));
        assert!(matches!(position, Ok(_) | Err(Error::UnknownTopic { .. })), "{position:?}");
    }
}
