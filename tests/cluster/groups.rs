//! Consumer groups whose coordinator is on another node, moves, or is unreachable.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use taffrail::admin::{GroupState, OffsetResetTarget};
use taffrail::clock::{Clock, SystemClock};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Durability, GroupConfig, Retention};
use taffrail::consumer::{CommittedOffset, ConsumerBuilder, PartitionSelector};
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::testkit::{LogTestExt as _, OtherError};
use taffrail::types::NodeId;
use taffrail::{Consumer, Error, ErrorKind, Log, Offset, Result, TopicConfig};

use crate::support::cluster::{Faults, TestCluster, TestClusterBuilder, timeout_cause};
use crate::support::{sample, wal};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const OFFSETS: &str = "__consumer_offsets";
const SECOND: Duration = Duration::from_secs(1);
/// Long enough for several round trips.
const MOMENT: Duration = Duration::from_millis(50);

fn topic() -> TopicConfig {
    TopicConfig::new().partitions(3).replication_factor(3).retention(Retention::forever())
}

/// Returns a cluster with 100 records in each partition, and the data nodes in the order in which they become the group
/// coordinator. The first is the current coordinator.
fn start() -> (TestCluster, [u32; 3]) {
    start_with(TestCluster::builder(3))
}

fn start_with(builder: TestClusterBuilder) -> (TestCluster, [u32; 3]) {
    let cluster = builder.config(|config| config.offsets_topic_partitions(1)).start();
    cluster.create_topic(TOPIC, topic());
    for index in 0..3 {
        wal::append_unsynced(&cluster.log(cluster.leader(TOPIC, index)).raw_partition(TOPIC, index).unwrap(), 100, "v");
    }
    // A commit by an unrelated group creates the offsets topic.
    commit(&mut cluster.log(0).consumer("other").assign([(TOPIC, 0)]).open().unwrap(), 0).unwrap();
    cluster.run_for(SECOND);
    let leader = cluster.leader(OFFSETS, 0);
    let followers = cluster.followers(OFFSETS, 0);
    (cluster, [leader, followers[0], followers[1]])
}

/// Opens a consumer of partition 0 that is not a member of the group.
fn manual_consumer(cluster: &TestCluster, node: u32) -> Consumer {
    cluster.log(node).consumer(GROUP).assign([(TOPIC, 0)]).open().unwrap()
}

fn subscriber(cluster: &TestCluster, node: u32) -> ConsumerBuilder {
    cluster.log(node).consumer(GROUP).subscribe([TOPIC])
}

fn join(builder: ConsumerBuilder) -> Consumer {
    let mut consumer = builder.open().unwrap();
    while consumer.member_id().is_none() {
        consumer.poll(Duration::from_millis(1)).unwrap();
    }
    for partition in consumer.assignment() {
        consumer.position(partition).unwrap();
    }
    consumer
}

fn commit(consumer: &mut Consumer, offset: u64) -> Result<()> {
    consumer.commit_offsets([((TOPIC, 0), Offset(offset))])
}

/// Starts to commit `offset` for partition 0, and returns a receiver for the result. Pauses the consumer so that later
/// polls do not move its position.
fn commit_with_callback(consumer: &mut Consumer, offset: u64) -> Receiver<Result<()>> {
    let (sender, receiver) = channel();
    consumer.seek((TOPIC, 0), Offset(offset)).unwrap();
    consumer.pause(PartitionSelector::All).unwrap();
    consumer.commit_with_callback(move |result| sender.send(result).unwrap());
    receiver
}

/// Returns the group's committed offset for partition 0, as fetched by a consumer on `node`.
fn committed(cluster: &TestCluster, node: u32) -> Option<u64> {
    manual_consumer(cluster, node).committed([(TOPIC, 0)]).unwrap().first().map(|(_, committed)| committed.offset.0)
}

/// Polls until every member has a partition and every partition is assigned. Checks that no partition ever has two
/// owners.
#[track_caller]
fn poll_until_balanced(cluster: &TestCluster, members: &mut [&mut Consumer]) {
    cluster.run_until("the group is balanced", || {
        let mut owned = Vec::new();
        for member in members.iter_mut() {
            member.try_poll().unwrap();
            owned.extend(member.assignment());
        }
        owned.sort();
        assert!(owned.windows(2).all(|pair| pair[0] != pair[1]), "{owned:?}");
        owned.len() == 3 && members.iter().all(|member| !member.assignment().is_empty())
    });
}

fn drain_and_count(consumer: &mut Consumer) -> usize {
    std::iter::repeat_with(|| consumer.poll(SECOND).unwrap().iter().count()).take_while(|count| *count > 0).sum()
}

#[test]
fn stalled_high_watermark_blocks_an_offset_commit() {
    let (cluster, [coordinator, follower, _]) = start();
    for node in [0, coordinator] {
        let mut consumer = manual_consumer(&cluster, node);
        cluster.block(follower, coordinator);
        let result = commit_with_callback(&mut consumer, 7);
        consumer.poll(3 * SECOND).unwrap();
        let partition = cluster.log(coordinator).partition((OFFSETS, 0)).unwrap();
        assert!(partition.high_watermark() < partition.log_end_offset());
        assert!(result.try_recv().is_err());
        cluster.heal();
        consumer.poll(SECOND).unwrap();
        result.try_recv().unwrap().unwrap();
    }
}

#[test]
fn new_coordinator_waits_until_its_loaded_records_are_committed() {
    let (cluster, [coordinator, successor, last]) = start();
    cluster.block(last, coordinator);
    cluster.block(last, successor);
    let mut writer = manual_consumer(&cluster, 0);
    let _result = commit_with_callback(&mut writer, 70);
    cluster.run_for(MOMENT);
    drop(writer);
    cluster.kill(coordinator);
    assert_eq!(cluster.wait_for_new_leader(OFFSETS, 0, coordinator), successor);
    let mut consumer = manual_consumer(&cluster, 0);
    assert!(consumer.poll(3 * SECOND).unwrap().is_empty());
    cluster.heal();
    assert_eq!(consumer.poll(3 * SECOND).unwrap().iter().count(), 30);
}

#[test]
fn commit_needs_enough_in_sync_replicas() {
    let (cluster, [coordinator, first, second]) =
        start_with(TestCluster::builder(3).config(|config| config.api_timeout(5 * SECOND)));
    cluster.kill(first);
    cluster.kill(second);
    cluster.run_until("the ISR shrinks", || cluster.isr(OFFSETS, 0) == [coordinator]);
    cluster.run_for(SECOND);
    let partition = cluster.log(coordinator).partition((OFFSETS, 0)).unwrap();
    let mut consumer = manual_consumer(&cluster, 0);
    let end = partition.log_end_offset();
    let error = commit(&mut consumer, 7).unwrap_err();
    assert!(matches!(timeout_cause(&error), Error::NotEnoughReplicas { in_sync: 1, required: 2, .. }), "{error}");
    assert_eq!(partition.log_end_offset(), end);
    cluster.restart(first);
    commit(&mut consumer, 8).unwrap();
}

#[test]
fn members_and_offsets_survive_coordinator_failover() {
    let (cluster, [coordinator, successor, _]) = start();
    let mut first = join(subscriber(&cluster, 0));
    let mut second = join(subscriber(&cluster, successor));
    poll_until_balanced(&cluster, &mut [&mut first, &mut second]);
    commit(&mut first, 7).unwrap();
    let before = cluster.log(0).describe_group(GROUP).unwrap();
    cluster.power_loss(coordinator);
    assert_eq!(cluster.log(0).describe_group(GROUP).unwrap(), before);
    cluster.restart(coordinator);
    cluster.run_for(50 * SECOND);
    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    assert_eq!(cluster.leader(OFFSETS, 0), coordinator);
    let owned = second.assignment().remove(0);
    second.commit_offsets([(&owned, Offset(8))]).unwrap();
    assert_eq!(cluster.log(coordinator).describe_group(GROUP).unwrap().members, before.members);
    assert_eq!(committed(&cluster, 0), Some(7));
    assert_eq!(first.committed([&owned]).unwrap()[0].1.offset, Offset(8));
}

#[test]
fn commit_is_retried_when_the_coordinators_disk_fails() {
    let (cluster, [coordinator, ..]) = start();
    let fail_writes = |operation: &Operation| {
        let is_target = operation.kind == OperationKind::Write && operation.path.to_string_lossy().contains(OFFSETS);
        is_target.then_some(Fault::Io)
    };
    cluster.storage(coordinator).fail_when(fail_writes);
    let mut consumer = manual_consumer(&cluster, 0);
    let result = commit_with_callback(&mut consumer, 7);
    consumer.poll(SECOND).unwrap();
    cluster.storage(coordinator).clear_faults();
    consumer.close().unwrap();
    result.try_recv().unwrap().unwrap();
    assert_eq!(committed(&cluster, 0), Some(7));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn isolated_coordinator_does_not_extend_a_members_session() {
    let (cluster, [coordinator, ..]) = start();
    let local = (0..3).find(|index| cluster.leader(TOPIC, *index) == coordinator).unwrap();
    let mut zombie = join(subscriber(&cluster, coordinator));
    drain_and_count(&mut zombie);
    let mut can_read = || {
        zombie.seek((TOPIC, local), Offset(0)).unwrap();
        !zombie.try_poll().unwrap().is_empty()
    };
    cluster.isolate(coordinator);
    let mut replacement = join(subscriber(&cluster, 0));
    assert!(can_read() && replacement.assignment().is_empty());
    poll_until_balanced(&cluster, &mut [&mut replacement]);
    assert!(!can_read());

    commit(&mut replacement, 9).unwrap();
    let result = commit_with_callback(&mut zombie, 1);
    cluster.run_for(SECOND);
    cluster.heal();
    zombie.poll(5 * SECOND).unwrap();
    assert!(matches!(result.try_recv().unwrap(), Err(Error::UnknownMemberId { .. })));
    assert_eq!(committed(&cluster, coordinator), Some(9));
}

#[test]
fn isolated_coordinator_does_not_return_outdated_offsets() {
    let (cluster, [coordinator, ..]) =
        start_with(TestCluster::builder(3).config(|config| config.api_timeout(15 * SECOND)));
    let mut isolated = manual_consumer(&cluster, coordinator);
    commit(&mut isolated, 1).unwrap();
    cluster.isolate(coordinator);
    commit(&mut manual_consumer(&cluster, 0), 2).unwrap();
    let error = isolated.position((TOPIC, 0)).unwrap_err();
    assert!(matches!(timeout_cause(&error), Error::Other(OtherError::NotCoordinator { .. })), "{error}");
    cluster.heal();
    assert_eq!(isolated.position((TOPIC, 0)).unwrap().offset, Offset(2));
}

#[test]
fn poll_respects_its_timeout_while_the_coordinator_is_unreachable() {
    let (cluster, [coordinator, node, _]) =
        start_with(TestCluster::builder(3).config(|config| config.api_timeout(5 * SECOND)));
    let mut member = join(subscriber(&cluster, node).auto_commit(SECOND));
    cluster.block(node, coordinator);
    let poll_repeatedly = |consumer: &mut Consumer| {
        for _ in 0..20 {
            let start = cluster.now();
            consumer.poll(SECOND / 2).unwrap();
            assert!(cluster.now().since(start) <= SECOND / 2 + MOMENT);
        }
    };
    poll_repeatedly(&mut member);
    poll_repeatedly(&mut manual_consumer(&cluster, node));
    let errors = cluster.log(node).background_errors();
    assert!(!errors.is_empty(), "the automatic commit should time out");
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::Retriable), "{errors:?}");
}

#[test]
fn revocation_waits_for_the_automatic_commit_without_blocking() {
    let (cluster, [coordinator, follower, _]) = start();
    let mut first = join(subscriber(&cluster, 0).auto_commit(3600 * SECOND));
    assert_eq!(drain_and_count(&mut first), 300);
    let mut second = join(subscriber(&cluster, coordinator));
    cluster.run_for(6 * SECOND);
    cluster.block(follower, coordinator);
    let start = cluster.now();
    first.poll(SECOND).unwrap();
    assert!(cluster.now().since(start) <= SECOND + MOMENT);
    assert_eq!(first.assignment().len(), 3);
    cluster.heal();
    poll_until_balanced(&cluster, &mut [&mut first, &mut second]);
    assert!(cluster.now().since(start) < 3 * SECOND);
    assert_eq!(drain_and_count(&mut second), 0);
}

#[test]
fn commits_apply_in_order_across_retries_and_failover() {
    for seed in sample(0..4) {
        let (cluster, [coordinator, ..]) = start_with(TestCluster::builder(3).seed(seed));
        cluster.set_faults(Faults::LOSSY);
        let mut consumer = if seed % 2 == 0 { manual_consumer(&cluster, 0) } else { join(subscriber(&cluster, 0)) };
        let mut results = Vec::new();
        let mut latest = None;
        for offset in 1..=60 {
            results.push(commit_with_callback(&mut consumer, offset));
            cluster.run_for(MOMENT / 10);
            if offset == 32 {
                cluster.kill(coordinator);
            }
            if offset % 5 == 0 {
                let previous = std::mem::replace(&mut latest, committed(&cluster, 0));
                assert!(previous <= latest, "seed {seed}");
            }
        }
        consumer.close().unwrap();
        assert!(results.iter().all(|result| result.try_recv().unwrap().is_ok()), "seed {seed}");
        cluster.run_for(SECOND);
        assert_eq!(committed(&cluster, 0), Some(60), "seed {seed}");
    }
}

#[test]
fn commits_queued_behind_an_in_flight_commit_are_merged() {
    let (cluster, [coordinator, ..]) = start();
    let partition = cluster.log(coordinator).partition((OFFSETS, 0)).unwrap();
    let mut consumer = manual_consumer(&cluster, 0);
    let end = partition.log_end_offset();
    let results: Vec<_> = (1..=50).map(|offset| commit_with_callback(&mut consumer, offset)).collect();
    consumer.poll(SECOND).unwrap();
    assert!(results.iter().all(|result| result.try_recv().unwrap().is_ok()));
    assert_eq!((committed(&cluster, 0), partition.log_end_offset().0), (Some(50), end.0 + 2));
}

#[test]
fn group_rebalances_over_a_lossy_network() {
    for seed in sample(0..4) {
        // Member ids must differ even though the nodes have the same seed.
        let (cluster, _) = start_with(TestCluster::builder(3).seed(seed).customize(|_, builder| builder.seed(1)));
        cluster.set_faults(Faults::LOSSY);
        let [mut a, mut b, mut c] =
            [0, 1, 2].map(|node| subscriber(&cluster, node).auto_commit(MOMENT).open().unwrap());
        poll_until_balanced(&cluster, &mut [&mut a, &mut b, &mut c]);
        c.close().unwrap();
        drop(b);
        let start = cluster.now();
        poll_until_balanced(&cluster, &mut [&mut a]);
        assert!(cluster.now().since(start) < 15 * SECOND, "the members should leave before their sessions expire");
    }
}

#[test]
fn members_leave_when_their_node_shuts_down() {
    let (cluster, [coordinator, other, _]) = start();
    for node in [coordinator, other] {
        let mut member = join(subscriber(&cluster, node));
        commit(&mut member, 1).unwrap();
        cluster.stop(node);
        assert!(matches!(member.try_poll(), Err(Error::Closed { .. })));
        cluster.restart(node);
        assert_eq!(cluster.log(0).describe_group(GROUP).unwrap().state, GroupState::Empty);
    }
}

#[test]
fn offsets_do_not_apply_to_a_topic_recreated_while_the_coordinator_was_down() {
    let (cluster, [coordinator, ..]) = start();
    commit(&mut manual_consumer(&cluster, 0), 7).unwrap();
    cluster.kill(coordinator);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.create_topic(TOPIC, topic());
    assert_eq!(cluster.leader(OFFSETS, 0), coordinator, "no coordinator should see the deletion");
    assert_eq!(committed(&cluster, 0), None);
    assert_eq!(cluster.log(0).list_groups().unwrap(), [], "the old offsets should be deleted");
    commit(&mut manual_consumer(&cluster, 0), 2).unwrap();
    cluster.restart(coordinator);
    cluster.run_for(5 * SECOND);
    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    assert_eq!(committed(&cluster, coordinator), Some(2));
}

#[test]
fn coordinator_with_old_metadata_does_not_mistake_a_recreated_topic_for_the_old_one() {
    let (cluster, [coordinator, node, _]) = start();
    commit(&mut manual_consumer(&cluster, node), 7).unwrap();
    cluster.block(0, coordinator);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.create_topic(TOPIC, topic());
    assert_eq!(committed(&cluster, node), None);
    let mut consumer = manual_consumer(&cluster, node);
    let result = commit_with_callback(&mut consumer, 2);
    consumer.poll(SECOND).unwrap();
    assert!(result.try_recv().is_err());
    cluster.heal();
    consumer.close().unwrap();
    result.try_recv().unwrap().unwrap();
    assert_eq!(committed(&cluster, node), Some(2));
}

#[test]
fn member_with_old_metadata_cannot_commit_to_a_recreated_topic() {
    let (cluster, [_, node, _]) = start();
    let mut member = join(subscriber(&cluster, node));
    cluster.block(0, node);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.create_topic(TOPIC, topic());
    let result = commit_with_callback(&mut member, 7);
    member.poll(SECOND).unwrap();
    cluster.heal();
    member.poll(7 * SECOND).unwrap();
    assert!(matches!(result.try_recv().unwrap(), Err(Error::UnknownTopic { .. })));
    assert_eq!((committed(&cluster, 0), member.assignment().len()), (Some(0), 3));
}

#[test]
fn assignment_waits_for_the_members_metadata() {
    let (cluster, [_, node, _]) = start();
    cluster.block(0, node);
    cluster.create_topic("new", topic());
    let mut member = join(cluster.log(node).consumer(GROUP).subscribe_pattern("new"));
    assert_eq!(member.assignment(), []);
    cluster.heal();
    poll_until_balanced(&cluster, &mut [&mut member]);
}

#[test]
fn client_only_node_administers_groups() {
    let cluster = TestCluster::builder(3).faults(Faults::LOSSY).start();
    cluster.create_topic(TOPIC, topic());
    let log = cluster.log(0);
    assert_eq!(log.list_groups().unwrap(), []);
    assert!(matches!(log.describe_group(GROUP), Err(Error::UnknownGroup { .. })));
    // These groups are in different partitions of the offsets topic.
    for group in ["a", "b", "c"] {
        log.reset_group_offsets(group, TOPIC, OffsetResetTarget::Earliest).unwrap();
    }
    let mut member = join(subscriber(&cluster, 0).instance_id("instance").client_id("client").rack("rack"));
    member.commit_offsets([((TOPIC, 1), CommittedOffset::from(Offset(4)).metadata("note"))]).unwrap();
    assert!(matches!(commit(&mut member, u64::MAX), Err(Error::InvalidRecord { .. })));
    let names = || log.list_groups().unwrap().into_iter().map(|group| group.name).collect::<Vec<_>>();
    assert_eq!(names(), ["a", "b", GROUP, "c"]);

    let description = log.describe_group(GROUP).unwrap();
    assert_eq!((description.state, &*description.members[0].client_id), (GroupState::Stable, "client"));
    for node in 1..=3 {
        assert_eq!(cluster.log(node).describe_group(GROUP).unwrap(), description);
    }
    assert!(matches!(log.delete_group(GROUP), Err(Error::GroupNotEmpty { .. })));
    assert!(matches!(
        log.reset_group_offsets(GROUP, TOPIC, OffsetResetTarget::Latest),
        Err(Error::GroupNotEmpty { .. })
    ));
    assert!(matches!(log.delete_group_offsets(GROUP, [(TOPIC, 1)]), Err(Error::GroupSubscribedToTopic { .. })));

    log.delete_group_offsets("a", [(TOPIC, 1)]).unwrap();
    assert_eq!(log.describe_group("a").unwrap().offsets.len(), 2);
    log.delete_group("b").unwrap();
    assert!(matches!(log.delete_group("b"), Err(Error::UnknownGroup { .. })));
    assert_eq!(names(), ["a", GROUP, "c"]);
}

#[test]
fn groups_work_while_the_controller_is_down() {
    let (cluster, [_, node, _]) = start();
    cluster.kill(0);
    let mut member = join(subscriber(&cluster, node));
    drain_and_count(&mut member);
    member.commit().unwrap();
    assert_eq!(committed(&cluster, node), Some(100));
}

#[test]
fn groups_run_on_background_threads_and_are_freed_on_close() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(2);
    let logs = [2, 1, 0].map(|id| {
        let storage = MemoryStorage::new(id.into());
        let builder = || Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock));
        if id == 0 {
            builder().format(NodeId(0), &config).unwrap();
        }
        builder().cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    logs[0].cluster().unwrap().wait_for_nodes(3, 60 * SECOND).unwrap();
    std::thread::scope(|scope| {
        // Each member has a topic of its own, so that it owns the partition that it commits.
        for (name, log) in ["a", "b", "c"].into_iter().zip(&logs) {
            log.create_topic(name, topic().partitions(1)).unwrap();
            scope.spawn(move || {
                let mut member = join(log.consumer(GROUP).subscribe([name]));
                for round in 1..=50 {
                    member.try_poll().unwrap();
                    let offset = CommittedOffset::from(Offset(0)).metadata(round.to_string());
                    member.commit_offsets([((name, 0), offset)]).unwrap();
                }
                member.close().unwrap();
            });
        }
    });
    let offsets = logs[0].describe_group(GROUP).unwrap().offsets;
    assert_eq!(offsets.iter().map(|offset| &*offset.committed.metadata).collect::<Vec<_>>(), ["50"; 3]);
    for log in logs {
        log.close().unwrap();
    }
    assert_eq!(Arc::strong_count(&clock), 1);
}

#[test]
fn static_member_can_be_removed_from_any_node() {
    let (cluster, _) = start();
    for node in 0..=3 {
        let instance = format!("instance-{node}");
        join(subscriber(&cluster, 1).instance_id(&instance)).close().unwrap();
        assert_eq!(cluster.log(node).describe_group(GROUP).unwrap().members.len(), 1);
        cluster.log(node).remove_static_member(GROUP, &instance).unwrap();
        assert_eq!(cluster.log(0).describe_group(GROUP).unwrap().state, GroupState::Empty);
    }
}

/// The ways in which a member can stop without leaving its group.
#[derive(Clone, Copy, Debug)]
enum Disappearance {
    NodeKilled,
    KilledWithCoordinator,
    ClosedOnLastNode,
}

const DISAPPEARANCES: [Disappearance; 3] =
    [Disappearance::NodeKilled, Disappearance::KilledWithCoordinator, Disappearance::ClosedOnLastNode];
const SHORT_SESSION: Duration = Duration::from_secs(10);

fn start_with_short_sessions() -> (TestCluster, [u32; 3]) {
    let groups = GroupConfig::new().session_timeout(SHORT_SESSION);
    start_with(TestCluster::builder(3).customize(move |_, builder| builder.groups(groups)))
}

/// Lets a static member with the instance id `a` disappear. Returns the cluster, and the member's restarted node.
fn restart_after(disappearance: Disappearance) -> (TestCluster, u32) {
    let (cluster, [coordinator, second, third]) = start_with_short_sessions();
    let node = if matches!(disappearance, Disappearance::NodeKilled) { second } else { coordinator };
    let mut member = join(subscriber(&cluster, node).instance_id("a"));
    poll_until_balanced(&cluster, &mut [&mut member]);
    match disappearance {
        Disappearance::NodeKilled | Disappearance::KilledWithCoordinator => cluster.kill(node),
        Disappearance::ClosedOnLastNode => {
            cluster.stop(second);
            cluster.stop(third);
            drop(member);
            cluster.stop(node);
            cluster.restart(second);
            cluster.restart(third);
        }
    }
    cluster.restart(node);
    (cluster, node)
}

/// Returns how long a new member with the instance id `a` waits for its partitions.
fn wait_of_successor(cluster: &TestCluster, node: u32) -> Duration {
    let started = cluster.now();
    let mut successor = join(subscriber(cluster, node).instance_id("a"));
    poll_until_balanced(cluster, &mut [&mut successor]);
    cluster.now().since(started)
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn successor_of_a_static_member_on_its_restarted_node_does_not_wait_for_its_session() {
    for disappearance in DISAPPEARANCES {
        let (cluster, node) = restart_after(disappearance);
        let wait = wait_of_successor(&cluster, node);
        assert!(wait < SHORT_SESSION / 2, "{disappearance:?}: {wait:?}");
    }
}

/// Kills the node of a static member with the instance id `a`, and does not restart it.
fn lose_static_member() -> TestCluster {
    let (cluster, [_, node, _]) = start_with_short_sessions();
    let mut member = join(subscriber(&cluster, node).instance_id("a"));
    poll_until_balanced(&cluster, &mut [&mut member]);
    cluster.kill(node);
    cluster
}

/// The coordinator cannot know that the previous member has stopped reading.
#[test]
fn successor_of_a_static_member_on_a_lost_node_waits_for_its_session() {
    let wait = wait_of_successor(&lose_static_member(), 0);
    assert!(SHORT_SESSION / 2 < wait && wait < 2 * SHORT_SESSION, "{wait:?}");
}

#[test]
fn removing_a_static_member_that_never_left_spares_its_successor_the_wait() {
    let cluster = lose_static_member();
    cluster.log(0).remove_static_member(GROUP, "a").unwrap();
    let wait = wait_of_successor(&cluster, 0);
    assert!(wait < SHORT_SESSION / 2, "{wait:?}");
}

#[test]
fn synced_offset_commit_survives_a_power_loss_on_all_nodes() {
    let cluster = TestCluster::builder(3)
        .config(|config| config.offsets_topic_partitions(1).internal_topic_durability(Durability::Sync))
        .start();
    cluster.create_topic(TOPIC, topic());
    commit(&mut manual_consumer(&cluster, 0), 7).unwrap();
    (0..=3).for_each(|node| cluster.power_loss(node));
    (0..=3).for_each(|node| cluster.restart(node));
    cluster.run_for(10 * SECOND);
    assert_eq!(committed(&cluster, 0), Some(7));
}

#[test]
fn durability_that_comes_too_late_for_the_offsets_topic_is_reported_until_it_is_set() {
    let cluster = TestCluster::builder(3)
        .config(|config| config.offsets_topic_partitions(1).internal_topic_durability(Durability::Auto))
        .start();
    cluster.create_topic(TOPIC, topic());
    commit(&mut manual_consumer(&cluster, 0), 7).unwrap();
    cluster.try_restart(1, cluster.config().clone().internal_topic_durability(Durability::Sync)).unwrap();
    cluster.run_for(20 * SECOND);
    let log = cluster.log(1);
    let errors = log.background_errors();
    assert!(errors.iter().any(|error| error.to_string().contains("internal_topic_durability")), "{errors:?}");

    log.set_topic_config("__consumer_offsets", TopicConfig::new().durability(Durability::Sync)).unwrap();
    cluster.run_for(20 * SECOND);
    assert!(log.background_errors().is_empty(), "{:?}", log.background_errors());
}
