//! Tests a group coordinator that has many batches in flight, on a simulated cluster.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::config::TopicConfig;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::error::Error;
use crate::group::coordinator::GroupRequest;
use crate::group::state_machine::{Command, OffsetAndMetadata};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::node::Node;
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::state_machine::ProducerIdentity;
use crate::testkit::cluster::TestCluster;
use crate::transaction::client::expect_identity;
use crate::transaction::request::TxnRequest;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TopicPartition};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const MEMBERS: u32 = 40;
const EVENTS_PER_MEMBER: u32 = 5;
/// The members get the events in turn, 400 per second.
const EVENT_INTERVAL: Duration = Duration::from_micros(2500);

/// A task that makes the requests of a transactional producer, whose blocking calls could not overlap on the one thread
/// of a simulated cluster. It writes no output records, because the members would share nothing in doing so.
struct Member {
    node: Arc<Node>,
    /// The index of the member, and of its partition.
    index: u32,
    group: String,
    transactional_id: String,
    producer: ProducerIdentity,
}

impl Member {
    fn open(node: &Arc<Node>, index: u32, group: String) -> Self {
        let transactional_id = format!("member-{index}");
        let producer = node.txn_client().init_producer_id(&transactional_id, Duration::from_secs(60)).unwrap();
        Self { node: Arc::clone(node), index, group, transactional_id, producer }
    }

    /// Commits all events that have arrived in one transaction, until none are left. Returns the delay of each event.
    async fn run(mut self, start: MonotonicTime) -> Vec<Duration> {
        let executor = Arc::clone(self.node.scheduler().executor());
        let arrival = |turn| start.after(EVENT_INTERVAL * (turn * MEMBERS + self.index));
        let arrivals: Vec<_> = (0..EVENTS_PER_MEMBER).map(arrival).collect();
        let mut delays = Vec::new();
        while let Some(&next_arrival) = arrivals.get(delays.len()) {
            executor.sleep_until(next_arrival).await;
            let polled_end = arrivals.partition_point(|arrival| *arrival <= executor.now());
            self.commit(Offset(polled_end as u64)).await;
            for arrival in &arrivals[delays.len()..polled_end] {
                delays.push(executor.now().since(*arrival));
            }
        }
        delays
    }

    async fn commit(&mut self, offset: Offset) {
        let deadline = self.node.env().api_deadline();
        let transactions = self.node.txn_client();
        let id = &self.transactional_id;
        let producer = self.producer;
        let topic_id = self.node.local_topics().get(TOPIC).unwrap().id;
        let partition = TopicPartition::from((TOPIC, self.index));
        transactions.add_partitions_async(id, producer, &[(topic_id, partition)], deadline).await.unwrap();

        let commit = commit_command(&self.group, self.index, offset, Some(producer));
        let request = GroupRequest { topic_ids: vec![topic_id], transactional_id: Some(id.clone()), ..commit.into() };
        self.node.groups().send(request, deadline).await.unwrap();

        let end = TxnRequest::EndTxn { producer, outcome: TransactionResult::Committed };
        let reply = transactions.call(id, end, deadline, /* attempts */ &mut 0).await.unwrap();
        self.producer = expect_identity(reply).unwrap();
    }
}

fn commit_command(group: &str, index: u32, offset: Offset, producer: Option<ProducerIdentity>) -> Command {
    let offset = OffsetAndMetadata {
        offset,
        leader_epoch: None,
        metadata: String::new(),
        negative_offset: None,
        known_reset: None,
    };
    let offsets = vec![(TopicPartition::from((TOPIC, index)), offset)];
    Command::CommitOffsets { group: group.to_owned(), member: None, offsets, producer }
}

/// Returns the median virtual time from an event's arrival until its commit. `group_of` names each member's group.
fn median_delay(group_of: fn(u32) -> String) -> Duration {
    let cluster = TestCluster::builder(3).config(|config| config.offsets_topic_partitions(20)).start().unwrap();
    let log = cluster.log(NodeId(0));
    log.create_topic(TOPIC, TopicConfig::new().partitions(MEMBERS).replication_factor(3)).unwrap();
    let node = log.node();
    node.groups().ensure_offsets_topic().unwrap();
    let members: Vec<_> = (0..MEMBERS).map(|index| Member::open(node, index, group_of(index))).collect();
    cluster.run_for(Duration::from_secs(1));

    let start = cluster.now();
    let mut tasks = Vec::new();
    for member in members {
        tasks.push(node.scheduler().executor().spawn(member.run(start)));
    }
    let mut delays = Vec::new();
    for task in tasks {
        delays.extend(node.scheduler().block_on(task).unwrap());
    }
    delays.sort();
    delays[delays.len() / 2]
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn members_of_one_group_commit_as_fast_as_separate_groups() {
    let one_group = median_delay(|_| GROUP.to_owned());
    let separate_groups = median_delay(|index| format!("{GROUP}-{index}"));
    assert!(one_group <= 2 * separate_groups, "{one_group:?} in one group, {separate_groups:?} in separate groups");
}

/// Returns a cluster in which [`GROUP`] has committed offset 1, and the node of its coordinator. Appends wait for a
/// worker, as they do with real threads.
fn start_with_committed_offset() -> (TestCluster, NodeId) {
    let builder = TestCluster::builder(3).interleave_workers(true);
    let cluster = builder.config(|config| config.offsets_topic_partitions(1)).start().unwrap();
    let log = cluster.log(NodeId(0));
    log.create_topic(TOPIC, TopicConfig::new().replication_factor(3)).unwrap();
    let topic_id = log.node().local_topics().get(TOPIC).unwrap().id;
    let commit = GroupRequest { topic_ids: vec![topic_id], ..commit_command(GROUP, 0, Offset(1), None).into() };
    let reply = log.node().groups().send(commit, log.node().env().api_deadline());
    log.node().scheduler().block_on(reply).unwrap().unwrap();
    let coordinator = log.node().local_topics().get(OFFSETS_TOPIC).unwrap().route(0).unwrap().state.leader.unwrap();
    (cluster, coordinator)
}

fn stable_offset(cluster: &TestCluster, node: NodeId) -> Result<Offset, Error> {
    let log = cluster.log(node);
    let deadline = log.node().env().api_deadline();
    let offsets = log.node().groups().fetch_offsets(GROUP, None, /* require stable */ true, deadline)?;
    Ok(offsets[0].1.value.offset)
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn replaced_coordinator_reveals_none_of_its_uncommitted_batches() {
    let (cluster, coordinator) = start_with_committed_offset();
    let log = cluster.log(coordinator);
    let groups = log.node().groups().local_coordinator();
    let committed_end = groups.log_end_offset(GROUP).unwrap();
    cluster.isolate(coordinator);
    let mut responders = Vec::new();
    for offset in 2..7 {
        responders.push(groups.submit(commit_command(GROUP, 0, Offset(offset), None).into()).unwrap());
    }
    let fetch = Command::FetchOffsets { group: GROUP.to_owned(), partitions: None, require_stable: false };
    responders.push(groups.submit(fetch.into()).unwrap());
    cluster.run_until("all commits are appended", || groups.log_end_offset(GROUP) == Some(committed_end.plus(5)));

    assert_eq!(stable_offset(&cluster, NodeId(0)).unwrap(), Offset(1));
    cluster.heal();
    cluster.run_until("all requests have ended", || responders.iter().all(|responder| responder.is_complete()));
    for responder in responders {
        responder.wait().unwrap_err();
    }
    assert_eq!(stable_offset(&cluster, coordinator).unwrap(), Offset(1));
}

/// Before KIP-890, a producer's transactions share an epoch, so only the order tells which offsets a marker commits.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn offsets_do_not_pass_a_queued_marker_of_their_producer() {
    let (cluster, coordinator) = start_with_committed_offset();
    let log = cluster.log(coordinator);
    let groups = log.node().groups().local_coordinator();
    let producer = ProducerIdentity { id: ProducerId(7), epoch: ProducerEpoch(0) };
    let marker = TxnMarkerEntry {
        producer,
        result: TransactionResult::Committed,
        version: TransactionVersion::V1,
        coordinator_epoch: LeaderEpoch(0),
    };
    groups.submit(commit_command(GROUP, 0, Offset(2), Some(producer)).into()).unwrap();
    groups.submit_marker(&(OFFSETS_TOPIC, 0).into(), marker, log.node().env().now()).unwrap();
    let next = groups.submit(commit_command(GROUP, 0, Offset(3), Some(producer)).into()).unwrap();
    cluster.run_until("the next transaction has its offsets", || next.is_complete());
    next.wait().unwrap();

    let offsets = log.node().groups().committed_offsets(GROUP, log.node().env().api_deadline()).unwrap();
    assert_eq!(offsets.into_values().collect::<Vec<_>>(), [Offset(2)]);
    let stable = stable_offset(&cluster, coordinator);
    assert!(matches!(stable, Err(Error::UnstableOffsetCommit { .. })), "{stable:?}");
}
