//! The application that `drivers/test_migration.py` moves to Kafka and back.
//!
//! ```text
//! embedded DIR seed           creates a topic for each kind of state, and crashes with an open transaction
//! embedded DIR pipeline [N]   copies `input` to `output` exactly once; crashes in a transaction after N records
//! ```

use std::error::Error;
use std::process::exit;
use std::time::Duration;

use taffrail::config::{CleanupPolicy, Retention};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::LeaderEpoch;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// 1 January 2013.
const LONG_AGO: Timestamp = Timestamp(1_356_998_400_000);

fn main() -> Result {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [directory, "seed"] => seed(&Log::open(directory)?),
        [directory, "pipeline"] => pipeline(Log::open(directory)?, usize::MAX),
        [directory, "pipeline", limit] => pipeline(Log::open(directory)?, limit.parse()?),
        _ => Err("usage: embedded DIR seed | pipeline [N]".into()),
    }
}

fn seed(log: &Log) -> Result {
    let producer = log.producer().open()?;
    // Sends each number in its own batch, with its last digit as the key.
    let send = |topic, numbers: std::ops::Range<u32>| -> Result {
        for number in numbers {
            producer.send(topic, Record::new(&number.to_string()).key(&(number % 10).to_string()))?.wait()?;
        }
        Ok(())
    };
    let create = |topic, config, count| -> Result<_> {
        log.create_topic(topic, config)?;
        send(topic, 0..count)?;
        Ok(log.raw_partition(topic, 0)?)
    };
    create("one-batch", TopicConfig::new(), 1)?;
    create("three-batches", TopicConfig::new(), 3)?;
    create("trimmed", TopicConfig::new().segment_bytes(500), 30)?.delete_records(Offset(10))?;
    create("emptied", TopicConfig::new(), 5)?.delete_records(Offset(5))?;
    create("compacted", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact), 30)?.roll()?;
    log.compact(("compacted", 0))?;
    create("old", TopicConfig::new().retention(Retention::forever()).max_message_bytes(5000), 0)?;
    producer.send("old", Record::new("2013").timestamp(LONG_AGO))?.wait()?;
    create("expiring", TopicConfig::new().retention(Retention::forever()), 0)?;
    producer.send("expiring", Record::new("2013").timestamp(LONG_AGO))?.wait()?;

    let epochs = create("epochs", TopicConfig::new(), 5)?;
    for (epoch, numbers) in [(7, 5..10), (500, 10..15)] {
        epochs.begin_leader_epoch(LeaderEpoch(epoch))?;
        send("epochs", numbers)?;
    }
    let mut consumer = log.consumer("reader").assign([("epochs", 0)]).max_poll_records(1).open()?;
    for _ in 0..12 {
        consumer.poll(Duration::from_secs(10))?;
    }
    consumer.commit()?;

    create("aborted", TopicConfig::new().segment_bytes(200), 0)?;
    let mut writer = log.transactional_producer("writer").open()?;
    for number in 0..6 {
        let transaction = writer.begin()?;
        for _ in 0..3 {
            transaction.send("aborted", Record::new(&number.to_string()))?.wait()?;
        }
        if number % 2 == 0 { transaction.commit() } else { transaction.abort() }?;
    }
    create("open", TopicConfig::new(), 1)?;
    let transaction = writer.begin()?;
    transaction.send("open", Record::new("uncommitted"))?.wait()?;
    exit(0)
}

fn pipeline(log: Log, limit: usize) -> Result {
    let mut producer = log.transactional_producer("pipeline").open()?;
    let mut consumer = log.consumer("pipeline").subscribe(["input"]).max_poll_records(50).open()?;
    let mut count = 0;
    loop {
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        let records = transaction.poll(Duration::from_secs(1))?;
        if records.is_empty() {
            drop(transaction);
            if consumer.assignment().is_empty() {
                continue;
            }
            return Ok(log.close()?);
        }
        for record in &records {
            transaction.send("output", Record::new(record.value().unwrap_or_default()))?.wait()?;
        }
        if count >= limit {
            // The second poll sends the offsets of the first, so that they are left pending.
            transaction.poll(Duration::ZERO)?;
            exit(0);
        }
        transaction.commit()?;
        count += records.iter().count();
    }
}
