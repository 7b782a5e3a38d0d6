//! One node of an order service with three nodes, which you can operate with the `taffrail` command.
//!
//! ```text
//! cargo run --release --features order-service --example order_service    # demonstrates three processes on loopback
//! ```
//!
//! To run the service yourself, create the database, and repeat the second command with `N` set to 1, 2 and 3:
//!
//! ```text
//! mkdir database && touch database/tea
//! order_service $N data-$N database 127.0.0.1:909$N 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
//! ```
//!
//! Each line of the standard input is an order, which starts with its customer and its product: `ann tea 2 boxes`. The
//! node prints `accepted` and the line once the order is replicated. A handler on any node then appends it to the
//! product's file in the database. While `database/tea.lock` exists, orders of tea are retried. An order of a product
//! that has no file becomes a dead letter.
//!
//! A copy of this file needs taffrail's features `async`, `raft`, `tcp` and `wire`, and tokio's feature `signal`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use taffrail::consumer::PendingRecord;
use taffrail::wire::Server;
use taffrail::{AsyncProducer, ClusterConfig, Log, NodeId, Record, TcpTransport, TopicConfig};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;
use tracing::{info, warn};

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// An order that keeps failing becomes a dead letter after this time, which outlasts any ordinary outage.
const MAX_RETRY_TIME: Duration = Duration::from_hours(6);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match &arguments[..] {
        [] => demonstrate(),
        [id, directory, database, address, peers] => run_node(id, directory, database, address, peers),
        _ => Err("expected `ID DIR DATABASE CLIENT_ADDRESS PEER_ADDRESSES` or no arguments".into()),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

pub(crate) fn run_node(id: &str, directory: &str, database: &str, address: &str, peers: &str) -> AppResult<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let id = NodeId(id.parse().map_err(|_| format!("invalid node id {id:?}"))?);
    let address: SocketAddr = address.parse().map_err(|_| format!("expected IP:PORT instead of {address:?}"))?;
    let peers: Vec<_> = (1..).map(NodeId).zip(peers.split(',')).collect();
    let (_, peer_address) = peers.iter().find(|(peer, _)| *peer == id).ok_or("this node has no peer address")?;
    let transport = TcpTransport::builder(id).peers(peers.clone()).bind(peer_address)?;
    let cluster = ClusterConfig::new("shop", peers.iter().map(|(peer, _)| *peer));
    let builder = Log::builder(directory).format_if_empty(true).cluster(id, cluster, transport);

    // These two lines let the `taffrail` command, and Kafka's clients, reach the running service.
    let log = builder.advertised_address(address.ip().to_string(), address.port()).open()?;
    let _listener = Server::builder(&log).listen(address)?;

    log.ensure_topic("orders", TopicConfig::new().partitions(6))?;
    log.ensure_topic("dead-letters", TopicConfig::new().partitions(1))?;
    tokio::runtime::Runtime::new()?.block_on(serve(id, log, Path::new(database)))
}

/// Runs the service until it is told to stop, and then shuts it down.
async fn serve(id: NodeId, log: Log, database: &Path) -> AppResult<()> {
    #[cfg(unix)]
    let mut signal = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut signal = tokio::signal::windows::ctrl_c()?;
    let producer = log.producer().open_async().await?;
    let builder = log.consumer("fulfilment").subscribe(["orders"]).auto_commit(Duration::from_secs(1));
    let mut consumer = builder.open_async().await?;
    let start_handler = |order| {
        tokio::spawn(handle(order, database.to_owned(), producer.clone()));
    };
    let (keep_taking_orders, stop) = oneshot::channel();
    let mut requests = JoinSet::new();
    requests.spawn(take_orders(producer.clone(), stop));

    info!(node = id.0, "the service is ready");
    loop {
        tokio::select! {
            _ = signal.recv() => break,
            result = consumer.recv_pending() => match result {
                Ok(order) => start_handler(order),
                // An outage is no error. The consumer survives the others too, unless the log has stopped.
                Err(error) if log.check_open().is_ok() => warn!(node = id.0, %error, "cannot receive orders"),
                Err(_) => break,
            },
        }
    }
    let was_open = log.check_open();

    // Every step runs, even if an earlier one has failed.
    info!(node = id.0, "the service is shutting down");
    // 1. Stop taking requests, and give those in progress a few seconds. In an outage, they would wait for minutes.
    drop(keep_taking_orders);
    let _ = timeout(Duration::from_secs(3), requests.join_next()).await;
    // 2. Let the handlers finish, and commit their work.
    let consumer_closed = consumer.close_gracefully(Duration::from_secs(10), start_handler).await;
    // 3. Deliver what the requests and the handlers have sent.
    let producer_closed = producer.close().await;
    // 4. Hand over this node's partitions, and close the port. Calls that are still waiting fail.
    let log_closed = spawn_blocking(|| log.close()).await?;
    // 5. Wait for the remaining requests, which can no longer block.
    requests.join_all().await;
    Ok(was_open.and(consumer_closed).and(producer_closed).and(log_closed)?)
}

/// Stands for the service's API: publishes each line of the standard input, until the sender of `stop` is dropped.
async fn take_orders(producer: AsyncProducer, mut stop: oneshot::Receiver<()>) {
    let (sender, mut input) = mpsc::channel(100);
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
    loop {
        let mut orders = Vec::new();
        tokio::select! {
            biased;
            _ = &mut stop => return,
            1.. = input.recv_many(&mut orders, 100) => {}
        }
        // Send them all before waiting for any, so that they share a round trip.
        let mut deliveries = Vec::new();
        for order in &orders {
            let customer = order.split(' ').next().unwrap_or_default();
            deliveries.push(producer.send("orders", Record::new(order).key(customer)).await);
        }
        for (order, delivery) in orders.iter().zip(deliveries) {
            match async { delivery?.await }.await {
                Ok(_) => println!("accepted {order}"),
                Err(error) => warn!(order, %error, "the order was not confirmed"),
            }
        }
    }
}

/// If this returns without calling `done`, the consumer returns the order again after a backoff.
async fn handle(order: PendingRecord, database: PathBuf, producer: AsyncProducer) {
    let line = order.value_str().unwrap_or_default().to_owned();
    let Ok(result) = spawn_blocking(move || store(&database, &line)).await else { return };
    let Err(error) = result else { return order.done() };
    let (partition, offset, attempt) = (order.partition(), order.offset().0, order.attempt());
    let can_succeed = error.kind() != ErrorKind::InvalidInput;
    if can_succeed && order.time_since_first_attempt() < MAX_RETRY_TIME {
        return warn!(partition, offset, attempt, %error, "the order will be retried");
    }
    match send_dead_letter(&order, &error, &producer).await {
        Ok(()) => {
            warn!(partition, offset, attempt, %error, "the order is now a dead letter");
            order.done();
        }
        Err(error) => warn!(partition, offset, %error, "cannot send a dead letter"),
    }
}

async fn send_dead_letter(order: &PendingRecord, error: &io::Error, producer: &AsyncProducer) -> taffrail::Result<()> {
    let letter = Record::from(order)
        .header("origin-topic", order.topic())
        .header("origin-partition", order.partition().to_string())
        .header("origin-offset", order.offset().to_string())
        .header("error", error.to_string());
    let delivery = producer.send("dead-letters", letter).await?;
    delivery.await?;
    Ok(())
}

/// Stands for a database, which all nodes share. Returns `InvalidInput` if another attempt cannot help.
fn store(database: &Path, order: &str) -> io::Result<()> {
    if !database.is_dir() {
        return Err(io::Error::other("the database is down"));
    }
    let product = order.split(' ').nth(1).unwrap_or_default();
    let table = database.join(product);
    if !product.chars().all(char::is_alphanumeric) || !table.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("unknown product {product:?}")));
    }
    if table.with_extension("lock").exists() {
        return Err(io::Error::other(format!("the product {product:?} is locked")));
    }
    let mut file = File::options().append(true).open(table)?;
    file.write_all(format!("{order}\n").as_bytes())?;
    file.sync_data()
}

// The rest of this file is the demonstration. A real node does not need it.

/// Gives orders to three processes, and stops them one after another.
fn demonstrate() -> AppResult<()> {
    let deadline = Instant::now() + Duration::from_secs(25);
    let root = tempfile::tempdir()?;
    let table = root.path().join("tea");
    File::create(&table)?;
    let sockets: Vec<_> = (0..6).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let addresses = sockets.into_iter().map(|socket| Ok(socket.local_addr()?.to_string()));
    let addresses: Vec<_> = addresses.collect::<io::Result<_>>()?;
    let mut nodes = Vec::new();
    for (id, address) in ["1", "2", "3"].into_iter().zip(&addresses) {
        let output = root.path().join(format!("node-{id}.txt"));
        let file = File::create(&output)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.current_dir(&root).args([id, &format!("data-{id}"), ".", address, &addresses[3..].join(",")]);
        let child = command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).spawn()?;
        nodes.push(Process { child, output });
    }

    let orders: Vec<_> = (0..500).map(|number| format!("customer{} tea {number}", number % 20)).collect();
    nodes[0].place(&orders[..100], deadline)?;
    wait_for_lines(&table, "", &orders[..100], deadline)?;
    nodes[0].place(&orders[100..300], deadline)?;
    nodes[0].stop()?;
    println!("stopped node 1 right after it had accepted 300 orders");
    nodes[1].place(&orders[300..400], deadline)?;
    nodes[2].place(&orders[400..], deadline)?;
    wait_for_lines(&table, "", &orders, deadline)?;
    nodes[1].stop()?;
    // The last node has no majority, so it fails if it has work left to commit. A restart would repeat that work.
    if let Err(error) = nodes[2].stop() {
        println!("node 3 has stopped alone: {error}");
    }
    let repeated = fs::read_to_string(&table)?.lines().count() - orders.len();
    println!("3 processes stored all {} accepted orders, and repeated {repeated}", orders.len());
    Ok(())
}

/// Waits until the file has a line for each order, which consists of `prefix` and the order.
fn wait_for_lines(path: &Path, prefix: &str, orders: &[String], deadline: Instant) -> AppResult<()> {
    loop {
        let text = fs::read_to_string(path)?;
        let Some(missing) = orders.iter().find(|order| !text.contains(&format!("{prefix}{order}\n"))) else {
            return Ok(());
        };
        if Instant::now() > deadline {
            let last_line = text.lines().last().unwrap_or_default();
            return Err(format!("{} lacks {missing:?}, and ends with {last_line:?}", path.display()).into());
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// A node, which is killed on drop.
struct Process {
    child: Child,
    output: PathBuf,
}

impl Process {
    fn place(&self, orders: &[String], deadline: Instant) -> AppResult<()> {
        let mut input = self.child.stdin.as_ref().ok_or("the node has no input")?;
        writeln!(input, "{}", orders.join("\n"))?;
        wait_for_lines(&self.output, "accepted ", orders, deadline)
    }

    fn stop(&mut self) -> AppResult<()> {
        #[cfg(unix)]
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), rustix::process::Signal::TERM)?;
        // Windows cannot send Ctrl-C to a single process.
        #[cfg(windows)]
        self.child.kill()?;
        let status = self.child.wait()?;
        if cfg!(windows) || status.success() {
            return Ok(());
        }
        Err(fs::read_to_string(&self.output)?.lines().last().unwrap_or_default().into())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
