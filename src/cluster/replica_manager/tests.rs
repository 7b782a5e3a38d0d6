//! Tests of the fetch sessions and replicas of one node. Each test sends the requests that the other nodes would send.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::fetch_sessions::FetchSessions;
use super::messages::{decode_fetch, decode_response, encode_fetch};
use super::registry::Registry;
use crate::clock::{ManualClock, MonotonicTime};
use crate::cluster::replica::{
    Assignment, ClusterReplica, FetchStep, PartitionFetch, RoleChange, SessionLink, WorkQueue,
};
use crate::cluster::replication::{FetchPosition, IsrReplication, ReplicationContext};
use crate::config::{ClusterConfig, Durability, PartitionConfig};
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::partition::{
    AppendPreconditions, AppendTicket, DecompressionSlots, LogContext, OffsetCheckpoints, Partition, PartitionKind,
};
use crate::protocol::{FetchPartitionData, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, ReplicaState};
use crate::record::{BatchBuilder, Record};
use crate::runtime::executor::{Executor, Task};
use crate::runtime::partition_workers::PartitionWorkers;
use crate::storage::MemoryStorage;
use crate::types::{Fault, LeaderEpoch, NodeId, Offset, PartitionState, Timestamp, TopicId};

const TOPIC: TopicId = TopicId([7; 16]);
const EPOCH: LeaderEpoch = LeaderEpoch(5);
const NODE_EPOCH: u64 = 10;
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
/// A registered node without replicas.
const BYSTANDER: NodeId = NodeId(3);
const SECOND: Duration = Duration::from_secs(1);

fn assign(replica: &ClusterReplica, assignment: Assignment, fetcher: Option<Arc<WorkQueue>>) {
    replica.roles().start_role_change(RoleChange { assignment, fetcher });
    replica.roles().finish_role_change();
}

/// A node that leads three partitions.
struct Fixture {
    clock: Arc<ManualClock>,
    executor: Arc<Executor>,
    registry: Arc<Registry>,
    sessions: Arc<FetchSessions>,
    replicas: [Arc<Replica>; 3],
}

impl Fixture {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let storage = MemoryStorage::new(0).shared();
        let executor = Executor::new(Arc::clone(&clock) as _, || {});
        let workers = PartitionWorkers::new(&executor);
        let registry = Arc::new(Registry::default());
        storage.create_directory(Path::new("/log")).unwrap();
        let checkpoints = Arc::new(
            OffsetCheckpoints::open(Arc::clone(&storage), Path::new("/log"), /* clean shutdown */ false).unwrap(),
        );
        let replicas = [0, 1, 2].map(|index| {
            let context = LogContext {
                checkpoints: Arc::clone(&checkpoints),
                topic_id: TOPIC,
                flush_listener: None,
                kind: PartitionKind::Replica,
                node_id: None,
            };
            let builder = Partition::builder(format!("/log/orders-{index}")).storage(Arc::clone(&storage));
            let config = PartitionConfig::new().durability(Durability::Auto);
            let partition = builder.config(config).in_log(context).open().unwrap();
            let isr = IsrReplication::new(&ReplicationContext::new(LEADER, partition.name().clone(), 30 * SECOND));
            let replica = ClusterReplica::new(
                PartitionId::new(TOPIC, index),
                partition,
                Box::new(isr),
                Arc::clone(&executor),
                &workers,
                super::MemoryBudget::new(0),
                Arc::default(),
            );
            let replica = Arc::new(replica);
            registry.insert(Arc::clone(&replica), executor.spawn(Arc::clone(&replica).run()));
            assign(&replica, assignment(|_| {}), None);
            Replica::in_cluster(replica)
        });
        let sessions = Arc::new(FetchSessions::new(
            Arc::clone(&executor),
            Arc::clone(&registry),
            &ClusterConfig::new("test", [LEADER]),
        ));
        sessions.set_node_epochs([LEADER, FOLLOWER, BYSTANDER].map(|node| (node, NodeEpoch(NODE_EPOCH))).into());
        Self { clock, executor, registry, sessions, replicas }
    }

    fn advance(&self, duration: Duration) -> MonotonicTime {
        self.clock.advance(duration);
        self.executor.run(self.executor.now());
        self.executor.now()
    }

    fn append(&self, index: usize) -> AppendTicket {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("a").timestamp(Timestamp(0))).unwrap();
        self.executor.call_then_poll_tasks(|| self.replicas[index].partition().append(&mut batch).unwrap().ticket())
    }

    fn send(&self, from: NodeId, request: FetchRequest) -> Task<Result<FetchResponse>> {
        let sessions = Arc::clone(&self.sessions);
        self.executor.call_then_poll_tasks(|| self.executor.spawn(async move { sessions.fetch(from, request).await }))
    }

    fn fetch_as(&self, from: NodeId, request: FetchRequest) -> Result<Vec<FetchPartitionData>> {
        let response = self.send(from, request).try_take().expect("the fetch should not wait")?;
        Ok(response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
    }

    fn fetch(&self, request: FetchRequest) -> Vec<FetchPartitionData> {
        self.fetch_as(FOLLOWER, request).unwrap()
    }
}

fn assignment(change: impl FnOnce(&mut PartitionState)) -> Assignment {
    let mut state = PartitionState { leader_epoch: EPOCH, ..PartitionState::new(vec![LEADER, FOLLOWER]) };
    change(&mut state);
    let active_nodes = Arc::new([(LEADER, NODE_EPOCH), (FOLLOWER, NODE_EPOCH)].into_iter().collect());
    Assignment {
        node_id: LEADER,
        candidates: [&state.isr[..], &state.eligible_leaders].concat(),
        state,
        min_isr: 2,
        accepted_loss_epoch: None,
        reassignment: None,
        pending_removal: None,
        is_offline: false,
        disk: crate::cluster::disk_monitor::ReplicaDisk::Normal,
        owned_tier: None,
        active_nodes: Arc::clone(&active_nodes),
        reachable_nodes: active_nodes,
    }
}

/// Returns a request in the follower's first session. Each entry of `offsets` is `(partition index, fetch offset)`.
fn request(session_epoch: i32, offsets: &[(u32, u64)]) -> FetchRequest {
    let partitions = offsets.iter().map(|&(index, offset)| {
        let position = FetchPosition { offset: Offset(offset), durable_offset: Offset(offset), ..Default::default() };
        encode_fetch(
            index,
            &PartitionFetch {
                leader_epoch: EPOCH,
                position,
                log_start: Offset::ZERO,
                intact_offset: Offset::ZERO,
                caught_up_epoch: Some(EPOCH),
                stays_out_of_isr: false,
                tier_fault: None,
                max_bytes: 1 << 20,
            },
        )
    });
    FetchRequest {
        session_id: 1,
        session_epoch,
        topics: vec![FetchTopic { topic_id: TOPIC, partitions: partitions.collect(), ..Default::default() }],
        replica_state: Some(ReplicaState { replica_id: FOLLOWER, replica_epoch: Some(NodeEpoch(NODE_EPOCH)) }),
        ..FetchRequest::default()
    }
}

fn indexes(partitions: &[FetchPartitionData]) -> Vec<u32> {
    partitions.iter().map(|data| data.partition_index).collect()
}

#[test]
fn responses_contain_only_changed_partitions() {
    let node = Fixture::new();
    assert_eq!(indexes(&node.fetch(request(0, &[(0, 0), (1, 0), (2, 0)]))), [0, 1, 2]);
    assert!(node.fetch(request(1, &[])).is_empty());
    node.append(1);
    assert_eq!(indexes(&node.fetch(request(2, &[]))), [1]);
}

#[test]
fn offset_update_waits_briefly_for_the_records_of_its_own_partition() {
    let node = Fixture::new();
    node.append(0);
    node.fetch(request(0, &[(0, 0), (1, 0)]));
    node.append(1);
    assert_eq!(indexes(&node.fetch(request(1, &[(0, 1)]))), [1]);
    node.advance(Duration::from_millis(40));
    node.append(1);
    let partitions = node.fetch(request(2, &[(1, 1)]));
    assert_eq!(indexes(&partitions), [0, 1]);
    assert_eq!(partitions[0].high_watermark, Some(Offset(1)));
}

/// Appends to the first partition as a client's request does.
fn append_as_client(node: &Fixture) -> AppendTicket {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("a").timestamp(Timestamp(0))).unwrap();
    let replica = node.replicas[0].cluster().unwrap();
    let validator = replica.partition().validator().unwrap();
    let batch = validator
        .validate(batch.encode().unwrap(), None, crate::partition::GivenTimestamps::All, &DecompressionSlots::default())
        .unwrap();
    replica.as_leader().append(batch, AppendPreconditions::default()).unwrap().ticket()
}

#[test]
fn append_is_committed_without_the_task_of_the_replica() {
    let node = Fixture::new();
    let session = SessionLink::new(FOLLOWER, NodeEpoch(NODE_EPOCH));
    // The task sets its timer when the follower first lags, and keeps it for the later batches.
    node.append(0);
    for end in 2..5 {
        let ticket = append_as_client(&node);
        let fetch = decode_fetch(&request(0, &[(0, end)]).topics[0].partitions[0]).unwrap();
        node.replicas[0].cluster().unwrap().as_leader().on_fetch(&session, fetch).unwrap();
        node.replicas[0].poll_committed(ticket).unwrap().unwrap();
    }
    assert!(node.executor.deadline() > Some(node.executor.now()), "a task was woken");
}

#[test]
fn append_to_an_idle_replica_starts_the_timer_for_lagging_followers() {
    let node = Fixture::new();
    node.fetch(request(0, &[(0, 0)]));
    node.advance(100 * SECOND);
    append_as_client(&node);
    node.advance(Duration::ZERO);
    node.advance(30 * SECOND);
    let change = node.replicas[0].cluster().unwrap().as_leader().take_isr_change().unwrap();
    assert_eq!(change.isr, [(LEADER, NODE_EPOCH)]);
}

#[test]
fn partitions_take_turns_when_responses_are_full() {
    let node = Fixture::new();
    for index in [0, 0, 1, 1, 2, 2] {
        node.append(index);
    }
    let mut positions = vec![(0, 0), (1, 0), (2, 0)];
    for (epoch, expected) in (0..).zip([0, 1, 2, 0]) {
        assert_eq!(indexes(&node.fetch(FetchRequest { max_bytes: 1, ..request(epoch, &positions) })), [expected]);
        positions = vec![(expected, 1)];
    }
}

#[test]
fn interrupt_ends_the_wait_even_if_it_overtakes_the_fetch() {
    let node = Fixture::new();
    let long_poll = |epoch| node.send(FOLLOWER, FetchRequest { max_wait: SECOND, ..request(epoch, &[]) });
    node.fetch(request(0, &[(0, 0)]));
    node.sessions.interrupt(FOLLOWER, 1, 1);
    long_poll(1).try_take().unwrap().unwrap();
    let waiting = long_poll(2);
    assert!(waiting.try_take().is_none());
    node.executor.call_then_poll_tasks(|| node.sessions.interrupt(FOLLOWER, 1, 2));
    waiting.try_take().unwrap().unwrap();
}

#[test]
fn stale_and_future_leader_epochs_fail_only_their_partitions() {
    let node = Fixture::new();
    let tickets = [0, 1, 2].map(|index| node.append(index));
    let mut request = request(0, &[(0, 1), (1, 1), (2, 1), (9, 0)]);
    request.topics[0].partitions[0].current_leader_epoch = Some(LeaderEpoch(4));
    request.topics[0].partitions[1].current_leader_epoch = Some(LeaderEpoch(6));
    let errors: Vec<_> = node.fetch(request).into_iter().map(|data| data.error).collect();
    assert!(matches!(errors[0], Some(Error::Other(OtherError::FencedLeaderEpoch { current: EPOCH, .. }))));
    assert!(matches!(errors[1], Some(Error::Other(OtherError::UnknownLeaderEpoch { current: EPOCH, .. }))));
    assert!(matches!(errors[2..], [Some(Error::Other(OtherError::UnknownTopicId { .. })), None]));
    let results = [0, 1, 2].map(|index| node.replicas[index].poll_committed(tickets[index]));
    assert!(matches!(results, [None, None, Some(Ok(()))]));
}

#[cfg(feature = "tiering")]
#[test]
fn leader_inspects_a_fault_once_while_a_follower_keeps_announcing_it() {
    use crate::config::{BucketAccess, PartitionTiering, TopicTiering};
    use crate::types::TierId;

    let node = Fixture::new();
    let partition = node.replicas[0].partition();
    let id = TierId([1; 16]);
    let settings = TopicTiering { is_enabled: true, ..TopicTiering::DEFAULT };
    let mut config = partition.config();
    config.tier = Some(PartitionTiering { id, access: BucketAccess::Owner, settings });
    partition.apply_config(config).unwrap();
    let announce = |session_epoch, tier_fault| {
        let mut request = request(session_epoch, &[(0, 0)]);
        request.topics[0].partitions[0].tier_fault = tier_fault;
        node.fetch(request);
        partition.tier().faults().first()
    };

    let fault = Fault::Object(Offset::ZERO);
    assert_eq!(announce(0, Some(fault)), Some(fault));
    partition.tiered_log().update_faults(id, |faults| faults.dismiss(fault));
    assert_eq!(announce(1, Some(fault)), None);
    assert_eq!(announce(2, None), None);
    assert_eq!(announce(3, Some(fault)), Some(fault));
}

#[test]
fn invalid_fetches_change_nothing() {
    let node = Fixture::new();
    let ticket = node.append(0);
    node.fetch(request(0, &[(0, 0)]));
    let fetch = |from, replica_id, node_epoch, session_epoch| {
        let replica_state = Some(ReplicaState { replica_id, replica_epoch: Some(NodeEpoch(node_epoch)) });
        node.fetch_as(from, FetchRequest { replica_state, ..request(session_epoch, &[(0, 1)]) })
    };
    assert!(matches!(fetch(BYSTANDER, FOLLOWER, NODE_EPOCH, 0), Err(Error::Other(OtherError::InvalidRequest { .. }))));
    assert!(matches!(fetch(NodeId(9), NodeId(9), NODE_EPOCH, 0), Err(Error::Other(OtherError::StaleNodeEpoch { .. }))));
    assert!(matches!(
        fetch(FOLLOWER, FOLLOWER, NODE_EPOCH - 1, 0),
        Err(Error::Other(OtherError::StaleNodeEpoch { .. }))
    ));
    assert!(matches!(fetch(FOLLOWER, FOLLOWER, NODE_EPOCH, 2), Err(Error::Other(OtherError::InvalidFetchSession))));
    assert!(matches!(
        fetch(BYSTANDER, BYSTANDER, NODE_EPOCH, 0).unwrap()[0].error,
        Some(Error::Other(OtherError::InvalidRequest { .. }))
    ));
    assert!(node.replicas[0].poll_committed(ticket).is_none());
    fetch(FOLLOWER, FOLLOWER, NODE_EPOCH, 1).unwrap();
    node.replicas[0].poll_committed(ticket).unwrap().unwrap();
}

#[test]
fn fetch_confirms_leadership_as_of_the_previous_response() {
    let node = Fixture::new();
    let confirmed = || [0, 1, 2].map(|index| node.replicas[index].leadership_confirmed_at(node.executor.now()));
    let first = node.advance(SECOND);
    node.fetch(request(0, &[(0, 0), (1, 0), (2, 0)]));
    assert_eq!(confirmed(), [None; 3]);
    let second = node.advance(SECOND);
    node.fetch(request(1, &[]));
    assert_eq!(confirmed(), [Some(first); 3]);

    node.advance(SECOND);
    let mut request = request(2, &[(1, 0)]);
    request.topics[0].partitions[0].current_leader_epoch = Some(LeaderEpoch(7));
    request.forgotten_topics_data = vec![ForgottenTopic { topic_id: TOPIC, partitions: vec![0], ..Default::default() }];
    node.fetch(request);
    assert_eq!(confirmed(), [Some(first), Some(first), Some(second)]);
}

#[test]
fn untrusted_candidate_must_confirm_the_leadership_too() {
    let node = Fixture::new();
    let replica = &node.replicas[0];
    let now = node.advance(SECOND);
    let alone = assignment(|state| state.isr = vec![LEADER]);
    assign(replica.cluster().unwrap(), Assignment { candidates: vec![LEADER, FOLLOWER], ..alone.clone() }, None);
    assert_eq!(replica.leadership_confirmed_at(now), None);
    assign(replica.cluster().unwrap(), alone, None);
    assert_eq!(replica.leadership_confirmed_at(now), Some(now));
}

#[test]
fn former_leader_rejects_clients_while_its_role_change_waits_for_the_disk() {
    let node = Fixture::new();
    for (replica, leader) in node.replicas.iter().zip([Some(FOLLOWER), Some(LEADER), None]) {
        let assignment = assignment(|state| (state.leader, state.leader_epoch) = (leader, LeaderEpoch(7)));
        replica.cluster().unwrap().roles().start_role_change(RoleChange { assignment, fetcher: None });
        for epoch in [None, Some(EPOCH)] {
            assert!(matches!(replica.check_leader(epoch), Err(Error::NotLeader { .. })));
        }
        replica.cluster().unwrap().roles().finish_role_change();
        assert_eq!(replica.check_leader(None).is_ok(), leader == Some(LEADER));
    }
}

#[test]
fn waiting_appends_fail_when_the_isr_is_too_small_or_the_leader_resigns() {
    let node = Fixture::new();
    let [shrunk, resigned] = [0, 1].map(|index| {
        let replica = Arc::clone(&node.replicas[index]);
        let ticket = node.append(index);
        node.executor.spawn(async move { replica.committed(ticket).await })
    });
    node.advance(SECOND);
    let alone = assignment(|state| (state.isr, state.partition_epoch) = (vec![LEADER], 1));
    assign(node.replicas[0].cluster().unwrap(), alone, None);
    node.replicas[1].cluster().unwrap().roles().resign();
    node.advance(SECOND);
    assert!(matches!(shrunk.try_take(), Some(Err(Error::NotEnoughReplicasAfterAppend { .. }))));
    assert!(matches!(node.replicas[0].check_min_isr(), Err(Error::NotEnoughReplicas { in_sync: 1, required: 2, .. })));
    assert!(matches!(resigned.try_take(), Some(Err(Error::Other(OtherError::LeadershipLost { .. })))));
    assert!(matches!(node.replicas[1].check_leader(None), Err(Error::NotLeader { .. })));
}

#[test]
fn response_from_before_a_role_change_is_ignored() {
    let source = Fixture::new();
    let node = Fixture::new();
    let fetcher = Arc::default();
    source.append(0);
    let data = source.fetch(request(0, &[(0, 0)])).remove(0);
    let replica = node.registry.get(PartitionId::new(TOPIC, 0)).unwrap();
    let now = node.executor.running_time();
    let follow = |epoch| {
        let assignment = assignment(|state| (state.leader, state.leader_epoch) = (Some(FOLLOWER), LeaderEpoch(epoch)));
        assign(&replica, assignment, Some(Arc::clone(&fetcher)));
        let FetchStep::Fetch(fetch) = replica.as_follower().next_fetch(&fetcher, now) else {
            panic!("the follower should fetch")
        };
        fetch
    };
    let stale = follow(6);
    let _queued_before_change =
        replica.as_follower().on_fetch_response(&stale, decode_response(data.clone()), now).unwrap();
    let current = follow(7);
    for (fetch, log_end) in [(stale, 0), (current, 1), (current, 1)] {
        let _job = replica.as_follower().on_fetch_response(&fetch, decode_response(data.clone()), now);
        node.advance(Duration::ZERO);
        assert_eq!(replica.partition().log_end_offset(), Offset(log_end));
    }
}
