//! Retries against the current leader of a partition.

use super::*;
use crate::config::TopicConfig;
use crate::directory::local_topics::{Route, Topic, Topics};
use crate::error::{OtherError, TimeoutReason};
use crate::runtime::scheduler::Scheduler;
use crate::types::{LeaderEpoch, PartitionState};

const TOPIC: TopicId = TopicId([1; 16]);
/// A leader that never responds.
const SILENT: NodeId = NodeId(1);
/// A node that responds with `NotLeader`.
const DEPOSED: NodeId = NodeId(2);
const HEALTHY: NodeId = NodeId(3);

fn elect(topics: &LocalTopics, leader: Option<NodeId>) {
    let leader_epoch = LeaderEpoch(topics.version().try_into().unwrap());
    let routes = vec![Route::new(CALLER, PartitionState { leader, leader_epoch, ..PartitionState::default() }, None)];
    let topic = Topic { tier: None, name: "orders".into(), id: TOPIC, config: TopicConfig::new(), routes };
    topics.publish(Topics::from([("orders".into(), Arc::new(topic))]));
}

/// Starts a call that records each attempt in `pair.started`.
fn start(pair: &Pair, leader: Option<NodeId>) -> (Arc<LocalTopics>, Task<Result<()>>) {
    let router = Arc::clone(&pair.routers[&CALLER]);
    let attempts = Arc::clone(&pair.started);
    let scheduler = Arc::new(Scheduler::new(Arc::clone(&router.endpoint.env), /* background threads */ false));
    let topics = Arc::new(LocalTopics::new(Arc::clone(&router.endpoint.env), scheduler));
    elect(&topics, leader);
    let attempt = move |leader: Leader| {
        attempts.lock().push(leader.node.0.into());
        async move {
            match leader.node {
                SILENT => std::future::pending().await,
                DEPOSED => Err(Error::NotLeader { partition: ("orders", 0).into() }),
                _ => Ok(()),
            }
        }
    };
    let shared = Arc::clone(&topics);
    let deadline = pair.clock.monotonic().after(Duration::from_secs(1));
    let call = async move { router.call_leader(&shared, TOPIC, 0, deadline, attempt).await };
    let task = pair.routers[&CALLER].endpoint.executor.spawn(call);
    pair.advance(Duration::ZERO);
    (topics, task)
}

#[test]
fn new_leader_is_tried_without_delay() {
    let pair = Pair::new();
    let (topics, call) = start(&pair, None);
    for leader in [SILENT, DEPOSED, HEALTHY] {
        elect(&topics, Some(leader));
        pair.advance(Duration::ZERO);
    }
    call.try_take().unwrap().unwrap();
    assert_eq!(*pair.started.lock(), [1, 2, 3]);
}

#[test]
fn retries_back_off_and_end_with_the_last_error() {
    let pair = Pair::new();
    let error = pair.finish(&start(&pair, Some(DEPOSED)).1).unwrap_err();
    assert!(error.is_timeout() && matches!(error.last_attempt(), Error::NotLeader { .. }), "{error}");
    // The attempts start at 0, 100, 300, 550 and 800 ms.
    assert_eq!(pair.started.lock().len(), 5);
    assert!(matches!(
        pair.finish(&start(&pair, Some(SILENT)).1),
        Err(Error::TimedOut { reason: TimeoutReason::Request { node: SILENT } })
    ));
    let error = pair.finish(&start(&pair, None).1).unwrap_err();
    assert!(error.is_timeout() && matches!(error.last_attempt(), Error::LeaderNotAvailable { .. }), "{error}");
}

#[test]
fn deleting_the_topic_ends_the_retries() {
    let pair = Pair::new();
    let (topics, call) = start(&pair, Some(SILENT));
    topics.publish(Topics::new());
    pair.advance(Duration::ZERO);
    assert!(matches!(call.try_take(), Some(Err(Error::Other(OtherError::UnknownTopicId { id: TOPIC })))));
}
