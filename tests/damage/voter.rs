//! A cluster whose only voter also has all replicas.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::clock::ManualClock;
use taffrail::cluster::Readiness;
use taffrail::cluster::transport::{Frame, InProcessTransport};
use taffrail::config::ClusterConfig;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, LogBuilder, NodeId, Result, Transport};

use crate::machine::{Machine, START};

const VOTER: NodeId = NodeId(0);
const STEP: Duration = Duration::from_millis(100);

fn config() -> ClusterConfig {
    let config = ClusterConfig::new("test", [VOTER]).metadata_snapshot_interval(12);
    let config = config.api_timeout(30 * STEP).shutdown_timeout(5 * STEP);
    config.offsets_topic_partitions(1).transaction_topic_partitions(1)
}

pub(crate) fn format(builder: LogBuilder) {
    builder.format(VOTER, &config()).unwrap();
}

/// Starts the voter, and gives it time to lead its partitions.
pub(crate) fn open(machine: &Machine, builder: LogBuilder) -> Result<Log> {
    let link = Link { inner: machine.network.join(VOTER), clock: Arc::clone(&machine.clock), peer: Mutex::default() };
    let log = builder.cluster(VOTER, config(), link).open()?;
    for _ in 0..200 {
        machine.pass_time(&log, STEP);
        if machine.process.has_stopped() || is_ready(&log)? {
            break;
        }
    }
    machine.pass_time(&log, STEP);
    Ok(log)
}

fn is_ready(log: &Log) -> Result<bool> {
    let cluster = log.cluster()?;
    Ok(cluster.readiness()? == Readiness::Ready && cluster.describe()?.offline.is_empty())
}

/// Makes `calls` on another node while the voter does not run, so that they time out. The voter then gets the later
/// requests while it syncs the first, as it would from several threads.
pub(crate) fn call_concurrently(machine: &Machine, voter: &Log, calls: impl FnOnce(&Log)) {
    let id = NodeId(machine.unique_number());
    let clock = Arc::new(ManualClock::at(START));
    let peer = Mutex::new(Some(voter.clone()));
    let link = Arc::new(Link { inner: machine.network.join(id), clock: Arc::clone(&clock), peer });
    let builder = Log::builder("client").storage(MemoryStorage::new(0).shared()).clock(clock).seed(id.0.into());
    let config = config().retry_backoff(STEP / 2).api_timeout(STEP);
    let builder = builder.background_threads(false).disk_reserve_bytes(0).client_only(true);
    let client = builder.cluster(id, config, Arc::clone(&link)).open().unwrap();
    for _ in 0..6 {
        client.tick();
        voter.tick();
    }
    *link.peer.lock() = None;
    calls(&client);
    *machine.process.runs_during_sync.lock() = Some(voter.clone());
    voter.tick();
    *machine.process.runs_during_sync.lock() = None;
    *link.peer.lock() = Some(voter.clone());
    drop(client);
    *link.peer.lock() = None;
}

/// A transport that runs the peer and advances the clock instead of waiting.
#[derive(Debug)]
struct Link {
    inner: InProcessTransport,
    clock: Arc<ManualClock>,
    peer: Mutex<Option<Log>>,
}

impl Transport for Link {
    fn send(&self, to: NodeId, frame: Frame) {
        self.inner.send(to, frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        if let Some(peer) = &*self.peer.lock() {
            peer.tick();
        }
        let received = self.inner.recv(Duration::ZERO);
        if received.is_none() && !timeout.is_zero() {
            self.clock.advance(timeout.clamp(Duration::from_millis(1), STEP));
        }
        received
    }

    fn close(&self) {
        self.inner.close();
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}
