//! Partitions of a standalone log whose file operations hang, beside a healthy one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use taffrail::config::{JournalConfig, Retention};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, Offset, Partition, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until, wal};

/// A log with the topics `hung` and `live`.
struct Fixture {
    /// Ends the hangs when dropped, which must happen before the log closes.
    _release: crossbeam_channel::Sender<()>,
    hangs: Arc<AtomicUsize>,
    log: Log,
}

impl Fixture {
    fn new(point: HookPoint, config: TopicConfig) -> Self {
        let storage = HookedStorage::new(MemoryStorage::new(1).shared());
        let builder = Log::builder("/log").storage(storage.shared()).journal(JournalConfig::new().max_bytes(0));
        let log = builder.open().unwrap();
        log.create_topic("hung", config.clone().partitions(3)).unwrap();
        log.create_topic("live", config).unwrap();
        let (release, released) = crossbeam_channel::unbounded::<()>();
        let hangs = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&hangs);
        storage.set_hook(point, move |path| {
            let path = path.to_string_lossy();
            if path.contains("hung") && path.contains(".log") {
                count.fetch_add(1, Ordering::SeqCst);
                released.recv().unwrap_err();
            }
            Ok(())
        });
        Self { _release: release, hangs, log }
    }

    fn append(&self, topic: &str, index: u32) -> Partition {
        let partition = self.log.raw_partition(topic, index).unwrap();
        wal::append_unsynced(&partition, 1, "value");
        partition
    }

    fn wait_for_hangs(&self, count: usize) {
        wait_until("the operations hang", || self.hangs.load(Ordering::SeqCst) >= count);
    }
}

/// Returns a configuration without an age limit, because the records are dated 1970 and the clock is real.
fn flushed_every(interval: Duration) -> TopicConfig {
    TopicConfig::new().retention(Retention::forever()).flush_interval(interval)
}

#[test]
fn hung_syncs_stop_no_flush_of_another_partition() {
    let fixture = Fixture::new(HookPoint::BeforeSync, flushed_every(Duration::from_millis(100)));
    for index in 0..3 {
        fixture.append("hung", index);
    }
    for end in [Offset(1), Offset(2)] {
        let live = fixture.append("live", 0);
        wait_until("the record is synced", || live.synced_offset() == end);
        fixture.wait_for_hangs(3);
    }
}

#[test]
fn hung_sync_for_a_reader_stops_no_reader_of_another_partition() {
    let fixture = Fixture::new(HookPoint::BeforeSync, flushed_every(10 * WATCHDOG));
    let poll = |topic, timeout| fixture.log.reader().topics([topic]).open().unwrap().poll(timeout).unwrap().len();
    fixture.append("hung", 0);
    assert_eq!(poll("hung", Duration::from_millis(100)), 0);
    fixture.wait_for_hangs(1);
    fixture.append("live", 0);
    assert_eq!(poll("live", WATCHDOG), 1);
}

#[test]
fn hung_write_stops_no_retention_of_another_partition() {
    let fixture = Fixture::new(HookPoint::BeforeWrite, TopicConfig::new().retention(Retention::forever().bytes(1)));
    let hung = fixture.log.raw_partition("hung", 0).unwrap();
    std::thread::spawn(move || hung.append(&mut wal::batch(1, "value")).map(drop));
    fixture.wait_for_hangs(1);
    fixture.append("live", 0).roll().unwrap();
    let live = fixture.append("live", 0);
    wait_until("the first segment is deleted", || live.log_start_offset() > Offset::ZERO);
}
