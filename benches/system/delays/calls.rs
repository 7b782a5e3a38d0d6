//! The blocking calls of a log and its clients, made by many threads at once.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use support::nodes::{TIMEOUT, TOPIC, read_values, send_to_each};
use taffrail::admin::OffsetResetTarget;
use taffrail::{Consumer, Log, Offset, Record, Timestamp, TopicConfig};

use super::{Arguments, stop_nodes};

const VALUE: &[u8] = &[7; 100];

/// Starts the nodes, writes a record to each partition, and runs `measure` on the leader of partition 0.
fn with_log(arguments: &Arguments, measure: impl FnOnce(&Log) -> Result<()>) -> Result<()> {
    let nodes = arguments.start_nodes()?;
    nodes.logs[0].create_topic(TOPIC, TopicConfig::new().partitions(arguments.partitions))?;
    send_to_each(&nodes.logs[0].producer().open()?, arguments.partitions, VALUE)?;
    let leader = nodes.logs[0].describe_topic(TOPIC)?.assignments[0].leader;
    let index = leader.map_or(0, |id| id.0.saturating_sub(1));
    measure(&nodes.logs[index as usize])?;
    stop_nodes(nodes)
}

fn next_number() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn new_name() -> String {
    format!("name-{}", next_number())
}

fn next_partition(arguments: &Arguments) -> u32 {
    next_number() % arguments.partitions
}

fn all_partitions(arguments: &Arguments) -> impl Iterator<Item = (&'static str, u32)> {
    (0..arguments.partitions).map(|index| (TOPIC, index))
}

pub(super) fn writes(arguments: &Arguments) -> Result<()> {
    let least = arguments.commit();
    let record = || Record::new(VALUE).partition(next_partition(arguments));
    with_log(arguments, |log| {
        let producer = log.producer().open()?;
        arguments.repeat("callback", least, || {
            let (sender, result) = mpsc::channel();
            let callback = move |result| sender.send(result).expect("the caller should be waiting");
            producer.send_with_callback(TOPIC, record(), callback)?;
            Ok(result.recv()??)
        })?;
        let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
        let async_producer = runtime.block_on(log.producer().open_async())?;
        arguments.repeat("future", least, || {
            runtime.block_on(async { Ok(async_producer.send(TOPIC, record()).await?.await?) })
        })?;
        arguments.repeat("wait", least, || Ok(producer.send(TOPIC, record())?.wait()?))?;
        arguments.repeat("flush", least, || {
            let mut producer = producer.clone();
            let _ = producer.send(TOPIC, record())?;
            Ok(producer.flush()?)
        })?;
        let open = || Ok(log.producer().open()?);
        arguments.repeat_with("wait, a producer each", least, open, |own| Ok(own.send(TOPIC, record())?.wait()?))?;
        let appender = Mutex::new(log.appender((TOPIC, 0)).open()?);
        arguments.repeat("shared appender", least, || {
            let delivery = appender.lock().append(&[Record::new(VALUE)])?;
            Ok(delivery.wait()?)
        })
    })
}

pub(super) fn transactions(arguments: &Arguments) -> Result<()> {
    // The list of partitions, the records, the decision and the markers are committed in this order.
    let least = 4 * arguments.commit();
    with_log(arguments, |log| {
        let open = || Ok(log.transactional_producer(new_name()).open()?);
        for (name, count) in [("transaction, one partition", 1), ("transaction, all partitions", arguments.partitions)]
        {
            arguments.repeat_with(name, least, open, |producer| {
                let transaction = producer.begin()?;
                let first = next_partition(arguments);
                for index in first..first + count {
                    transaction.send(TOPIC, Record::new(VALUE).partition(index % arguments.partitions))?;
                }
                Ok(transaction.commit()?)
            })?;
        }
        arguments.repeat("open a transactional producer", arguments.commit(), open)
    })
}

pub(super) fn lookups(arguments: &Arguments) -> Result<()> {
    // An answer that must be current needs a round trip, which confirms the leadership.
    let confirmed = arguments.round_trip();
    with_log(arguments, |log| {
        arguments.repeat(
            "high_watermark",
            confirmed,
            || Ok(log.high_watermark((TOPIC, next_partition(arguments)))?),
        )?;
        arguments.repeat("describe_topic", Duration::ZERO, || Ok(log.describe_topic(TOPIC)?))?;
        arguments.repeat("partition_states", Duration::ZERO, || Ok(log.partition_states(TOPIC)?))?;
        arguments.repeat("list_topics", Duration::ZERO, || Ok(log.list_topics()?))?;
        let open = || Ok(log.reader().topics([TOPIC]).open()?);
        arguments.repeat_with("seek_to_end", confirmed, open, |reader| Ok(reader.seek_to_end(TOPIC)?))?;
        arguments
            .repeat_with("seek_to_time", Duration::ZERO, open, |reader| Ok(reader.seek_to_time(TOPIC, Timestamp(0))?))
    })
}

pub(super) fn groups(arguments: &Arguments) -> Result<()> {
    let confirmed = arguments.round_trip();
    let commit = |consumer: &mut Consumer| -> Result<()> {
        Ok(consumer.commit_offsets(all_partitions(arguments).map(|partition| (partition, Offset(1))))?)
    };
    with_log(arguments, |log| {
        let open = || Ok(log.consumer(new_name()).assign(all_partitions(arguments)).open()?);
        // The first commit creates the topic for the offsets.
        commit(&mut open()?)?;
        arguments.repeat_with("commit", arguments.commit(), open, commit)?;
        arguments
            .repeat_with("committed", confirmed, open, |consumer| Ok(consumer.committed(all_partitions(arguments))?))?;
        let reset = |group: &str| log.reset_group_offsets(group, TOPIC, OffsetResetTarget::Earliest);
        reset("idle")?;
        arguments.repeat("lag", confirmed, || Ok(log.lag("idle")?))?;
        arguments.repeat("describe_group", confirmed, || Ok(log.describe_group("idle")?))?;
        arguments.repeat("list_groups", confirmed, || Ok(log.list_groups()?))?;
        arguments.repeat("reset_group_offsets, delete_group", 2 * arguments.commit(), || {
            let group = new_name();
            reset(&group)?;
            Ok(log.delete_group(&group)?)
        })
    })
}

/// Each call opens a client, uses it once, and drops it.
pub(super) fn clients(arguments: &Arguments) -> Result<()> {
    with_log(arguments, |log| {
        arguments
            .repeat("open a reader, read", Duration::ZERO, || read_values(log, TOPIC, arguments.partitions.into()))?;
        let consume = || {
            let mut consumer = log.consumer(new_name()).subscribe([TOPIC]).open()?;
            ensure!(!consumer.poll(TIMEOUT)?.is_empty(), "the consumer received no records");
            Ok(consumer.close()?)
        };
        // The first group creates the topic for the offsets.
        consume()?;
        arguments.repeat("join a group, poll, leave", 2 * arguments.commit(), consume)?;
        arguments.repeat("open a producer, write", arguments.commit(), || {
            send_to_each(&log.producer().open()?, arguments.partitions, VALUE)
        })?;
        arguments.repeat("open an appender", arguments.commit(), || {
            Ok(log.appender((TOPIC, next_partition(arguments))).open()?)
        })
    })
}

pub(super) fn admin(arguments: &Arguments) -> Result<()> {
    let least = arguments.synced_commit();
    with_log(arguments, |log| {
        let config = TopicConfig::new().partitions(arguments.partitions);
        arguments.repeat("ensure_topic, which exists", arguments.round_trip(), || {
            Ok(log.ensure_topic(TOPIC, config.clone())?)
        })?;
        let producer = log.producer().open()?;
        arguments.repeat("wait, delete_records", arguments.commit() + least, || {
            let index = next_partition(arguments);
            let written = producer.send(TOPIC, Record::new(VALUE).partition(index))?.wait()?;
            Ok(log.delete_records((TOPIC, index), written.offset)?)
        })?;
        arguments.repeat("set_topic_config", least, || {
            let bytes = 1_000_000 + next_number();
            Ok(log.set_topic_config(TOPIC, TopicConfig::new().set("max.message.bytes", &bytes.to_string())?)?)
        })?;
        arguments.repeat("create_topic, delete_topic", 2 * least, || {
            let name = new_name();
            log.create_topic(&name, TopicConfig::new())?;
            Ok(log.delete_topic(&name)?)
        })?;
        if let Ok(cluster) = log.cluster() {
            arguments.repeat("describe the cluster", Duration::ZERO, || Ok(cluster.describe()?))?;
            arguments
                .repeat("elect_preferred_leaders", arguments.round_trip(), || Ok(cluster.elect_preferred_leaders()?))?;
        }
        Ok(())
    })
}
