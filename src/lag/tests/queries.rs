//! Tests lag queries against an in-memory node.

use std::time::Duration;

use super::{BATCH_BYTES, Fixture, SECOND, retention_secs, topic_partition};
use crate::config::{Retention, TopicConfig};
use crate::consumer::MembershipManager;
use crate::error::Error;
use crate::group::state_machine::{MemberConfig, MemberDetails, Subscription};
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::{EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::{set_base_offset, set_leader_epoch};
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
use crate::util::collections::SortedSet;
use crate::util::metrics::to_f64;
use crate::util::sync::{self, Signal};

#[test]
fn reports_lag_per_partition() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 3, retention_secs(1_000));
    fixture.append("t", 0, 2);
    fixture.clock.advance(5 * SECOND);
    fixture.append("t", 0, 3);
    fixture.append("t", 1, 1);
    fixture.clock.advance(2 * SECOND);
    fixture.commit("billing", "t", 0, 2);
    fixture.commit("billing", "t", 1, 1);
    let lag = fixture.lag("billing").unwrap();
    let [first, second] = &lag.partitions[..] else { panic!("{lag:?}") };
    assert_eq!(
        (&first.partition, first.committed, first.last_stable_offset),
        (&topic_partition("t", 0), Some(Offset(2)), Offset(5))
    );
    assert_eq!((first.records, first.bytes, first.time), (3, 3 * BATCH_BYTES, Some(2 * SECOND)));
    assert_eq!(
        (first.produce_rate, first.consume_rate, first.time_to_catch_up),
        (None, None, None),
        "no monitor is running"
    );
    assert_eq!(first.time_to_deletion, Some(998 * SECOND));
    assert_eq!((second.records, second.bytes, second.time, second.time_to_deletion), (0, 0, None, None));
    assert_eq!(second.time_to_catch_up, Some(Duration::ZERO));
    assert_eq!((lag.group.as_str(), lag.total.records, lag.total.bytes), ("billing", 3, 3 * BATCH_BYTES));
    assert_eq!(
        (lag.total.time, lag.total.time_to_deletion, lag.total.time_to_catch_up),
        (Some(2 * SECOND), Some(998 * SECOND), None)
    );
}

/// Byte lag is exact if every batch after the first has an index entry.
#[test]
fn byte_lag_precision_depends_on_index_interval() {
    let fixture = Fixture::new();
    fixture.create_topic_with("exact", TopicConfig::new().index_interval_bytes(0).retention(Retention::forever()));
    fixture.create_topic_with("coarse", TopicConfig::new().retention(Retention::forever()));
    for topic in ["exact", "coarse"] {
        fixture.append(topic, 0, 40);
        fixture.commit("billing", topic, 0, 30);
    }
    let lag = fixture.lag("billing").unwrap();
    let [coarse, exact] = &lag.partitions[..] else { panic!("{lag:?}") };
    assert_eq!((exact.records, exact.bytes), (10, 10 * BATCH_BYTES));
    let max_bytes = 10 * BATCH_BYTES + 4096 + BATCH_BYTES;
    assert!((10 * BATCH_BYTES..=max_bytes).contains(&coarse.bytes), "{}", coarse.bytes);
}

/// With 20 records/s produced and 30 consumed, the lag falls from 300 to 200 in 10 s.
#[test]
fn rates_require_running_monitor() {
    let fixture = Fixture::new();
    fixture.create_topic_with("t", TopicConfig::new().retention(Retention::forever()));
    fixture.append("t", 0, 300);
    fixture.commit("billing", "t", 0, 0);
    let monitor = fixture.start_monitor();
    fixture.node.scheduler().tick();
    for second in 1..=10 {
        fixture.clock.advance(SECOND);
        fixture.append("t", 0, 20);
        fixture.commit("billing", "t", 0, 30 * second);
        fixture.node.scheduler().tick();
    }
    let lag = fixture.lag("billing").unwrap().partitions.remove(0);
    let produce_rate = lag.produce_rate.unwrap();
    let consume_rate = lag.consume_rate.unwrap();
    assert_eq!((lag.records, produce_rate.records, consume_rate.records), (200, 20.0, 30.0));
    assert!((produce_rate.bytes - 20.0 * to_f64(BATCH_BYTES)).abs() < 1e-6, "{produce_rate:?}");
    assert!((consume_rate.bytes / (30.0 * to_f64(BATCH_BYTES)) - 1.0).abs() < 0.05, "{consume_rate:?}");
    assert_eq!(lag.time_to_catch_up, Some(20 * SECOND));
    fixture.advance(61 * SECOND, 61 * SECOND);
    assert_eq!(fixture.lag("billing").unwrap().partitions[0].time_to_catch_up, None, "the group stopped consuming");
    drop(monitor);
    assert_eq!(fixture.lag("billing").unwrap().partitions[0].produce_rate, None);
}

/// Partition 0 is far behind but catching up. Partition 1 keeps up and commits every 4 s.
#[test]
fn healthy_partition_does_not_mask_catch_up_estimate() {
    let fixture = Fixture::new();
    fixture.create_topic_with("t", TopicConfig::new().partitions(2).retention(Retention::forever()));
    fixture.append("t", 0, 400);
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("billing", "t", 1, 0);
    let _monitor = fixture.start_monitor();
    fixture.node.scheduler().tick();
    for second in 1..=12 {
        fixture.clock.advance(SECOND);
        fixture.append("t", 1, 4);
        fixture.commit("billing", "t", 0, 20 * second);
        fixture.commit("billing", "t", 1, 4 * (second / 4) * 4);
        fixture.node.scheduler().tick();
    }
    fixture.clock.advance(SECOND);
    fixture.append("t", 1, 4);
    fixture.node.scheduler().tick();
    let lag = fixture.lag("billing").unwrap();
    let [lagging, healthy] = &lag.partitions[..] else { panic!("{lag:?}") };
    assert_eq!((lagging.records, healthy.records), (160, 4));
    assert!(healthy.produce_rate > healthy.consume_rate, "{healthy:?}");
    assert_eq!(healthy.time_to_catch_up, Some(Duration::ZERO));
    assert!(lagging.time_to_catch_up.is_some_and(|time| time > 7 * SECOND), "{lagging:?}");
    assert_eq!(lag.total.time_to_catch_up, lagging.time_to_catch_up);
    // Partition 1 stops committing and falls behind.
    for second in 13..=22 {
        fixture.clock.advance(SECOND);
        fixture.append("t", 1, 4);
        fixture.commit("billing", "t", 0, 20 * second.min(19));
        fixture.node.scheduler().tick();
    }
    assert_eq!(fixture.lag("billing").unwrap().total.time_to_catch_up, None);
}

#[test]
fn unknown_group_fails_without_creating_offsets_topic() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(1));
    assert!(matches!(fixture.lag("nobody"), Err(Error::UnknownGroup { group }) if group == "nobody"));
    assert_eq!(fixture.node.local_topics().snapshot().len(), 1, "the offsets topic should not be created");
    fixture.commit("billing", "t", 0, 0);
    assert!(matches!(fixture.lag("nobody"), Err(Error::UnknownGroup { .. })));
    fixture.node.close().unwrap();
    assert!(matches!(fixture.lag("billing"), Err(Error::Closed { .. })));
}

#[test]
fn includes_assigned_partitions_without_commits() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 2, retention_secs(100));
    fixture.append("t", 1, 4);
    let subscription = Subscription { topics: SortedSet::from(["t".to_owned()]), ..Subscription::default() };
    let settings = MemberConfig::new("billing".to_owned(), MemberDetails { subscription, ..MemberDetails::default() });
    let _member = MembershipManager::join(&fixture.node, settings, &sync::Arc::new(Signal::default())).unwrap();
    fixture.advance(2 * SECOND, SECOND);
    let lag = fixture.lag("billing").unwrap();
    let reported: Vec<_> =
        lag.partitions.iter().map(|lag| (lag.partition.partition, lag.committed, lag.records)).collect();
    assert_eq!(reported, [(0, None, 0), (1, None, 4)]);
    assert_eq!(lag.partitions[1].time_to_deletion, Some(98 * SECOND));
    let _monitor = fixture.start_monitor();
    fixture.advance(110 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0], "expected no alert without a committed offset");
}

#[test]
fn omits_deleted_topics() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.create_topic("u", 1, retention_secs(100));
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("billing", "u", 0, 0);
    fixture
        .node
        .admin()
        .execute("t", crate::metadata::state_machine::Command::DeleteTopic { name: "t".to_owned() })
        .unwrap();
    let lag = fixture.lag("billing").unwrap();
    assert_eq!(lag.partitions.iter().map(|lag| lag.partition.to_string()).collect::<Vec<_>>(), ["u-0"]);
}

/// An unreadable record affects only the time lag.
#[test]
fn corrupt_record_has_no_time_lag() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 2);
    fixture.commit("billing", "t", 0, 0);
    let mut path = fixture.partition("t", 0).path().to_owned();
    path.push("00000000000000000000.log");
    fixture.storage.flip_bit(&path, 500, 0).unwrap();
    let lag = fixture.lag("billing").unwrap().partitions.remove(0);
    assert_eq!(
        (lag.records, lag.bytes, lag.time, lag.time_to_deletion),
        (2, 2 * BATCH_BYTES, None, Some(100 * SECOND))
    );
}

/// Aborted records count towards the record lag, but the time lag is that of the next record that a `read_committed`
/// consumer would receive.
#[test]
fn time_lag_skips_uncommitted_and_aborted_records() {
    let fixture = Fixture::new();
    fixture.create_topic_with("t", TopicConfig::new().retention(Retention::forever()));
    let partition = fixture.partition("t", 0);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value").timestamp(Timestamp(super::START_TIME_MS - 7_000))).unwrap();
    batch.set_producer(ProducerId(7), ProducerEpoch(0), Sequence(0));
    batch.set_transactional(true);
    partition.append(&mut batch).unwrap().wait().unwrap();
    fixture.commit("billing", "t", 0, 0);
    let lag = fixture.lag("billing").unwrap().partitions.remove(0);
    assert_eq!(
        (lag.records, lag.time, lag.last_stable_offset, lag.high_watermark),
        (0, None, Offset(0), Offset(1)),
        "the transaction is still open"
    );
    let marker = EndTxnMarker {
        result: TransactionResult::Aborted,
        producer_id: ProducerId(7),
        producer_epoch: ProducerEpoch(0),
        coordinator_epoch: 0,
        timestamp: Timestamp(super::START_TIME_MS),
    };
    let mut bytes = marker_batch(&marker);
    set_base_offset(&mut bytes, partition.log_end_offset());
    set_leader_epoch(&mut bytes, partition.leader_epoch());
    partition.append_as_follower(&bytes, partition.leader_epoch()).unwrap().wait().unwrap();
    let lag = fixture.lag("billing").unwrap().partitions.remove(0);
    assert_eq!((lag.records, lag.time), (2, None));
    fixture.append("t", 0, 1);
    fixture.clock.advance(3 * SECOND);
    let lag = fixture.lag("billing").unwrap().partitions.remove(0);
    assert_eq!((lag.records, lag.time), (3, Some(3 * SECOND)));
}

/// An unavailable coordinator must not be mistaken for a group without committed offsets.
#[test]
fn unreadable_offsets_return_error() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 1);
    fixture.commit("billing", "t", 0, 0);
    fixture.poison_coordinator("billing");
    assert!(matches!(fixture.lag("billing"), Err(Error::Poisoned { .. })));
}
