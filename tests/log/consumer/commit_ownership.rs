//! Tests that a member commits offsets only for the partitions that it owns.

use std::sync::mpsc;

use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::{Offset, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;

local_and_remote!(former_owner_cannot_rewind_a_partition, listener_cannot_commit_a_partition_that_was_never_assigned);

fn not_assigned(topic: &str, partition: u32) -> String {
    format!("partition {partition} of topic {topic:?} is not assigned to this consumer or reader")
}

fn former_owner_cannot_rewind_a_partition(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    fixture.send("t", 0, 3);
    fixture.send("t", 1, 3);
    let mut former = fixture.member("t").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut former).len(), 6);
    let mut owner = fixture.member("t").open().unwrap();
    fixture.poll_for(&mut [&mut former, &mut owner], 15);
    owner.commit().unwrap();
    let kept = former.assignment()[0].partition;
    let moved = owner.assignment()[0].partition;

    let error = former.commit_offsets([(("t", kept), Offset(1)), (("t", moved), Offset(1))]).unwrap_err();
    assert_eq!(error.to_string(), not_assigned("t", moved));
    assert_eq!(committed_offset(&owner, "t", moved), Some(3));
    assert_eq!(committed_offset(&owner, "t", kept), Some(0));
}

/// Commits an offset of the topic `other`, and sends the result.
struct CommitOtherTopic(mpsc::Sender<taffrail::Result<()>>);

impl RebalanceListener for CommitOtherTopic {
    fn on_partitions_assigned(&mut self, context: &mut RebalanceContext<'_>, _: &[TopicPartition]) -> ListenerResult {
        let result = context.commit_offsets([(("other", 0), Offset(1))]);
        self.0.send(result)?;
        Ok(())
    }
}

fn listener_cannot_commit_a_partition_that_was_never_assigned(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.create_topic("other", 1);
    let (sender, results) = mpsc::channel();
    let mut consumer = fixture.member("t").rebalance_listener(CommitOtherTopic(sender)).open().unwrap();
    fixture.poll_for(&mut [&mut consumer], 5);

    let error = results.try_recv().unwrap().unwrap_err();
    assert_eq!(error.to_string(), not_assigned("other", 0));
    assert_eq!(committed_offset(&consumer, "other", 0), None);
}
