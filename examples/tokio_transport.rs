//! Runs a three-node order service over its own [`Transport`], which uses tokio's sockets.
//!
//! ```text
//! cargo run --release --features async,raft --example tokio_transport
//! ```
//!
//! On each node, concurrent handlers write orders, and a member of a consumer group bills them. Meanwhile, one node
//! stops and returns. The program fails unless every acknowledged order is billed.
//!
//! To use the transport in your service, copy the module [`transport`]. It needs tokio's features `io-util`, `macros`,
//! `net`, `rt-multi-thread`, `sync` and `time`, and it reports failed connections through the `tracing` crate.
//!
//! **The transport does not authenticate peers or encrypt frames,** so this program listens only on loopback. The
//! comments in `connect` and `answer_hello` show where your service's TLS belongs.
//!
//! [`Transport`]: taffrail::Transport

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use taffrail::{AsyncConsumer, AsyncProducer, ClusterConfig, Log, NodeId, Record, TopicConfig};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::transport::TokioTransport;

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const HANDLERS_PER_NODE: usize = 8;
const ORDERS_PER_STEP: usize = 100;
const STEP_TIMEOUT: Duration = Duration::from_secs(25);

fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs outside the runtime, because opening, administering and closing a log all block.
fn run() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let directory = |id: NodeId| root.path().join(format!("node-{id}"));
    // The runtime must outlive the logs, which still use the network while they close.
    let runtime = Runtime::new()?;
    let ledger = Ledger::default();

    // A real service runs one node in each process, and reads the addresses from its configuration.
    let mut addresses = BTreeMap::new();
    let mut listeners = Vec::new();
    for id in NODES {
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        addresses.insert(id, listener.local_addr()?);
        listeners.push((id, listener));
    }
    let mut nodes = BTreeMap::new();
    for (id, listener) in listeners {
        nodes.insert(id, Node::open(&runtime, id, &directory(id), listener, &addresses)?);
    }
    for node in nodes.values_mut() {
        node.serve(&runtime, &ledger)?;
    }
    wait_for_more_orders(&mut nodes, &ledger)?;
    println!("3 nodes are serving; {} orders billed", ledger.billed());

    let id = nodes[&NODES[0]].log.cluster()?.describe()?.controller;
    let controller = nodes.remove(&id).ok_or("the controller is an unknown node")?;
    controller.close(&runtime)?;
    wait_for_more_orders(&mut nodes, &ledger)?;
    println!("node {id}, the active controller, has stopped; {} orders billed", ledger.billed());

    let listener = runtime.block_on(TcpListener::bind(addresses[&id]))?;
    let mut node = Node::open(&runtime, id, &directory(id), listener, &addresses)?;
    node.serve(&runtime, &ledger)?;
    let cluster = node.log.cluster()?;
    nodes.insert(id, node);
    wait_for_more_orders(&mut nodes, &ledger)?;
    wait_until(&mut nodes, "all replicas are in sync", || Ok(cluster.describe()?.under_replicated.is_empty()))?;
    println!("node {id} is back and in sync; {} orders billed", ledger.billed());

    for node in nodes.values_mut() {
        runtime.block_on(node.handlers.stop())?;
    }
    wait_until(&mut nodes, "every order is billed", || Ok(ledger.unbilled() == 0))?;
    // Every consumer leaves the group before the first log closes, because its commit needs a majority of the nodes.
    for node in nodes.values_mut() {
        runtime.block_on(node.billing.stop())?;
    }
    for node in nodes.into_values() {
        node.close(&runtime)?;
    }
    let acknowledged = ledger.lock().acknowledged.len();
    println!("acknowledged {acknowledged}, billed {}, lost {}", ledger.billed(), ledger.unbilled());
    Ok(())
}

fn cluster_config() -> ClusterConfig {
    ClusterConfig::new("shop", NODES)
}

fn wait_for_more_orders(nodes: &mut BTreeMap<NodeId, Node>, ledger: &Ledger) -> AppResult<()> {
    let target = ledger.lock().acknowledged.len() + ORDERS_PER_STEP;
    wait_until(nodes, "more orders are billed", || Ok(ledger.billed() >= target))
}

/// Lets the service run until `is_done` returns `true`, or one of its tasks fails.
fn wait_until(nodes: &mut BTreeMap<NodeId, Node>, goal: &str, is_done: impl Fn() -> AppResult<bool>) -> AppResult<()> {
    let started = Instant::now();
    while !is_done()? {
        for node in nodes.values_mut() {
            node.handlers.check()?;
            node.billing.check()?;
        }
        if started.elapsed() > STEP_TIMEOUT {
            return Err(format!("timed out waiting until {goal}").into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// One instance of the service.
struct Node {
    handlers: Tasks,
    billing: Tasks,
    log: Log,
    transport: Arc<TokioTransport>,
}

impl Node {
    fn open(
        runtime: &Runtime,
        id: NodeId,
        directory: &Path,
        listener: TcpListener,
        addresses: &BTreeMap<NodeId, SocketAddr>,
    ) -> AppResult<Self> {
        let transport = Arc::new(TokioTransport::start(runtime.handle(), id, listener, addresses));
        let log = Log::builder(directory)
            .cluster(id, cluster_config(), Arc::clone(&transport))
            .format_if_empty(true)
            .open()?;
        Ok(Self { handlers: Tasks::default(), billing: Tasks::default(), log, transport })
    }

    fn serve(&mut self, runtime: &Runtime, ledger: &Ledger) -> AppResult<()> {
        self.log.ensure_topic("orders", TopicConfig::new().partitions(3))?;
        runtime.block_on(async {
            let builder = self.log.consumer("billing").subscribe(["orders"]).auto_commit(Duration::from_secs(1));
            let consumer = builder.open_async().await?;
            self.billing.running.spawn(bill_orders(consumer, ledger.clone(), self.billing.shutdown.subscribe()));

            let producer = self.log.producer().open_async().await?;
            for _ in 0..HANDLERS_PER_NODE {
                let shutdown = self.handlers.shutdown.subscribe();
                self.handlers.running.spawn(place_orders(producer.clone(), ledger.clone(), shutdown));
            }
            Ok(())
        })
    }

    fn close(mut self, runtime: &Runtime) -> AppResult<()> {
        runtime.block_on(self.handlers.stop())?;
        runtime.block_on(self.billing.stop())?;
        self.log.close()?;
        runtime.block_on(self.transport.shutdown());
        Ok(())
    }
}

/// Sends one order at a time, like a request handler that responds once the order is replicated.
async fn place_orders(producer: AsyncProducer, ledger: Ledger, shutdown: watch::Receiver<bool>) -> AppResult<()> {
    while !*shutdown.borrow() {
        let order = ledger.new_order();
        let text = order.to_string();
        let delivery = producer.send("orders", Record::new(&text).key(&text)).await?;
        delivery.await?;
        ledger.lock().acknowledged.insert(order);
    }
    Ok(())
}

async fn bill_orders(
    mut consumer: AsyncConsumer,
    ledger: Ledger,
    mut shutdown: watch::Receiver<bool>,
) -> AppResult<()> {
    loop {
        let records = tokio::select! {
            records = consumer.poll() => records?,
            _ = shutdown.changed() => break,
        };
        for record in &records {
            // A group delivers each record at least once, so billing an order again must have no effect.
            let order = record.value_str().unwrap_or_default().parse()?;
            ledger.lock().billed.insert(order);
        }
    }
    consumer.commit().await?;
    // Passes the partitions on to the other members.
    Ok(consumer.close().await?)
}

/// Tasks that run until they are asked to stop.
#[derive(Default)]
struct Tasks {
    running: JoinSet<AppResult<()>>,
    shutdown: watch::Sender<bool>,
}

impl Tasks {
    /// Returns the error of a task that has failed.
    fn check(&mut self) -> AppResult<()> {
        while let Some(result) = self.running.try_join_next() {
            result??;
        }
        Ok(())
    }

    async fn stop(&mut self) -> AppResult<()> {
        self.shutdown.send_replace(true);
        while let Some(result) = self.running.join_next().await {
            result??;
        }
        Ok(())
    }
}

/// Stands in for the service's database.
#[derive(Clone, Default)]
struct Ledger(Arc<Mutex<Orders>>);

#[derive(Default)]
struct Orders {
    last_id: u64,
    acknowledged: BTreeSet<u64>,
    billed: BTreeSet<u64>,
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, Orders> {
        self.0.lock().expect("no task panics while it holds the lock")
    }

    fn new_order(&self) -> u64 {
        let mut orders = self.lock();
        orders.last_id += 1;
        orders.last_id
    }

    fn billed(&self) -> usize {
        self.lock().billed.len()
    }

    fn unbilled(&self) -> usize {
        let orders = self.lock();
        orders.acknowledged.difference(&orders.billed).count()
    }
}

/// A transport for a fixed set of nodes.
///
/// Each pair of nodes has two connections, so that heartbeats never wait behind records. The node with the lower id
/// opens both, and opens them again when they break. Each side first sends a hello. After that, each frame is a
/// big-endian `u32` length and that many bytes. Nodes never send an empty frame, so one serves as the keep-alive.
///
/// While a peer is disconnected, both sides also make test connections, to find out whether it refuses them.
///
/// Frames are dropped whenever a connection is down or a queue is full. That is safe, because nodes retransmit.
pub(crate) mod transport {
    use std::collections::{BTreeMap, VecDeque};
    use std::convert::Infallible;
    use std::fmt;
    use std::io::{self, ErrorKind, IoSlice};
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
    use std::time::{Duration, Instant};

    use taffrail::cluster::transport::{Frame, MAX_FRAME_BYTES};
    use taffrail::{NodeId, Transport};
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::runtime::Handle;
    use tokio::sync::{Notify, oneshot};
    use tokio::task::{JoinSet, yield_now};
    use tokio::time::{sleep, timeout};

    const MAX_QUEUE_BYTES: usize = 32 << 20;
    /// Small frames take more memory than their length suggests, so their number is limited too.
    const MAX_QUEUE_FRAMES: usize = 16_384;
    /// The number of accepted connections whose hello can be outstanding.
    const MAX_HANDSHAKES: usize = 64;
    /// `IOV_MAX` on Linux and macOS. Some systems reject a write that has more slices.
    const MAX_SLICES_PER_WRITE: usize = 1024;
    const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
    /// A connection counts as dead if a read or a write makes no progress for this long.
    const IO_TIMEOUT: Duration = Duration::from_secs(5);
    const MIN_BACKOFF: Duration = Duration::from_millis(20);
    const MAX_BACKOFF: Duration = Duration::from_millis(500);
    const REFUSAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

    /// One node's connections. Dropping it closes them.
    pub(crate) struct TokioTransport {
        shared: Arc<Shared>,
        tasks: Mutex<JoinSet<()>>,
    }

    impl TokioTransport {
        /// Starts to connect to the other nodes in `addresses`, which need not be running yet.
        ///
        /// The node's heartbeats pass through `runtime`. If your tasks can keep all its threads busy, give the
        /// transport a runtime of its own.
        pub(crate) fn start(
            runtime: &Handle,
            id: NodeId,
            listener: TcpListener,
            addresses: &BTreeMap<NodeId, SocketAddr>,
        ) -> Self {
            let mut outboxes = BTreeMap::new();
            let mut refusals = BTreeMap::new();
            for &peer in addresses.keys().filter(|peer| **peer != id) {
                refusals.insert(peer, AtomicBool::new(false));
                for priority in [Priority::Control, Priority::Bulk] {
                    outboxes.insert(Link { peer, priority }, Outbox::default());
                }
            }
            let shared = Arc::new(Shared { id, outboxes, refusals, inbox: Inbox::default() });

            let mut tasks = JoinSet::new();
            tasks.spawn_on(listen(Arc::clone(&shared), listener), runtime);
            for &link in shared.outboxes.keys().filter(|link| id < link.peer) {
                tasks.spawn_on(stay_connected(Arc::clone(&shared), link, addresses[&link.peer]), runtime);
            }
            for &peer in shared.refusals.keys() {
                tasks.spawn_on(watch_for_refusals(Arc::clone(&shared), peer, addresses[&peer]), runtime);
            }
            Self { shared, tasks: Mutex::new(tasks) }
        }

        /// Closes the transport, and waits until its address can be bound again.
        pub(crate) async fn shutdown(&self) {
            self.close();
            let mut tasks = std::mem::take(&mut *lock(&self.tasks));
            tasks.shutdown().await;
        }
    }

    impl Transport for TokioTransport {
        fn send(&self, to: NodeId, frame: Frame) {
            let priority = if frame.is_bulk() { Priority::Bulk } else { Priority::Control };
            if let Some(outbox) = self.shared.outboxes.get(&Link { peer: to, priority }) {
                outbox.push(to, frame);
            }
        }

        fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
            self.shared.inbox.pop(timeout)
        }

        fn is_refusing(&self, node: NodeId) -> bool {
            self.shared.refusals.get(&node).is_some_and(|is_refusing| is_refusing.load(Ordering::Relaxed))
        }

        fn peers(&self) -> Vec<NodeId> {
            self.shared.refusals.keys().copied().collect()
        }

        fn close(&self) {
            lock(&self.tasks).abort_all();
            for outbox in self.shared.outboxes.values() {
                outbox.close();
            }
            self.shared.inbox.close();
        }
    }

    /// Leaves out the queues, which can hold thousands of frames.
    impl fmt::Debug for TokioTransport {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.debug_struct("TokioTransport").field("id", &self.shared.id).finish_non_exhaustive()
        }
    }

    /// The state that the log's threads share with the transport's tasks.
    #[derive(Debug)]
    struct Shared {
        id: NodeId,
        outboxes: BTreeMap<Link, Outbox>,
        /// Whether each peer has refused the latest test connection.
        refusals: BTreeMap<NodeId, AtomicBool>,
        inbox: Inbox,
    }

    /// Identifies one of the two connections to a peer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct Link {
        peer: NodeId,
        priority: Priority,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    enum Priority {
        Control = 0,
        Bulk = 1,
    }

    async fn stay_connected(shared: Arc<Shared>, link: Link, address: SocketAddr) {
        let mut backoff = MIN_BACKOFF;
        loop {
            let started = Instant::now();
            let Err(error) = connect(&shared, link, address).await;
            report(shared.id, address, &error);
            if started.elapsed() > MAX_BACKOFF {
                backoff = MIN_BACKOFF;
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Opens a connection, and uses it until it fails.
    async fn connect(shared: &Shared, link: Link, address: SocketAddr) -> io::Result<Infallible> {
        let mut stream = timeout(IO_TIMEOUT, TcpStream::connect(address)).await??;
        stream.set_nodelay(true)?;
        // Start TLS here, and check that the server's certificate belongs to `link.peer`.
        timeout(IO_TIMEOUT, write_hello(&mut stream, shared.id, link)).await??;
        let answer = timeout(IO_TIMEOUT, read_hello(&mut stream, shared.id)).await?;
        if !answer.is_ok_and(|answer| answer == link) {
            return Err(io::Error::other(format!("node {} did not answer the hello; check its address", link.peer)));
        }
        exchange_frames(shared, link, stream).await
    }

    /// Makes test connections to a peer while it is disconnected. The attempts of `stay_connected` are not enough: a
    /// majority of the voters must report a crashed node, and no node connects to the one with the lowest id.
    async fn watch_for_refusals(shared: Arc<Shared>, peer: NodeId, address: SocketAddr) {
        let outbox = &shared.outboxes[&Link { peer, priority: Priority::Control }];
        loop {
            sleep(REFUSAL_CHECK_INTERVAL).await;
            let is_refusing = if outbox.is_open() { false } else { refuses_connection(address).await };
            shared.refusals[&peer].store(is_refusing, Ordering::Relaxed);
        }
    }

    async fn refuses_connection(address: SocketAddr) -> bool {
        let result = timeout(IO_TIMEOUT, TcpStream::connect(address)).await;
        matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
    }

    async fn listen(shared: Arc<Shared>, listener: TcpListener) {
        // Aborting this task drops the set, which aborts the connections too.
        let mut connections = JoinSet::new();
        // A new connection displaces the oldest handshake. If it waited instead, silent clients could keep peers out.
        let mut handshake_slots = VecDeque::new();
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    let (slot, displaced) = oneshot::channel();
                    handshake_slots.push_front(slot);
                    handshake_slots.truncate(MAX_HANDSHAKES);
                    connections.spawn(accept(Arc::clone(&shared), stream, address, displaced));
                }
                Err(error) => {
                    // The process may have run out of file descriptors for a while.
                    tracing::warn!(node = shared.id.0, %error, "cannot accept a connection");
                    sleep(MAX_BACKOFF).await;
                }
            }
            // Frees the tasks that have ended, and lets the new one run before more connections are accepted.
            while connections.try_join_next().is_some() {}
            yield_now().await;
        }
    }

    /// Uses a connection that a peer has opened, until it fails. Dropping the sender of `displaced` cancels an
    /// unfinished handshake.
    async fn accept(shared: Arc<Shared>, mut stream: TcpStream, address: SocketAddr, displaced: oneshot::Receiver<()>) {
        let handshake = tokio::select! {
            handshake = answer_hello(&mut stream, shared.id) => handshake,
            _ = displaced => Err(io::Error::other("too many newer connections have arrived")),
        };
        match handshake {
            Ok(link) => {
                let Err(error) = exchange_frames(&shared, link, stream).await;
                report(shared.id, address, &error);
            }
            // Any client can cause this error, so warnings could flood the service's output.
            Err(error) => tracing::debug!(node = shared.id.0, %address, %error, "rejected a connection"),
        }
    }

    async fn answer_hello(stream: &mut TcpStream, id: NodeId) -> io::Result<Link> {
        stream.set_nodelay(true)?;
        // Start TLS here. After the hello, check that the client's certificate belongs to `link.peer`.
        let link = timeout(IO_TIMEOUT, read_hello(stream, id)).await??;
        timeout(IO_TIMEOUT, write_hello(stream, id, link)).await??;
        Ok(link)
    }

    /// Logs why a connection failed, unless the error only shows that the peer has stopped.
    fn report(id: NodeId, address: SocketAddr, error: &io::Error) {
        use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        if !matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | UnexpectedEof) {
            // `eprintln!` would panic if stderr is closed, and so end the task that reconnects.
            tracing::warn!(node = id.0, %address, %error, "a connection has failed");
        }
    }

    /// Writes the sender's id, the receiver's id and the priority of the connection.
    async fn write_hello(writer: &mut (impl AsyncWrite + Unpin), id: NodeId, link: Link) -> io::Result<()> {
        let hello = [id.0, link.peer.0, link.priority as u32].map(u32::to_be_bytes);
        writer.write_all(hello.as_flattened()).await?;
        writer.flush().await
    }

    async fn read_hello(reader: &mut (impl AsyncRead + Unpin), id: NodeId) -> io::Result<Link> {
        let peer = NodeId(reader.read_u32().await?);
        let receiver = NodeId(reader.read_u32().await?);
        let priority = match reader.read_u32().await? {
            0 => Priority::Control,
            1 => Priority::Bulk,
            _ => return Err(io::Error::other("the peer uses another protocol")),
        };
        if receiver != id {
            return Err(io::Error::other(format!("node {peer} expected node {receiver} at this address")));
        }
        Ok(Link { peer, priority })
    }

    async fn exchange_frames(
        shared: &Shared,
        link: Link,
        stream: impl AsyncRead + AsyncWrite,
    ) -> io::Result<Infallible> {
        let Some(outbox) = shared.outboxes.get(&link) else {
            return Err(io::Error::other(format!("node {} is not a peer", link.peer)));
        };
        outbox.open()?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let failure = tokio::select! {
            failure = read_frames(&mut reader, link, &shared.inbox) => failure,
            failure = write_frames(&mut writer, outbox) => failure,
        };
        outbox.close();
        failure
    }

    async fn read_frames(reader: impl AsyncRead + Unpin, link: Link, inbox: &Inbox) -> io::Result<Infallible> {
        let mut reader = BufReader::new(reader);
        loop {
            let len = timeout(IO_TIMEOUT, reader.read_u32()).await?? as usize;
            if len == 0 {
                continue; // A keep-alive.
            }
            if len > MAX_FRAME_BYTES {
                return Err(io::Error::other(format!("a frame of {len} bytes is too large")));
            }
            // Each read has its own timeout, because a whole frame can take long on a slow network.
            let mut bytes = vec![0; len];
            let mut filled = 0;
            while filled < len {
                match timeout(IO_TIMEOUT, reader.read(&mut bytes[filled..])).await?? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    count => filled += count,
                }
            }
            inbox.push(link, Frame::from(bytes));
        }
    }

    async fn write_frames(mut writer: impl AsyncWrite + Unpin, outbox: &Outbox) -> io::Result<Infallible> {
        loop {
            let keep_alive = Frame::default();
            let frame = timeout(KEEP_ALIVE_INTERVAL, outbox.pop()).await.unwrap_or(keep_alive);
            let prefix = u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes();

            // A vectored write sends the chunks without copying them into one buffer.
            let mut slices = vec![IoSlice::new(&prefix)];
            slices.extend(frame.chunks().iter().map(|chunk| IoSlice::new(chunk)));
            let mut unwritten = slices.as_mut_slice();
            while !unwritten.is_empty() {
                let next = &unwritten[..unwritten.len().min(MAX_SLICES_PER_WRITE)];
                match timeout(IO_TIMEOUT, writer.write_vectored(next)).await?? {
                    0 => return Err(ErrorKind::WriteZero.into()),
                    count => IoSlice::advance_slices(&mut unwritten, count),
                }
            }
            timeout(IO_TIMEOUT, writer.flush()).await??;
        }
    }

    /// Passes frames from the log's threads to the task that writes to one connection.
    #[derive(Debug, Default)]
    struct Outbox {
        /// `None` while there is no connection. Frames for an unreachable peer would keep deleted segments mapped.
        queue: Mutex<Option<Queue>>,
        pushed: Notify,
    }

    impl Outbox {
        /// Fails if the outbox is already open, so that a second process with a peer's id cannot replace the first.
        fn open(&self) -> io::Result<()> {
            let mut queue = lock(&self.queue);
            if queue.is_some() {
                return Err(io::Error::other("a node with the same id is already connected"));
            }
            *queue = Some(Queue::default());
            Ok(())
        }

        fn is_open(&self) -> bool {
            lock(&self.queue).is_some()
        }

        fn push(&self, to: NodeId, frame: Frame) {
            if let Some(queue) = lock(&self.queue).as_mut() {
                queue.push(to, frame);
                self.pushed.notify_one();
            }
        }

        async fn pop(&self) -> Frame {
            loop {
                let next = lock(&self.queue).as_mut().and_then(Queue::pop);
                match next {
                    Some((_, frame)) => return frame,
                    None => self.pushed.notified().await,
                }
            }
        }

        fn close(&self) {
            *lock(&self.queue) = None;
        }
    }

    /// Passes frames from all connections to the log. The log waits on its own threads, so this uses a `Condvar`.
    #[derive(Debug, Default)]
    struct Inbox {
        state: Mutex<InboxState>,
        changed: Condvar,
    }

    #[derive(Debug, Default)]
    struct InboxState {
        control: Queue,
        bulk: Queue,
        is_closed: bool,
    }

    impl Inbox {
        fn push(&self, link: Link, frame: Frame) {
            match link.priority {
                Priority::Control => lock(&self.state).control.push(link.peer, frame),
                Priority::Bulk => lock(&self.state).bulk.push(link.peer, frame),
            }
            self.changed.notify_one();
        }

        fn pop(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
            let must_wait =
                |state: &mut InboxState| !state.is_closed && state.control.is_empty() && state.bulk.is_empty();
            let waited = self.changed.wait_timeout_while(lock(&self.state), timeout, must_wait);
            let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.control.is_empty() { state.bulk.pop() } else { state.control.pop() }
        }

        fn close(&self) {
            lock(&self.state).is_closed = true;
            self.changed.notify_all();
        }
    }

    /// A bounded queue of frames, each with the peer that it comes from or goes to.
    #[derive(Debug, Default)]
    struct Queue {
        frames: VecDeque<(NodeId, Frame)>,
        bytes: usize,
    }

    impl Queue {
        /// Drops `frame` if the queue is full. The last frame may exceed the limit, so that any size can get through.
        fn push(&mut self, peer: NodeId, frame: Frame) {
            if self.bytes < MAX_QUEUE_BYTES && self.frames.len() < MAX_QUEUE_FRAMES {
                self.bytes += frame.len();
                self.frames.push_back((peer, frame));
            }
        }

        fn pop(&mut self) -> Option<(NodeId, Frame)> {
            let (peer, frame) = self.frames.pop_front()?;
            self.bytes -= frame.len();
            Some((peer, frame))
        }

        fn is_empty(&self) -> bool {
            self.frames.is_empty()
        }
    }

    fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
