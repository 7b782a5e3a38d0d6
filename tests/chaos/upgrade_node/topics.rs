//! The topics that one version creates, changes and moves, and that the other version must find as they were left.

use std::thread;

use taffrail::cluster::ReassignmentPlan;
use taffrail::{Log, NodeId, Record, Result, TopicConfig, TopicPartition};

use crate::{CHECK_INTERVAL, TIMEOUT};

/// The number of records, each in a batch of its own. A throttled move copies one batch whenever its leader changes.
const RECORDS: u32 = 30;
const MAX_MESSAGE_BYTES: u32 = 54_321;
/// The replicas that a topic has unless it is being moved.
const REPLICAS: [NodeId; 2] = [NodeId(2), NodeId(3)];
const OTHER_REPLICAS: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// Creates a topic with one partition, writes its records, changes a setting, and moves a replica.
pub(crate) fn create(log: &Log, topic: &str) -> Result<()> {
    log.ensure_topic(topic, TopicConfig::new().min_insync_replicas(1))?;
    let producer = log.producer().open()?;
    for number in 0..RECORDS {
        producer.send(topic, Record::new(&number.to_string()))?.wait()?;
    }
    producer.close()?;
    log.set_topic_config(topic, TopicConfig::new().max_message_bytes(MAX_MESSAGE_BYTES))?;
    move_to(log, topic, OTHER_REPLICAS)?;
    move_to(log, topic, REPLICAS)
}

/// Starts a move that is too slow to finish before [`finish_move`].
pub(crate) fn start_move(log: &Log, topic: &str) -> Result<()> {
    log.cluster()?.reassign(&plan(topic, OTHER_REPLICAS).throttle(1))
}

/// Checks that the move from [`start_move`] is still running, lets it finish, and moves the replica back.
pub(crate) fn finish_move(log: &Log, topic: &str) -> Result<()> {
    let moves = log.cluster()?.reassignments()?;
    let [running] = &moves[..] else { panic!("expected one running move, found {moves:?}") };
    assert_eq!(running.partition, TopicPartition::from((topic, 0)));
    assert_eq!(running.original, REPLICAS);
    assert_eq!(running.target, OTHER_REPLICAS);
    assert_eq!(running.throttle, Some(1));
    move_to(log, topic, OTHER_REPLICAS)?;
    move_to(log, topic, REPLICAS)
}

/// Checks that a topic is as [`create`] has left it.
pub(crate) fn check(log: &Log, topic: &str) -> Result<()> {
    let mut reader = log.reader().topics([topic]).open()?;
    let mut numbers = Vec::new();
    while numbers.len() < RECORDS as usize {
        let records = reader.poll(TIMEOUT)?;
        assert!(!records.is_empty(), "{topic} has only the records {numbers:?}");
        for record in &records {
            numbers.push(record.value_str().unwrap().parse::<u32>().unwrap());
        }
    }
    assert_eq!(numbers, (0..RECORDS).collect::<Vec<_>>(), "the records of {topic}");
    let description = log.describe_topic(topic)?;
    assert_eq!(description.assignments[0].replicas, REPLICAS, "the replicas of {topic}");
    let setting = ("max.message.bytes", MAX_MESSAGE_BYTES.to_string());
    assert!(description.config.settings().contains(&setting), "{topic} has lost its setting");
    Ok(())
}

/// Moves the partition, and waits for that move only.
fn move_to(log: &Log, topic: &str, replicas: [NodeId; 2]) -> Result<()> {
    log.cluster()?.reassign(&plan(topic, replicas))?;
    while log.partition_states(topic)?[0].replicas != replicas {
        thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

fn plan(topic: &str, replicas: [NodeId; 2]) -> ReassignmentPlan {
    ReassignmentPlan::new().assign((topic, 0), replicas)
}
