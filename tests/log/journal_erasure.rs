//! The journal has copies of records. A record that was removed from its segment must leave the journal too.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Durability, JournalConfig};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, Record, Retention, Timestamp, TopicConfig};

const MINUTE: Duration = Duration::from_secs(60);
const SECRET: &str = "a value that must go";

fn topic() -> TopicConfig {
    TopicConfig::new().durability(Durability::Sync).retention(Retention::forever())
}

fn journal() -> JournalConfig {
    JournalConfig::new().min_partitions(1)
}

fn send(log: &Log, topic: &str, value: &str) {
    log.producer().open().unwrap().send(topic, Record::new(value).key("key")).unwrap().wait().unwrap();
}

fn is_in_journal(storage: &MemoryStorage) -> bool {
    let files = ["/log/journal-0.taffrail", "/log/journal-1.taffrail"];
    let versions = files.into_iter().flat_map(|file| [storage.contents(file), storage.durable_contents(file)]);
    versions.flatten().any(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET))
}

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
    let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(clock) as _).journal(journal());
    builder.background_threads(false).open().unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Removal {
    DeleteTopic,
    DeleteRecords,
    Retention,
    Compaction,
}

impl Removal {
    fn apply(self, log: &Log) {
        match self {
            Self::DeleteTopic => log.delete_topic("t").unwrap(),
            Self::DeleteRecords => assert_eq!(log.delete_records(("t", 0), Offset(1)).unwrap(), Offset(1)),
            Self::Retention => log.set_topic_config("t", topic().retention(Retention::forever().bytes(1))).unwrap(),
            Self::Compaction => {
                log.set_topic_config("t", topic().cleanup_policy(CleanupPolicy::Compact)).unwrap();
                send(log, "t", "a newer value");
            }
        }
    }
}

/// What the log does during the hour after the removal.
#[derive(Clone, Copy, Debug)]
enum Activity {
    Nothing,
    WritesToAnotherTopic,
    Restarts,
    Crashes,
}

#[test]
fn removed_records_leave_the_journal_within_an_hour() {
    let mut remaining = Vec::new();
    for removal in [Removal::DeleteTopic, Removal::DeleteRecords, Removal::Retention, Removal::Compaction] {
        for activity in [Activity::Nothing, Activity::WritesToAnotherTopic, Activity::Restarts, Activity::Crashes] {
            let mut storage = MemoryStorage::new(1);
            let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
            let mut log = open(&storage, &clock);
            log.create_topic("t", topic()).unwrap();
            log.create_topic("other", topic()).unwrap();
            send(&log, "t", SECRET);
            assert!(is_in_journal(&storage));

            removal.apply(&log);
            for _ in 0..6 {
                clock.advance(10 * MINUTE);
                log.tick();
                match activity {
                    Activity::Nothing => {}
                    Activity::WritesToAnotherTopic => send(&log, "other", "value"),
                    Activity::Restarts => {
                        log.close().unwrap();
                        log = open(&storage, &clock);
                    }
                    Activity::Crashes => {
                        storage = storage.crash(1);
                        drop(log);
                        log = open(&storage, &clock);
                    }
                }
            }
            if is_in_journal(&storage) {
                remaining.push((removal, activity));
            }
        }
    }
    assert!(remaining.is_empty(), "the record is still in the journal: {remaining:?}");
}

#[test]
fn both_files_are_erased_again_and_again() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let log = open(&storage, &clock);
    // Each of the two files holds about nine of these records.
    let value = SECRET.repeat(1_500);
    for count in [1, 14, 24, 1] {
        log.create_topic("t", topic()).unwrap();
        for _ in 0..count {
            send(&log, "t", &value);
            log.tick();
        }
        assert!(is_in_journal(&storage));
        log.delete_topic("t").unwrap();
        for _ in 0..6 {
            clock.advance(10 * MINUTE);
            log.tick();
        }
        assert!(!is_in_journal(&storage), "after {count} records");
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn deleted_topic_leaves_the_journal_of_every_node() {
    use crate::support::cluster::TestCluster;

    let cluster = TestCluster::builder(3).customize(|_, builder| builder.journal(journal())).start();
    cluster.create_topic("t", topic());
    send(&cluster.log(0), "t", SECRET);
    let nodes_with_the_record = || (1..=3).filter(|node| is_in_journal(&cluster.storage(*node))).count();
    assert_eq!(nodes_with_the_record(), 3);
    cluster.log(0).delete_topic("t").unwrap();
    for _ in 0..5 {
        cluster.run_for(Duration::from_secs(1));
        cluster.clock().advance(10 * MINUTE);
    }
    assert_eq!(nodes_with_the_record(), 0);
}
