//! Committed offsets expire by their last use, however often the log restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::GroupConfig;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Consumer, Log, Offset, ReadOptions, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;

const OFFSETS: &str = "__consumer_offsets";
const PARTITION: (&str, u32) = ("t", 0);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

fn config() -> GroupConfig {
    GroupConfig::new().offsets_retention(Duration::from_secs(7 * 86_400))
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    Kill,
}

/// A standalone log with the topic `t`.
struct Machine {
    log: Log,
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Machine {
    fn new() -> Self {
        let machine = Self::open(MemoryStorage::new(1), Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))));
        machine.log.create_topic("t", TopicConfig::new()).unwrap();
        machine
    }

    fn open(storage: MemoryStorage, clock: Arc<ManualClock>) -> Self {
        let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone()).groups(config());
        Self { log: builder.background_threads(false).disk_reserve_bytes(0).seed(1).open().unwrap(), storage, clock }
    }

    fn restart(self, ending: Ending, downtime: Duration) -> Self {
        let storage = match ending {
            Ending::Close => {
                self.log.close().unwrap();
                self.storage
            }
            Ending::Kill => self.storage.kill(),
        };
        self.clock.advance(downtime);
        Self::open(storage, self.clock)
    }

    /// Runs in steps of 30 seconds for ten minutes, and then in steps of six hours.
    fn run_for(&self, duration: Duration) {
        let mut elapsed = Duration::ZERO;
        self.log.tick();
        while elapsed < duration {
            let step = if elapsed < 10 * MINUTE { 30 * SECOND } else { DAY / 4 };
            let step = step.min(duration.saturating_sub(elapsed));
            self.clock.advance(step);
            self.log.tick();
            elapsed += step;
        }
    }
}

fn assigned(log: &Log, group: &str) -> Consumer {
    log.consumer(group).assign([PARTITION]).open().unwrap()
}

fn commit(log: &Log, group: &str) {
    assigned(log, group).commit_offsets([(PARTITION, Offset(0))]).unwrap();
}

/// Returns a member of `group` that has committed an offset.
fn member(log: &Log, group: &str) -> Consumer {
    let mut consumer = log.consumer(group).subscribe(["t"]).max_poll_interval(20 * DAY).open().unwrap();
    while consumer.assignment().is_empty() {
        consumer.poll(SECOND / 10).unwrap();
    }
    consumer.commit_offsets([(PARTITION, Offset(0))]).unwrap();
    consumer
}

fn groups(log: &Log) -> Vec<String> {
    log.list_groups().unwrap().into_iter().map(|listing| listing.name).collect()
}

fn has_offsets(log: &Log, group: &str) -> bool {
    log.describe_group(group).is_ok_and(|group| !group.offsets.is_empty())
}

#[test]
fn groups_of_daily_deploys_expire() {
    // Processes that run for only minutes need several runs to complete the grace period, and one more to confirm the
    // time in which they were stopped.
    for (uptime, max_days) in [(DAY, 9), (5 * MINUTE, 12), (150 * SECOND, 15)] {
        for ending in [Ending::Close, Ending::Kill] {
            let mut machine = Machine::new();
            for day in 0..20 {
                commit(&machine.log, &format!("assigned-{day}"));
                let _member = member(&machine.log, &format!("member-{day}"));
                machine.run_for(uptime);
                let count = groups(&machine.log).len();
                let expected = 2 * (day + 1).min(6)..=2 * max_days;
                assert!(expected.contains(&count), "{uptime:?}, {ending:?}: {count} groups on day {day}");
                machine = machine.restart(ending, DAY.saturating_sub(uptime));
            }
        }
    }
}

#[test]
fn expired_groups_leave_no_records_after_compaction() {
    let mut machine = Machine::new();
    commit(&machine.log, "old-assigned");
    drop(member(&machine.log, "old-member"));
    for _ in 0..30 {
        commit(&machine.log, "current");
        machine.run_for(DAY);
        machine = machine.restart(Ending::Close, SECOND);
    }
    let partition = machine.log.raw_partition(OFFSETS, 0).unwrap();
    let mut old_records = BTreeMap::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.high_watermark() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        for record in fetched.records() {
            let key = String::from_utf8_lossy(record.key().unwrap()).into_owned();
            if key.contains("old-") {
                old_records.insert(key, record.value().is_some());
            }
        }
        offset = fetched.next_offset();
    }
    assert_eq!(old_records, BTreeMap::new());
}

#[test]
fn idle_consumers_keep_their_offsets_across_restarts() {
    for ending in [Ending::Close, Ending::Kill] {
        let mut machine = Machine::new();
        commit(&machine.log, "assigned");
        let committed = machine.log.describe_group("assigned").unwrap().offsets;
        let _consumers = (assigned(&machine.log, "assigned"), member(&machine.log, "member"));
        machine.run_for(15 * DAY);
        machine = machine.restart(ending, DAY);
        machine.run_for(5 * DAY);
        assert_eq!(machine.log.describe_group("assigned").unwrap().offsets, committed);
        assert!(has_offsets(&machine.log, "member"));
        machine.run_for(3 * DAY);
        assert_eq!(groups(&machine.log), [""; 0]);
    }
}

#[test]
fn consumer_that_is_open_for_a_moment_each_day_keeps_its_offsets() {
    let mut machine = Machine::new();
    commit(&machine.log, "g");
    for _ in 0..10 {
        machine = machine.restart(Ending::Close, SECOND);
        machine.run_for(DAY);
        drop(assigned(&machine.log, "g"));
    }
    assert!(has_offsets(&machine.log, "g"));
}

#[test]
fn consumer_that_returns_with_the_log_keeps_its_offsets() {
    for ending in [Ending::Close, Ending::Kill] {
        let mut machine = Machine::new();
        commit(&machine.log, "abandoned");
        commit(&machine.log, "returns");
        for _ in 0..3 {
            // The application fails twice before it opens its consumer.
            for downtime in [30 * DAY, SECOND, DAY] {
                machine = machine.restart(ending, downtime);
                machine.run_for(3 * MINUTE);
            }
            drop(assigned(&machine.log, "returns"));
            machine.run_for(DAY);
            assert_eq!(groups(&machine.log), ["returns"]);
        }
    }
}

#[test]
fn member_that_leaves_while_the_clock_is_behind_keeps_its_offsets() {
    let mut machine = Machine::new();
    let consumer = member(&machine.log, "g");
    machine.run_for(8 * DAY);
    machine.clock.set_wall(machine.clock.wall() - 365 * DAY);
    consumer.close().unwrap();
    machine.clock.set_wall(machine.clock.wall() + 365 * DAY);
    machine = machine.restart(Ending::Close, SECOND);
    machine.run_for(5 * DAY);
    assert!(has_offsets(&machine.log, "g"));
}

fn start_cluster() -> TestCluster {
    let builder = TestCluster::builder(3).config(|config| config.offsets_topic_partitions(1));
    let cluster = builder.customize(|_, builder| builder.groups(config())).start();
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    cluster
}

/// Lets `count` steps pass. The nodes run only during the last second of each.
fn skip(cluster: &TestCluster, count: u32, step: Duration) {
    for _ in 0..count {
        cluster.clock().advance(step.saturating_sub(SECOND));
        cluster.run_for(SECOND);
    }
}

fn replace_coordinator(cluster: &TestCluster, ending: Ending) {
    let coordinator = cluster.leader(OFFSETS, 0);
    cluster.run_until("all replicas are in sync", || cluster.isr(OFFSETS, 0).len() == 3);
    match ending {
        Ending::Close => cluster.stop(coordinator),
        Ending::Kill => cluster.kill(coordinator),
    }
    cluster.wait_for_new_leader(OFFSETS, 0, coordinator);
    cluster.restart(coordinator);
}

#[test]
fn only_unused_groups_expire_when_the_coordinator_moves_daily() {
    for ending in [Ending::Close, Ending::Kill] {
        let cluster = start_cluster();
        let log = cluster.log(0);
        commit(&log, "idle");
        let _idle = assigned(&log, "idle");
        for day in 0..12 {
            commit(&log, &format!("assigned-{day}"));
            member(&log, &format!("member-{day}")).close().unwrap();
            skip(&cluster, 3, DAY / 3);
            replace_coordinator(&cluster, ending);
        }
        let groups = groups(&log);
        assert!((13..=17).contains(&groups.len()), "{groups:?}");
        assert!(has_offsets(&log, "idle"));
    }
}

#[test]
fn open_consumer_keeps_its_offsets_if_the_clock_of_a_new_coordinator_is_ahead() {
    let cluster = start_cluster();
    let log = cluster.log(0);
    commit(&log, "idle");
    let _idle = assigned(&log, "idle");
    cluster.clock().set_wall(cluster.clock().wall() + 30 * DAY);
    replace_coordinator(&cluster, Ending::Kill);
    skip(&cluster, 25, 30 * SECOND);
    assert!(has_offsets(&log, "idle"));
}
