//! Sixteen handlers process records concurrently, and a graceful shutdown loses none of them.
//!
//! ```text
//! cargo run --release --example concurrent_handlers
//! ```
//!
//! Handlers finish in any order. Each one marks its record as done, and the consumer commits each partition up to its
//! first unfinished record. The service is stopped halfway, and a second run finishes the work.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use taffrail::consumer::PendingRecord;
use taffrail::{Log, Record, TopicConfig};
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::task::JoinSet;

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const HANDLERS: usize = 16;
const ORDERS: usize = 400;

/// Processes orders until `shutdown` completes.
async fn serve(log: &Log, invoices: UnboundedSender<String>, shutdown: impl Future<Output = ()>) -> AppResult<()> {
    let mut consumer =
        log.consumer("billing").subscribe(["orders"]).auto_commit(Duration::from_secs(1)).open_async().await?;
    let mut handlers = JoinSet::new();
    tokio::pin!(shutdown);
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            order = consumer.recv_pending(), if handlers.len() < HANDLERS => {
                handlers.spawn(handle(order?, invoices.clone()));
            }
            Some(result) = handlers.join_next() => result??,
        }
    }
    // Let the running handlers finish. If they were cancelled instead, the next run would receive their orders again.
    while let Some(result) = handlers.join_next().await {
        result??;
    }
    consumer.close().await?;
    Ok(())
}

async fn handle(order: PendingRecord, invoices: UnboundedSender<String>) -> AppResult<()> {
    // This stands for a call to another service.
    tokio::time::sleep(Duration::from_millis(fastrand::u64(1..40))).await;
    invoices.send(order.value_str().ok_or("an order is not text")?.to_owned())?;
    order.done();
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
    log.create_topic("orders", TopicConfig::new().partitions(4))?;
    let producer = log.producer().open()?;
    for number in 0..ORDERS {
        let order = format!("order-{number}");
        let _ = producer.send("orders", Record::new(&order).key(&order))?;
    }
    producer.close()?;

    let mut invoices = Vec::new();
    for stop_at in [ORDERS / 2, ORDERS] {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let shutdown = async {
            while invoices.len() < stop_at {
                invoices.extend(receiver.recv().await);
            }
        };
        tokio::time::timeout(Duration::from_secs(15), serve(&log, sender, shutdown)).await??;
        while let Some(invoice) = receiver.recv().await {
            invoices.push(invoice);
        }
        println!("stopped after {} orders", invoices.len());
    }
    log.close()?;

    let distinct = invoices.iter().collect::<BTreeSet<_>>().len();
    if distinct != ORDERS {
        return Err(format!("only {distinct} of {ORDERS} orders were processed").into());
    }
    println!(
        "{HANDLERS} handlers processed all {ORDERS} orders in two runs, with {} duplicates",
        invoices.len() - ORDERS
    );
    Ok(())
}
