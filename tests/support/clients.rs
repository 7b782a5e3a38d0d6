//! Runs a client test twice: on a standalone log, and in a cluster that drops, delays, duplicates and reorders frames.
//! The second run is slow, so it needs the feature `slow-tests`.
//!
//! A test is a function that takes a [`Mode`] and is listed in [`local_and_remote`]. It polls and advances time through
//! a [`ClientFixture`]. On a standalone log, the fixture expects results at once. In a cluster, it gives them time to
//! arrive.
//!
//! With the feature `slow-tests`, each test runs a third time, on a standalone log whose records leave the disk before
//! they are read.
//!
//! `TEST_SEED_COUNT=20` runs each remote test with that many seeds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{Durability, GroupConfig, Retention};
use taffrail::consumer::{ConsumerBuilder, ConsumerRecords};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Consumer, Log, LogBuilder, Partition, Reader, Record, Result, Timestamp, TopicConfig};

use super::cluster::{self, Faults, TestCluster};
use super::counts;
#[cfg(feature = "tiering")]
use super::tiered_clients::ClientTier;

/// Declares the tests `name::local`, `name::remote` and `name::tiered` for each function `name(mode: Mode)`.
#[allow(unused_macros, reason = "not every test binary has client tests")]
macro_rules! local_and_remote {
    ($($(#[$attribute:meta])* $name:ident),+ $(,)?) => {$(
        $(#[$attribute])*
        mod $name {
            #[test]
            fn local() {
                super::$name($crate::support::clients::Mode::Local);
            }

            #[cfg(feature = "slow-tests")]
            #[test]
            fn remote() {
                $crate::support::clients::run_remote(super::$name);
            }

            #[cfg(feature = "slow-tests")]
            #[test]
            fn tiered() {
                super::$name($crate::support::clients::Mode::Tiered);
            }
        }
    )+};
}
#[allow(unused_imports, reason = "not every test binary has client tests")]
pub(crate) use local_and_remote;

const START_TIME: Timestamp = Timestamp(1_000_000);
/// The node on which the remote clients run. Node 0 is the controller, and nodes 1 to 3 hold the replicas.
const CLIENT_NODE: u32 = 4;
/// The nodes' session timeout and maximum replica lag. It is long so that nodes stay active and in sync when a test
/// skips time.
const NODE_TIMEOUT: Duration = Duration::from_secs(10 * 86_400);
/// The time for which a leader holds a fetch while there are no new records. A long wait makes idle time cheap to
/// simulate. This wait also exceeds the [`WAIT_PHASES`], so a test fails if new records do not wake a waiting fetch.
const MAX_FETCH_WAIT: Duration = Duration::from_secs(10);
/// The longest time for which [`ClientFixture::advance`] runs the nodes, and the poll interval of
/// [`ClientFixture::poll_for`].
const STEP: Duration = Duration::from_millis(500);
/// A wait for responses goes through these phases, each given as (network faults, duration). A lossy network can delay
/// a response indefinitely, so the last phase has no faults and outlasts the longest retransmission delay. When that
/// phase ends, no response is outstanding.
const WAIT_PHASES: [(Faults, Duration); 2] =
    [(Faults::LOSSY, Duration::from_millis(150)), (Faults::NONE, Duration::from_millis(650))];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The clients use a standalone log. Time passes only when the test advances it.
    Local,
    /// The controller, the coordinators and all replicas are on other nodes. Time also passes in blocking calls.
    Remote { seed: u64 },
    /// Like `Local`, but the fixture moves all stable records to an object store before it polls.
    #[cfg(feature = "tiering")]
    Tiered,
}

impl Mode {
    pub(crate) const fn is_tiered(self) -> bool {
        !matches!(self, Self::Local | Self::Remote { .. })
    }

    /// Returns the mode for a test that corrupts a segment, and so needs its records to stay on the disk.
    pub(crate) const fn without_tier(self) -> Self {
        if self.is_tiered() { Self::Local } else { self }
    }
}

/// Runs `test` in a cluster, once for each network seed.
pub(crate) fn run_remote(test: fn(Mode)) {
    for seed in counts::network_seeds() {
        eprintln!("TEST_SEED={seed} TEST_SEED_COUNT=1");
        test(Mode::Remote { seed });
    }
}

/// The partition name (such as `orders-0`) and offset of a consumed record.
pub(crate) type ConsumedRecord = (String, u64);

/// An in-memory log with a manual clock.
#[derive(Clone)]
pub(crate) struct ClientFixture {
    pub(crate) log: Log,
    pub(crate) clock: Arc<ManualClock>,
    /// The storage of `log`. In a cluster, it holds no partitions.
    pub(crate) storage: MemoryStorage,
    cluster: Option<Arc<TestCluster>>,
    #[cfg(feature = "tiering")]
    pub(crate) tier: Option<ClientTier>,
}

/// Starting and restarting.
impl ClientFixture {
    pub(crate) fn new(mode: Mode) -> Self {
        Self::with_groups(mode, GroupConfig::new())
    }

    /// A standalone log keeps `groups` only until it is reopened.
    pub(crate) fn with_groups(mode: Mode, groups: GroupConfig) -> Self {
        let builder = Log::builder("data").groups(groups);
        let clock = Arc::new(ManualClock::at(START_TIME));
        let seed = match mode {
            Mode::Local => return Self::open_with(builder, MemoryStorage::new(5), clock),
            Mode::Remote { seed } => seed,
            #[cfg(feature = "tiering")]
            Mode::Tiered => return Self::open_tiered(builder, MemoryStorage::new(5), ClientTier::new(&clock), clock),
        };
        let cluster = TestCluster::builder(CLIENT_NODE)
            .seed(seed)
            .faults(Faults::LOSSY)
            .config(|config| config.session_timeout(NODE_TIMEOUT).max_replica_lag(NODE_TIMEOUT))
            .config(|config| config.max_fetch_wait(MAX_FETCH_WAIT))
            .customize(move |id, builder| {
                let builder = builder.groups(groups);
                if id == CLIENT_NODE { builder.client_only(true) } else { builder }
            });
        Self::in_cluster(Arc::new(cluster.start()))
    }

    pub(crate) fn with_topic(mode: Mode, topic: &str, partitions: u32) -> Self {
        let fixture = Self::new(mode);
        fixture.create_topic(topic, partitions);
        fixture
    }

    pub(crate) fn standalone(storage: MemoryStorage) -> Self {
        Self::open(storage, Arc::new(ManualClock::at(START_TIME)))
    }

    pub(crate) fn open(storage: MemoryStorage, clock: Arc<ManualClock>) -> Self {
        Self::open_with(Log::builder("data"), storage, clock)
    }

    #[cfg(feature = "tiering")]
    fn open_tiered(builder: LogBuilder, storage: MemoryStorage, tier: ClientTier, clock: Arc<ManualClock>) -> Self {
        let builder = builder.object_store(Arc::clone(&tier.store) as _);
        Self { tier: Some(tier), ..Self::open_with(builder, storage, clock) }
    }

    fn open_with(builder: LogBuilder, storage: MemoryStorage, clock: Arc<ManualClock>) -> Self {
        let builder = builder.storage(storage.shared()).clock(Arc::clone(&clock) as _).seed(7);
        Self {
            log: builder.background_threads(false).open().unwrap(),
            clock,
            storage,
            cluster: None,
            #[cfg(feature = "tiering")]
            tier: None,
        }
    }

    /// Opens a standalone log in the same mode as this one.
    fn open_again(&self, storage: MemoryStorage) -> Self {
        let clock = Arc::clone(&self.clock);
        #[cfg(feature = "tiering")]
        if let Some(tier) = &self.tier {
            return Self::open_tiered(Log::builder("data"), storage, tier.clone(), clock);
        }
        Self::open(storage, clock)
    }

    fn in_cluster(cluster: Arc<TestCluster>) -> Self {
        let log = cluster.log(CLIENT_NODE);
        let storage = cluster.storage(CLIENT_NODE);
        Self {
            log,
            clock: cluster.clock(),
            storage,
            cluster: Some(cluster),
            #[cfg(feature = "tiering")]
            tier: None,
        }
    }

    /// Closes and reopens the clients' log.
    pub(crate) fn reopen(self) -> Self {
        self.log.clone().close().unwrap();
        let Some(cluster) = self.cluster else { return self.open_again(self.storage.clone()) };
        cluster.restart(CLIENT_NODE);
        Self::in_cluster(cluster)
    }

    /// Restarts a standalone log after a power loss. The nodes of a cluster are only killed, because replication does
    /// not protect against a power loss on all of them.
    pub(crate) fn crash_and_reopen(self, seed: u64) -> Self {
        if self.is_remote() { self.kill_and_reopen() } else { self.open_again(self.storage.crash(seed)) }
    }

    /// Kills and restarts every node.
    pub(crate) fn kill_and_reopen(self) -> Self {
        let Some(cluster) = self.cluster else { return self.open_again(self.storage.kill()) };
        for id in 0..=CLIENT_NODE {
            cluster.restart(id);
        }
        Self::in_cluster(cluster)
    }
}

/// Time.
impl ClientFixture {
    pub(crate) fn now(&self) -> Timestamp {
        self.clock.wall()
    }

    /// Advances the clock and runs the work that is due. In a cluster, the nodes run only during the last [`STEP`].
    pub(crate) fn advance(&self, duration: Duration) {
        if let Some(cluster) = &self.cluster {
            self.clock.advance(duration.saturating_sub(STEP));
            cluster.run_for(duration.min(STEP));
        } else {
            self.clock.advance(duration);
            self.log.tick();
        }
    }

    /// Waits for the sessions of crashed group members to time out. Does nothing in a standalone log, which removes
    /// such members when it opens.
    pub(crate) fn expire_crashed_members(&self) {
        if self.is_remote() {
            // A coordinator does not count a clock jump against a session, so let the time pass in small steps.
            self.poll_for(&mut [], 50);
        }
    }

    /// Runs the work that is due, and lets its requests complete.
    pub(crate) fn tick(&self) {
        self.log.tick();
        self.settle();
    }

    /// Lets the requests in flight complete. Does nothing in a standalone log.
    pub(crate) fn settle(&self) {
        self.wait_for_network(|cluster, duration| {
            cluster.run_for(duration);
            None::<()>
        });
    }

    /// Calls `wait` for each of the [`WAIT_PHASES`] until it returns `Some`. Returns `None` at once in a standalone
    /// log.
    fn wait_for_network<T>(&self, mut wait: impl FnMut(&TestCluster, Duration) -> Option<T>) -> Option<T> {
        let cluster = self.cluster.as_ref()?;
        let result = WAIT_PHASES.into_iter().find_map(|(faults, duration)| {
            cluster.set_faults(faults);
            wait(cluster, duration)
        });
        cluster.set_faults(Faults::LOSSY);
        result
    }
}

/// Topics and their storage.
impl ClientFixture {
    pub(crate) fn create_topic(&self, name: &str, partitions: u32) {
        let config = TopicConfig::new().partitions(partitions).durability(Durability::Sync);
        self.log.create_topic(name, config.retention(Retention::forever())).unwrap();
    }

    /// Sends `count` batches of one record.
    pub(crate) fn send(&self, topic: &str, partition: u32, count: usize) {
        let producer = self.log.producer().open().unwrap();
        for _ in 0..count {
            let delivery = producer.send(topic, Record::new("v").partition(partition)).unwrap();
            delivery.wait().unwrap();
        }
        self.evict();
    }

    /// In the tiered mode, moves the stable records from the disk to the object store.
    #[cfg_attr(not(feature = "tiering"), expect(clippy::unused_self, reason = "the other modes do nothing"))]
    pub(crate) fn evict(&self) {
        #[cfg(feature = "tiering")]
        if let Some(tier) = &self.tier {
            tier.evict(&self.log);
        }
    }

    /// Returns the leader's replica of each partition of `topic`, once the requests in flight have completed.
    pub(crate) fn partitions(&self, topic: &str) -> Vec<Partition> {
        self.settle();
        let states = self.log.partition_states(topic).unwrap();
        let replicas = states.iter().zip(0..).map(|(state, index)| match &self.cluster {
            Some(cluster) => cluster.log(state.leader.unwrap().0).raw_partition(topic, index),
            None => self.log.raw_partition(topic, index),
        });
        replicas.map(Result::unwrap).collect()
    }

    pub(crate) fn partition(&self, topic: &str, index: u32) -> Partition {
        self.partitions(topic).swap_remove(index as usize)
    }

    /// Returns the storage of a partition's leader, after waiting for the leader to open its replica.
    pub(crate) fn leader_storage(&self, topic: &str, index: u32) -> MemoryStorage {
        self.settle();
        let Some(cluster) = &self.cluster else { return self.storage.clone() };
        cluster.storage(cluster.leader(topic, index))
    }

    /// Returns the storage of each of a partition's replicas. A fault on fewer of them only causes a failover.
    pub(crate) fn replica_storages(&self, topic: &str, index: u32) -> Vec<MemoryStorage> {
        self.settle();
        let Some(cluster) = &self.cluster else { return vec![self.storage.clone()] };
        cluster.state(topic, index).replicas.iter().map(|node| cluster.storage(node.0)).collect()
    }

    /// Flips a bit in every replica's copy of the segment of `topic` at `path`, and waits until the replicas have given
    /// up repairing it.
    pub(crate) fn corrupt_all_replicas(&self, topic: &str, path: &str, position: u64, bit: u8) {
        self.settle();
        for storage in self.storages().iter().filter(|storage| storage.contents(path).is_some()) {
            storage.flip_bit(path, position, bit).unwrap();
        }
        let mut reader = self.log.reader().topics([topic]).open().unwrap();
        assert!((0..10).any(|_| reader.poll(Duration::from_secs(5)).is_err()));
        self.settle();
    }

    /// Returns the storage of every node.
    pub(crate) fn storages(&self) -> Vec<MemoryStorage> {
        let Some(cluster) = &self.cluster else { return vec![self.storage.clone()] };
        (0..=CLIENT_NODE).map(|id| cluster.storage(id)).collect()
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns the path of the log directory, which is the same on every node.
    pub(crate) fn directory(&self) -> &'static str {
        if self.is_remote() { cluster::DIRECTORY } else { "data" }
    }
}

/// Polling.
impl ClientFixture {
    /// Returns a builder for a member of group `g` that subscribes to `topic`.
    pub(crate) fn member(&self, topic: &str) -> ConsumerBuilder {
        self.log.consumer("g").subscribe([topic])
    }

    /// Calls `try_poll`. In a cluster, waits for the requests in flight if there are no records yet.
    pub(crate) fn try_poll(&self, client: &mut dyn Poll) -> Result<ConsumerRecords> {
        let records = self.poll_once(|| client.try_poll())?;
        self.wait_if_empty(client, records)
    }

    /// Like [`Self::try_poll`], but first waits for the initial assignment.
    pub(crate) fn poll(&self, client: &mut dyn Poll) -> Result<ConsumerRecords> {
        let records = self.join(client)?;
        self.wait_if_empty(client, records)
    }

    /// Polls with a timeout of zero. In a cluster, polls for up to ten more seconds until the client has joined.
    pub(crate) fn join(&self, client: &mut dyn Poll) -> Result<ConsumerRecords> {
        let mut records = self.poll_once(|| client.poll(Duration::ZERO))?;
        for _ in 0..500 {
            if !self.is_remote() || client.has_joined() {
                break;
            }
            records = client.poll(Duration::from_millis(20))?;
        }
        Ok(records)
    }

    /// Like [`Self::try_poll`], but first lets all requests complete, so that the result does not depend on which
    /// leader responds first.
    pub(crate) fn poll_in_order(&self, client: &mut dyn Poll) -> Result<ConsumerRecords> {
        #[cfg(feature = "tiering")]
        if let Some(tier) = &self.tier {
            tier.fill_cache(&self.log);
        }
        // A remote client may need two round trips: one to look up the committed offset and one to fetch.
        for _ in 0..if self.is_remote() { 2 } else { 0 } {
            self.settle();
            let records = client.try_poll()?;
            if !records.is_empty() {
                return Ok(records);
            }
        }
        self.settle();
        self.try_poll(client)
    }

    /// Calls `poll`. In the tiered mode, first evicts the records, and also waits for their download.
    fn poll_once(&self, mut poll: impl FnMut() -> Result<ConsumerRecords>) -> Result<ConsumerRecords> {
        self.evict();
        #[cfg(feature = "tiering")]
        if let Some(tier) = &self.tier {
            return tier.poll_with_downloads(&self.log, poll);
        }
        poll()
    }

    fn wait_if_empty(&self, client: &mut dyn Poll, records: ConsumerRecords) -> Result<ConsumerRecords> {
        if !records.is_empty() {
            return Ok(records);
        }
        let has_result = |result: &Result<ConsumerRecords>| !result.as_ref().is_ok_and(ConsumerRecords::is_empty);
        self.wait_for_network(|_, duration| Some(client.poll(duration)).filter(has_result)).unwrap_or(Ok(records))
    }

    /// Polls until no records are left.
    pub(crate) fn drain(&self, client: &mut dyn Poll) -> Vec<ConsumedRecord> {
        until_empty(|| self.try_poll(client)).flat_map(|records| consumed(&records)).collect()
    }

    /// Like [`Self::drain`], but returns the values.
    pub(crate) fn drain_values(&self, client: &mut dyn Poll) -> Vec<String> {
        let polls: Vec<_> = until_empty(|| self.try_poll(client)).collect();
        polls.iter().flatten().map(|record| record.value_str().unwrap().to_owned()).collect()
    }

    /// Waits for the initial assignment, then polls until no records are left.
    pub(crate) fn join_and_drain(&self, consumer: &mut Consumer) -> Vec<ConsumedRecord> {
        [consumed(&self.join(consumer).unwrap()), self.drain(consumer)].concat()
    }

    /// Advances the clock by `seconds`, polling every 500 ms, and returns each consumer's records. Asserts that no
    /// partition has two owners. Only the last polls wait for the network.
    pub(crate) fn poll_for(&self, consumers: &mut [&mut Consumer], seconds: u64) -> Vec<Vec<ConsumedRecord>> {
        let mut received = vec![Vec::new(); consumers.len()];
        for steps_left in (0..seconds * 2).rev() {
            self.advance(STEP);
            for (consumer, received) in consumers.iter_mut().zip(&mut received) {
                let poll =
                    || if steps_left == 0 { self.try_poll(*consumer) } else { self.poll_once(|| consumer.try_poll()) };
                received.extend(until_empty(poll).flat_map(|records| consumed(&records)));
            }
            let assigned: Vec<_> = consumers.iter().flat_map(|consumer| consumer.assignment()).collect();
            assert_eq!(
                assigned.iter().collect::<BTreeSet<_>>().len(),
                assigned.len(),
                "a partition has two owners: {assigned:?}"
            );
        }
        received
    }
}

fn until_empty(poll: impl FnMut() -> Result<ConsumerRecords>) -> impl Iterator<Item = ConsumerRecords> {
    std::iter::repeat_with(poll).map(Result::unwrap).take_while(|records| !records.is_empty())
}

fn consumed(records: &ConsumerRecords) -> Vec<ConsumedRecord> {
    records.iter().map(|record| (format!("{}-{}", record.topic(), record.partition()), record.offset().0)).collect()
}

/// A consumer, its transaction or a reader.
pub(crate) trait Poll {
    fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords>;
    fn try_poll(&mut self) -> Result<ConsumerRecords>;

    fn has_joined(&self) -> bool {
        true
    }
}

impl Poll for Consumer {
    fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        self.poll(timeout)
    }

    fn try_poll(&mut self) -> Result<ConsumerRecords> {
        self.try_poll()
    }

    fn has_joined(&self) -> bool {
        self.member_id().is_some() || !self.assignment().is_empty()
    }
}

impl Poll for taffrail::consumer::ConsumerTransaction<'_> {
    fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        self.poll(timeout)
    }

    fn try_poll(&mut self) -> Result<ConsumerRecords> {
        self.poll(Duration::ZERO)
    }
}

impl Poll for Reader {
    fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        self.poll(timeout)
    }

    fn try_poll(&mut self) -> Result<ConsumerRecords> {
        self.try_poll()
    }
}
