//! A tokio service: 1,000 tasks publish orders, and a consumer group processes them until it is shut down.
//!
//! ```text
//! cargo run --release --features async,serde --example tokio_service
//! ```

#[path = "shared/program.rs"]
mod program;

use std::process::ExitCode;

use program::AppResult;
use taffrail::config::Settings;
use taffrail::consumer::AsyncConsumer;
use taffrail::producer::AsyncProducer;
use taffrail::{Log, Record, TopicConfig};
use tokio::sync::watch;
use tokio::task::JoinSet;

const USAGE: &str = "usage: tokio_service [CONFIG.toml]\n\nPublishes and consumes orders in a temporary directory.";

/// The keys of the tables are Kafka's property names.
const DEFAULT_CONFIG: &str = r#"
publishers = 1000
orders_per_publisher = 50
consumers = 3
topic = { num.partitions = 6, retention.ms = 3600000 }
producer = { acks = "all", linger.ms = 5 }
consumer = { enable.auto.commit = true, auto.commit.interval.ms = 1000 }
"#;

#[derive(serde::Deserialize)]
struct Config {
    publishers: u64,
    orders_per_publisher: u64,
    consumers: std::num::NonZeroU32,
    topic: TopicConfig,
    producer: Settings,
    consumer: Settings,
}

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| {
        let text = arguments.first().map(std::fs::read_to_string).transpose()?;
        let config: Config = toml::from_str(text.as_deref().unwrap_or(DEFAULT_CONFIG))?;

        // Open, administer and close the log outside the runtime, because those calls block.
        let directory = tempfile::tempdir()?;
        let log = Log::open(directory.path())?;
        log.ensure_topic("orders", config.topic.clone())?;
        let processed = tokio::runtime::Runtime::new()?.block_on(serve(&log, &config))?;
        let committed: u64 = log.describe_group("billing")?.offsets.iter().map(|entry| entry.committed.offset.0).sum();
        log.close()?;

        let published = config.publishers * config.orders_per_publisher;
        println!("published {published}, processed {processed}, committed {committed}");
        Ok(if [processed, committed] == [published; 2] { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Runs the service, and returns the number of orders that it processed.
async fn serve(log: &Log, config: &Config) -> AppResult<u64> {
    let (shutdown, processed) = (watch::Sender::new(false), watch::Sender::new(0));
    let mut consumers = JoinSet::new();
    for _ in 0..config.consumers.get() {
        let consumer = log.consumer("billing").set_all(&config.consumer)?.subscribe(["orders"]).open_async().await?;
        consumers.spawn(consume(consumer, shutdown.subscribe(), processed.clone()));
    }
    let producer = log.producer().set_all(&config.producer)?.open_async().await?;
    let publishers: JoinSet<_> =
        (0..config.publishers).map(|id| publish(producer.clone(), id, config.orders_per_publisher)).collect();
    publishers.join_all().await.into_iter().collect::<taffrail::Result<()>>()?;
    producer.close().await?;

    // A real service would wait for a signal here.
    let (mut progress, total) = (processed.subscribe(), config.publishers * config.orders_per_publisher);
    tokio::select! {
        reached = progress.wait_for(|count| *count >= total) => drop(reached?),
        Some(failed) = consumers.join_next() => failed??,
    }
    shutdown.send_replace(true);
    consumers.join_all().await.into_iter().collect::<taffrail::Result<()>>()?;
    Ok(*processed.borrow())
}

/// Sends one order at a time, like a request handler that responds once the order is durable.
async fn publish(producer: AsyncProducer, customer: u64, orders: u64) -> taffrail::Result<()> {
    let key = format!("customer-{customer}");
    for order in 0..orders {
        let value = format!("{{\"order\":{order}}}");
        producer.send("orders", Record::new(&value).key(&key)).await?.await?;
    }
    Ok(())
}

async fn consume(
    mut consumer: AsyncConsumer,
    mut shutdown: watch::Receiver<bool>,
    processed: watch::Sender<u64>,
) -> taffrail::Result<()> {
    loop {
        // `poll` is cancellation safe, so the shutdown loses no order.
        let orders = tokio::select! {
            orders = consumer.poll() => orders?,
            _ = shutdown.changed() => break,
        };
        processed.send_modify(|count| *count += orders.iter().count() as u64);
    }
    // Commits the processed orders, and passes the partitions on to the other members.
    consumer.close().await
}
