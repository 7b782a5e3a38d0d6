//! A service of three nodes in this process, which bills orders with one of the guide's loops.
//!
//! Every loop copies an order to `invoices`, or to `dead-letters`. The first word of an order is its key.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use taffrail::consumer::PendingRecord;
use taffrail::wire::{Listener, Server};
use taffrail::{
    ClusterConfig, Consumer, Delivery, Error, Log, NodeId, Producer, Record, Result, Retention, TcpTransport,
    TopicConfig, TransactionalProducer,
};

const SECOND: Duration = Duration::from_secs(1);

/// The loops of `src/guide/concepts.md`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Loop {
    OneAfterAnother,
    Concurrent,
    ExactlyOnce,
}

/// What the handlers of all nodes share.
#[derive(Default)]
pub(super) struct Shop {
    /// Orders of cake become dead letters until this is set.
    pub(super) sells_cake: AtomicBool,
    /// The handler of an order of soup waits until this is set.
    pub(super) has_soup: AtomicBool,
    /// The node that has received an order of soup.
    pub(super) cook: Mutex<Option<u32>>,
}

/// A handler's failure, or an error of the log.
enum Failure {
    Handler,
    Log(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Log(error)
    }
}

/// The state of one node's loop.
struct Worker {
    id: u32,
    shop: Arc<Shop>,
    producer: Producer,
    is_running: AtomicBool,
}

impl Worker {
    /// Returns the topic for an order's output. Orders of coffee always fail.
    fn handle(&self, order: Option<&str>) -> std::result::Result<&'static str, Failure> {
        match order.unwrap().split(' ').nth(1).unwrap() {
            "coffee" => Err(Failure::Handler),
            "cake" if !self.shop.sells_cake.load(Ordering::Relaxed) => Ok("dead-letters"),
            "soup" => {
                *self.shop.cook.lock().unwrap() = Some(self.id);
                super::wait_until("the soup is ready", || self.shop.has_soup.load(Ordering::Relaxed));
                Ok("invoices")
            }
            _ => Ok("invoices"),
        }
    }

    fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    fn serve_one_after_another(&self, mut consumer: Consumer) -> Result<()> {
        while self.is_running() {
            let billed = consumer.poll(SECOND)?.iter().try_for_each(|order| {
                let topic = self.handle(order.value_str())?;
                self.producer.send(topic, Record::from(order))?.wait()?;
                Ok::<_, Failure>(())
            });
            let ended = if billed.is_ok() { consumer.commit() } else { consumer.seek_to_committed("orders") };
            if let Err(error) = ended {
                eprintln!("cannot commit: {error}");
            }
        }
        consumer.close()
    }

    fn serve_concurrently(self: &Arc<Self>, mut consumer: Consumer) -> Result<()> {
        let start_handler = |order: PendingRecord| {
            let worker = Arc::clone(self);
            thread::spawn(move || {
                let Ok(topic) = worker.handle(order.value_str()) else { return };
                if worker.producer.send(topic, Record::from(&order)).and_then(Delivery::wait).is_ok() {
                    order.done();
                }
            });
        };
        while self.is_running() {
            consumer.poll_pending(SECOND)?.into_iter().for_each(start_handler);
        }
        consumer.close_gracefully(10 * SECOND, start_handler)
    }

    fn bill(&self, consumer: &mut Consumer, producer: &mut TransactionalProducer) -> std::result::Result<(), Failure> {
        let mut transaction = consumer.begin_transaction(producer)?;
        for order in &transaction.poll(SECOND)? {
            transaction.send(self.handle(order.value_str())?, Record::from(order))?;
        }
        Ok(transaction.commit()?)
    }

    fn serve_exactly_once(&self, mut consumer: Consumer, mut producer: TransactionalProducer) -> Result<()> {
        while self.is_running() {
            match self.bill(&mut consumer, &mut producer) {
                Ok(()) | Err(Failure::Handler) => {}
                Err(Failure::Log(error @ (Error::ProducerFenced { .. } | Error::Closed { .. }))) => return Err(error),
                Err(Failure::Log(error)) => eprintln!("cannot bill: {error}"),
            }
        }
        consumer.close()
    }
}

pub(super) struct Node {
    pub(super) id: u32,
    /// The address for clients.
    pub(super) address: String,
    pub(super) log: Log,
    worker: Arc<Worker>,
    thread: JoinHandle<Result<()>>,
    _listener: Listener,
}

/// Starts the three nodes, whose directories are in `directory`.
pub(super) fn start(directory: &Path, kind: Loop, shop: &Arc<Shop>) -> Vec<Node> {
    let bind = || TcpListener::bind("127.0.0.1:0").unwrap();
    let sockets = [1, 2, 3].map(|id| (NodeId(id), bind()));
    let peers = sockets.each_ref().map(|(id, socket)| (*id, socket.local_addr().unwrap().to_string()));
    let opened = sockets.map(|(id, socket)| {
        let transport = TcpTransport::builder(id).peers(peers.clone()).listen(socket).unwrap();
        let cluster = ClusterConfig::new("shop", [1, 2, 3].map(NodeId));
        let builder = Log::builder(directory.join(format!("data-{id}"))).format_if_empty(true);
        let socket = bind();
        let port = socket.local_addr().unwrap().port();
        (id.0, builder.cluster(id, cluster, transport).advertised_address("127.0.0.1", port).open().unwrap(), socket)
    });
    opened.into_iter().map(|(id, log, socket)| Node::start(id, log, socket, kind, shop).unwrap()).collect()
}

impl Node {
    fn start(id: u32, log: Log, socket: TcpListener, kind: Loop, shop: &Arc<Shop>) -> Result<Self> {
        let address = socket.local_addr().unwrap().to_string();
        let listener = Server::builder(&log).listen_on(socket).unwrap();
        let one_week = Retention::forever().age(Duration::from_hours(7 * 24));
        log.ensure_topic("orders", TopicConfig::new().partitions(4).retention(one_week))?;
        log.ensure_topic("invoices", TopicConfig::new().partitions(1))?;
        log.ensure_topic("dead-letters", TopicConfig::new().partitions(1))?;

        let producer = log.producer().open()?;
        let worker = Arc::new(Worker { id, shop: Arc::clone(shop), producer, is_running: AtomicBool::new(true) });
        let builder = log.consumer("fulfilment").subscribe(["orders"]);
        let (node, state) = (log.clone(), Arc::clone(&worker));
        let thread = thread::spawn(move || match kind {
            Loop::OneAfterAnother => state.serve_one_after_another(builder.open()?),
            Loop::Concurrent => state.serve_concurrently(builder.auto_commit(SECOND).open()?),
            Loop::ExactlyOnce => {
                state.serve_exactly_once(builder.open()?, node.transactional_producer(format!("billing-{id}")).open()?)
            }
        });
        Ok(Self { id, address, log, worker, thread, _listener: listener })
    }

    /// Sends the orders together, so that a loop receives those of one partition in one poll.
    pub(super) fn place(&self, orders: &[String]) {
        let mut producer = self.log.producer().linger(60 * SECOND).open().unwrap();
        for order in orders {
            let _ = producer.send("orders", Record::new(order).key(order.split(' ').next().unwrap())).unwrap();
        }
        producer.flush().unwrap();
    }

    /// Takes the steps of `src/guide/deployment.md`.
    pub(super) fn shut_down(self) -> Result<()> {
        assert!(!self.thread.is_finished(), "the loop of node {} has ended with {:?}", self.id, self.thread.join());
        self.worker.is_running.store(false, Ordering::Relaxed);
        let deadline = Instant::now() + 12 * SECOND;
        while !self.thread.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }
        let producer_closed = self.worker.producer.clone().close();
        let log_closed = self.log.close();
        self.thread.join().unwrap().and(producer_closed).and(log_closed)
    }
}
