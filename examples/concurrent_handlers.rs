//! Concurrent handlers store a backlog of real flights in an unreliable database, and keep each aircraft's order.
//!
//! ```text
//! cargo run --release --example concurrent_handlers
//! ```
//!
//! The service is `serve` and `handle`. It starts a task for each flight, and leaves the rest to the consumer:
//!
//! - An aircraft's next flight arrives only when its previous one is done.
//! - A flight that is dropped arrives again after a backoff, so an outage of the database only delays it.
//! - The number of unfinished flights is limited, and so is the number of tasks.
//!
//! Only a flight that can never be stored, or has failed for hours, becomes a dead letter. `src/guide/runbook.md` shows
//! how to send dead letters back.
//!
//! A second instance starts after a third of the flights, and the first one stops after two thirds. Before that, the
//! database is down for 3 s. It checks that no flight is stored twice or out of order.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use taffrail::consumer::{ConsumerRecord, PendingRecord};
use taffrail::{AsyncProducer, Log, Offset, Record, TopicConfig};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout};

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const GROUP: &str = "tracker";
/// Longer than any outage of the database that the service should wait for.
const GIVE_UP_AFTER: Duration = Duration::from_hours(6);
const CONNECTIONS: usize = 16;
const OUTAGE: Duration = Duration::from_secs(3);

/// Runs one instance of the service until `shutdown` completes.
async fn serve(log: &Log, database: &Arc<Database>, shutdown: impl Future<Output = ()>) -> AppResult<()> {
    let builder = log.consumer(GROUP).subscribe(["flights"]).auto_commit(Duration::from_secs(1));
    let mut consumer = builder.open_async().await?;
    let producer = log.producer().open_async().await?;
    let start_handler = |flight| {
        tokio::spawn(handle(flight, Arc::clone(database), producer.clone()));
    };
    tokio::pin!(shutdown);
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            flight = consumer.recv_pending() => start_handler(flight?),
        }
    }
    consumer.close_gracefully(Duration::from_secs(10), start_handler).await?;
    producer.close().await?;
    Ok(())
}

/// If this returns without calling `done`, the consumer returns the flight again.
async fn handle(flight: PendingRecord, database: Arc<Database>, producer: AsyncProducer) {
    match database.store(&flight).await {
        Ok(()) => flight.done(),
        Err(StoreError::Unavailable) if flight.time_since_first_attempt() < GIVE_UP_AFTER => {}
        Err(error) => match send_dead_letter(&flight, &error, &producer).await {
            Ok(()) => flight.done(),
            Err(error) => eprintln!("cannot send a dead letter: {error}"),
        },
    }
}

/// Copies the flight to another topic, with headers that say where it came from and why it has failed.
async fn send_dead_letter(flight: &PendingRecord, error: &StoreError, producer: &AsyncProducer) -> AppResult<()> {
    let partition = flight.partition().to_string();
    let offset = flight.offset().to_string();
    let error = error.to_string();
    let letter = Record::from(flight)
        .header("origin-topic", flight.topic())
        .header("origin-partition", &partition)
        .header("origin-offset", &offset)
        .header("error", &error);
    let delivery = producer.send("dead-letters", letter).await?;
    delivery.await?;
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    if let Err(error) = run().await {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run() -> AppResult<()> {
    let directory = tempfile::tempdir()?;
    let log = Log::open(directory.path())?;
    log.create_topic("flights", TopicConfig::new().partitions(8))?;
    log.create_topic("dead-letters", TopicConfig::new().partitions(1))?;
    let flights = publish_flights(&log).await?;
    println!("published a backlog of {flights} flights");

    let database = Arc::new(Database::new());
    let first = async {
        serve(&log, &database, database.wait_for_flights(flights * 2 / 3)).await?;
        println!("the first instance has stopped");
        Ok(())
    };
    let second = async {
        database.wait_for_flights(flights / 6).await;
        println!("the database is down for {OUTAGE:?}");
        database.tables.lock().await.down_until = Some(Instant::now() + OUTAGE);
        database.wait_for_flights(flights / 3).await;
        println!("a second instance starts");
        serve(&log, &database, wait_until_caught_up(&log)).await
    };
    timeout(Duration::from_secs(35), async { tokio::try_join!(first, second) }).await??;
    let dead_letters = usize::try_from(log.high_watermark(("dead-letters", 0))?.0)?;
    log.close()?;

    let Tables { stored, rejected, failed_calls, duplicates, out_of_order, .. } = &*database.tables.lock().await;
    let stored = stored.len();
    let result = format!(
        "stored {stored} of {flights} flights despite {failed_calls} failed calls, with {dead_letters} dead letters, \
         {duplicates} duplicates and {out_of_order} out of order"
    );
    if stored + dead_letters != flights || dead_letters != rejected.len() || *duplicates > 0 || *out_of_order > 0 {
        return Err(result.into());
    }
    println!("{result}");
    Ok(())
}

/// Publishes each flight with the aircraft's tail number as its key. Returns the number of flights.
async fn publish_flights(log: &Log) -> AppResult<usize> {
    let text = std::fs::read_to_string(FLIGHTS_PATH).map_err(|error| format!("cannot read {FLIGHTS_PATH}: {error}"))?;
    let producer = log.producer().open_async().await?;
    for line in text.lines() {
        let flight: serde_json::Value = serde_json::from_str(line)?;
        let mut record = Record::new(line);
        if let Some(tail) = flight["tail"].as_str() {
            record = record.key(tail);
        }
        drop(producer.send("flights", record).await?);
    }
    producer.close().await?; // Reports any record that has failed.
    Ok(text.lines().count())
}

async fn wait_until_caught_up(log: &Log) {
    while !log.lag(GROUP).is_ok_and(|lag| lag.partitions.iter().all(|partition| partition.records == 0)) {
        sleep(Duration::from_millis(50)).await;
    }
}

#[derive(Debug)]
enum StoreError {
    /// A later attempt can succeed.
    Unavailable,
    /// No attempt can succeed.
    Rejected(&'static str),
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unavailable => write!(f, "the database is unavailable"),
            Self::Rejected(reason) => write!(f, "the database has rejected the flight: {reason}"),
        }
    }
}

/// Stands for a remote database. One call in 50 times out, and a cancelled flight is always rejected.
struct Database {
    connections: Semaphore,
    tables: Mutex<Tables>,
}

#[derive(Default)]
struct Tables {
    /// The offset of each aircraft's latest flight.
    aircraft: HashMap<Vec<u8>, Offset>,
    /// The partition and offset of each stored flight.
    stored: HashSet<(u32, Offset)>,
    rejected: HashSet<(u32, Offset)>,
    down_until: Option<Instant>,
    failed_calls: usize,
    duplicates: usize,
    out_of_order: usize,
}

impl Database {
    fn new() -> Self {
        Self { connections: Semaphore::new(CONNECTIONS), tables: Mutex::default() }
    }

    /// Overwrites the aircraft's row, as a real database would, whether or not the flight is newer.
    async fn store(&self, flight: &ConsumerRecord) -> Result<(), StoreError> {
        let _connection = self.connections.acquire().await.map_err(|_| StoreError::Unavailable)?;
        sleep(Duration::from_millis(fastrand::u64(..8))).await;

        let mut tables = self.tables.lock().await;
        let is_down = tables.down_until.is_some_and(|end| Instant::now() < end);
        let has_timed_out = fastrand::u32(..50) == 0;
        if is_down || has_timed_out {
            tables.failed_calls += 1;
            return Err(StoreError::Unavailable);
        }
        let is_cancelled = flight.value_str().is_some_and(|line| line.contains(r#""dep_delay":null"#));
        if is_cancelled {
            tables.rejected.insert((flight.partition(), flight.offset()));
            return Err(StoreError::Rejected("it has no departure"));
        }
        let is_new = tables.stored.insert((flight.partition(), flight.offset()));
        if !is_new {
            tables.duplicates += 1;
        }
        if let Some(tail) = flight.key() {
            let previous = tables.aircraft.insert(tail.to_vec(), flight.offset());
            if previous > Some(flight.offset()) {
                tables.out_of_order += 1;
            }
        }
        Ok(())
    }

    async fn wait_for_flights(&self, count: usize) {
        while self.tables.lock().await.stored.len() < count {
            sleep(Duration::from_millis(10)).await;
        }
    }
}
