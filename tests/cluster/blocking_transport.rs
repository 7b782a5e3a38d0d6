//! A transport whose `send` blocks. Node 1 keeps sending frames to its only voter, node 7, which is down.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;
use std::{fmt, thread};

use taffrail::clock::ManualClock;
use taffrail::cluster::transport::Frame;
use taffrail::storage::MemoryStorage;
use taffrail::{ClusterConfig, Log, LogBuilder, NodeId, Transport};

use crate::support::wait_until;

struct BlockingTransport(Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for BlockingTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("secret")
    }
}

impl Transport for BlockingTransport {
    fn send(&self, _to: NodeId, _frame: Frame) {
        (self.0)();
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        thread::sleep(timeout);
        None
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}

fn builder(on_send: impl Fn() + Send + Sync + 'static) -> LogBuilder {
    let config = ClusterConfig::new("test", [NodeId(7)]).shutdown_timeout(Duration::from_millis(1));
    let builder = Log::builder("/log").storage(MemoryStorage::new(0).shared()).disk_reserve_bytes(16 << 10);
    builder.cluster(NodeId(1), config, BlockingTransport(Box::new(on_send)))
}

fn is_reported(log: &Log) -> bool {
    let Some(error) = log.background_errors().pop() else { return false };
    for part in ["BlockingTransport", "`Transport::send`", "node 7", "must not block"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    true
}

/// Lets 100 sends take the times in `millis`, in a cycle. Returns whether that was reported, and checks that the error
/// disappears afterwards.
fn reports_sends_of(millis: Vec<u64>) -> bool {
    const SENDS: usize = 100;
    let clock = Arc::new(ManualClock::default());
    let sends = Arc::new(AtomicUsize::new(0));
    let on_send = {
        let (clock, sends) = (Arc::clone(&clock), Arc::clone(&sends));
        move || {
            let index = sends.fetch_add(1, Ordering::Relaxed);
            if index < SENDS {
                clock.advance(Duration::from_millis(millis[index % millis.len()]));
            }
        }
    };
    let log = builder(on_send).clock(clock.clone()).background_threads(false).open().unwrap();
    let step = || {
        clock.advance(Duration::from_millis(100));
        log.tick();
    };
    let mut was_reported = false;
    while sends.load(Ordering::Relaxed) < SENDS {
        step();
        was_reported |= is_reported(&log);
    }
    for _ in 0..200 {
        step();
    }
    assert!(!is_reported(&log));
    was_reported
}

#[test]
fn sends_that_keep_blocking_are_reported() {
    for millis in [vec![1000], vec![100], vec![20], vec![0, 0, 0, 300], vec![60_000]] {
        assert!(reports_sends_of(millis.clone()), "sends of {millis:?} ms");
    }
}

#[test]
fn pauses_and_preemptions_during_sends_are_not_reported() {
    for (pause, quick_sends) in [(60_000, 30), (100, 10), (5, 0)] {
        let mut millis = vec![0; quick_sends];
        millis.push(pause);
        assert!(!reports_sends_of(millis), "pauses of {pause} ms");
    }
}

#[test]
fn send_that_never_returns_is_reported() {
    static GATE: RwLock<()> = RwLock::new(());
    // Declared first, so that a failure opens the gate before it closes the log.
    let log;
    let _closed = GATE.write().unwrap();
    log = builder(|| drop(GATE.read())).open().unwrap();
    wait_until("the transport is reported", || is_reported(&log));
}
