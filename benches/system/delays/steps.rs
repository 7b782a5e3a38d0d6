//! The steps in the life of a log and of a lone partition, from creation to closing.
//!
//! A step needs at least two syncs in a row if it must make data durable, and then a file that vouches for the data.

use std::sync::mpsc;
use std::time::Instant;

use anyhow::Result;
use support::nodes::{TOPIC, send_to_each};
use taffrail::{BatchBuilder, Log, Partition, PartitionConfig, Producer, Record, TopicConfig};

use super::{Arguments, Row, once, stop_nodes};

const VALUE: [u8; 1024] = [7; 1024];

pub(super) fn log(arguments: &Arguments) -> Result<()> {
    let write = |name, producer: &Producer| {
        once(name, arguments.commit(), || send_to_each(producer, arguments.partitions, &VALUE))
    };
    let mut nodes = once("start", arguments.sync() + arguments.synced_commit(), || arguments.start_nodes())?;
    let log = nodes.logs.remove(0);
    let config = TopicConfig::new().partitions(arguments.partitions);
    once("create the topic", arguments.synced_commit(), || log.create_topic(TOPIC, config))?;
    let producer = log.producer().open()?;
    write("first write to each partition", &producer)?;
    write("second write to each partition", &producer)?;
    stream(arguments, &producer)?;
    once("close a log", arguments.sync() + arguments.synced_commit(), || log.close())?;
    if arguments.is_standalone() {
        let log = once("reopen", arguments.sync(), || Log::open(nodes.root.path()))?;
        write("first write after reopening", &log.producer().open()?)?;
        once("close after that write", 2 * arguments.sync(), || log.close())?;
    }
    stop_nodes(nodes)
}

/// Sends keyed records as fast as the producer accepts them.
fn stream(arguments: &Arguments, producer: &Producer) -> Result<()> {
    let row = Row::start("unlimited stream, p99", 1, arguments.commit());
    let (sender, results) = mpsc::channel();
    for key in (0_u64..).take_while(|_| row.started.elapsed().as_secs_f64() < arguments.seconds) {
        let sender = sender.clone();
        let sent_at = Instant::now();
        producer.send_with_callback(TOPIC, Record::new(&VALUE).key(&key.to_be_bytes()), move |result| {
            // The receiver is gone only if the benchmark has already failed.
            let _ = sender.send(result.map(|_| sent_at.elapsed()));
        })?;
    }
    drop(sender);
    row.print(results.iter().collect::<Result<_, _>>()?, 99);
    Ok(())
}

pub(super) fn partition(arguments: &Arguments) -> Result<()> {
    let sync = arguments.sync();
    let directory = tempfile::tempdir()?;
    let open = || Partition::open(directory.path(), PartitionConfig::new());
    let partition = once("Partition: create", sync, open)?;
    once("Partition: first append", sync, || append(&partition))?;
    once("Partition: close", 2 * sync, || partition.close())?;
    let partition = once("Partition: reopen", sync, open)?;
    arguments.repeat("Partition: append and wait", sync, || append(&partition))?;
    once("Partition: roll", sync, || partition.roll())?;
    once("Partition: set_user_metadata", sync, || partition.set_user_metadata(b"vote"))?;
    once("Partition: delete_records", sync, || partition.delete_records(partition.high_watermark()))?;
    Ok(partition.close()?)
}

fn append(partition: &Partition) -> Result<()> {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(&VALUE))?;
    partition.append(&mut batch)?.wait()?;
    Ok(())
}
