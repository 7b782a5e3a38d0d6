//! Writes and reads a record in a standalone log, and then waits for more until it is killed.

use std::time::Duration;

use taffrail::{Log, Record, TopicConfig};

fn main() -> taffrail::Result<()> {
    let log = Log::open("data")?;
    log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
    let producer = log.producer().open()?;
    producer.send("orders", Record::new("placed"))?.wait()?;
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    loop {
        if !consumer.poll(Duration::from_secs(60))?.is_empty() {
            consumer.commit()?;
            println!("ready");
        }
    }
}
