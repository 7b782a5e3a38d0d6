//! A tokio service: 1,000 tasks publish orders, and a consumer group processes them until it is shut down.
//!
//! ```text
//! cargo run --release --features async,serde --example tokio_service
//! ```
//!
//! To replace `DEFAULT_CONFIG`, pass the path of a TOML file.

use std::process::ExitCode;

use taffrail::config::Settings;
use taffrail::{AsyncConsumer, AsyncProducer, Log, Record, TopicConfig};
use tokio::sync::watch;
use tokio::task::JoinSet;

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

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

impl Config {
    fn load(path: Option<&str>) -> AppResult<Self> {
        let text = match path {
            Some(path) => std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?,
            None => DEFAULT_CONFIG.to_owned(),
        };
        toml::from_str(&text).map_err(|error| format!("invalid configuration: {}", error.message()).into())
    }

    fn total_orders(&self) -> u64 {
        self.publishers * self.orders_per_publisher
    }
}

fn main() -> ExitCode {
    let config_path = std::env::args().nth(1);
    if let Err(error) = run(config_path.as_deref()) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(config_path: Option<&str>) -> AppResult<()> {
    let config = Config::load(config_path)?;

    // Open, administer and close the log outside the runtime, because those calls block.
    let directory = tempfile::tempdir()?;
    let log = Log::open(directory.path())?;
    log.ensure_topic("orders", config.topic.clone())?;
    let runtime = tokio::runtime::Runtime::new()?;
    let processed = runtime.block_on(serve(&log, &config))?;
    let group = log.describe_group("billing")?;
    log.close()?;

    let published = config.total_orders();
    let committed: u64 = group.offsets.iter().map(|entry| entry.committed.offset.0).sum();
    println!("published {published}, processed {processed}, committed {committed}");
    if processed != published || committed != published {
        return Err("not every order was processed and committed once".into());
    }
    Ok(())
}

/// Runs the service, and returns the number of orders that it processed.
async fn serve(log: &Log, config: &Config) -> AppResult<u64> {
    let shutdown = watch::Sender::new(false);
    let processed = watch::Sender::new(0);
    let mut consumers = JoinSet::new();
    for _ in 0..config.consumers.get() {
        let consumer = log.consumer("billing").set_all(&config.consumer)?.subscribe(["orders"]).open_async().await?;
        consumers.spawn(consume(consumer, shutdown.subscribe(), processed.clone()));
    }

    let producer = log.producer().set_all(&config.producer)?.open_async().await?;
    let mut publishers = JoinSet::new();
    for customer in 0..config.publishers {
        publishers.spawn(publish(producer.clone(), customer, config.orders_per_publisher));
    }
    for result in publishers.join_all().await {
        result?;
    }
    producer.close().await?;

    // A real service would wait for a signal here.
    let mut progress = processed.subscribe();
    tokio::select! {
        reached = progress.wait_for(|count| *count >= config.total_orders()) => {
            reached?;
        }
        Some(failed) = consumers.join_next() => failed??,
    }
    shutdown.send_replace(true);
    for result in consumers.join_all().await {
        result?;
    }
    Ok(*processed.borrow())
}

/// Sends one order at a time, like a request handler that responds once the order is durable.
async fn publish(producer: AsyncProducer, customer: u64, orders: u64) -> taffrail::Result<()> {
    let key = format!("customer-{customer}");
    for order in 0..orders {
        let value = format!("{{\"order\":{order}}}");
        // `send` waits for buffer space, and its result waits for the acknowledgement.
        let delivery = producer.send("orders", Record::new(&value).key(&key)).await?;
        delivery.await?;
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
        processed.send_modify(|count| *count += orders.len() as u64);
    }
    consumer.commit().await?;
    // Passes the partitions on to the other members.
    consumer.close().await
}
