//! Nothing is lost or deleted unless a setting names it.

use std::time::Duration;

use taffrail::config::CleanupPolicy;
use taffrail::{Log, Offset, Record, Retention, TopicConfig};

use super::{DAY, Machine, SECOND, START, is_in_segments};
use crate::support::cluster::TestCluster;

/// A power loss drops a random part of the unsynced writes, so this writes to several partitions and groups.
#[test]
fn records_and_commits_survive_a_power_loss_on_all_nodes() {
    const PARTITIONS: u32 = 12;
    let cluster = TestCluster::builder(3).config(|config| config.offsets_topic_partitions(4)).start();
    cluster.create_topic("t", TopicConfig::new().partitions(PARTITIONS));
    let producer = cluster.log(0).producer().open().unwrap();
    for index in 0..PARTITIONS {
        producer.send("t", Record::new("order").partition(index)).unwrap().wait().unwrap();
        cluster.log(0).commit_offset(&format!("billing-{index}"), ("t", index), Offset(1)).unwrap();
    }
    (1..=3).for_each(|node| cluster.power_loss(node));
    (1..=3).for_each(|node| cluster.restart(node));
    for index in 0..PARTITIONS {
        assert_eq!(cluster.log(0).high_watermark(("t", index)).unwrap(), Offset(1));
        let committed = cluster.log(0).committed_offset(&format!("billing-{index}"), ("t", index)).unwrap();
        assert_eq!(committed.map(|committed| committed.offset), Some(Offset(1)));
    }
}

#[test]
fn records_stay_unless_the_topic_names_an_age() {
    let machine = Machine::new(TopicConfig::new());
    machine.send(Record::new("copy").timestamp(START - 30 * DAY));
    machine.send(Record::new("job"));
    let machine = machine.restart_after(8 * DAY);
    machine.run_for(365 * DAY);
    assert!(machine.has("copy") && machine.has("job"));
}

/// Deletes a key, and gives compaction every chance to remove the tombstone.
fn delete_key_and_wait(machine: &Machine) {
    machine.send(Record::new("old").key("key"));
    machine.send(Record::tombstone("key"));
    for _ in 0..3 {
        machine.send(Record::new("other").key("other"));
        machine.run_for(10 * DAY);
        machine.log.compact(("t", 0)).unwrap();
    }
    assert!(!machine.has("old"));
}

#[test]
fn tombstones_stay_unless_the_topic_names_a_limit() {
    let machine = Machine::new(TopicConfig::new().cleanup_policy(CleanupPolicy::Compact));
    delete_key_and_wait(&machine);
    assert!(machine.values().contains(&None));

    machine.log.set_topic_config("t", TopicConfig::new().delete_retention(DAY)).unwrap();
    for _ in 0..2 {
        machine.log.compact(("t", 0)).unwrap();
        machine.run_for(2 * DAY);
    }
    assert!(!machine.values().contains(&None));
}

/// Release `c2674e2a` gave the tombstones of a topic without a limit the largest possible horizon.
#[test]
fn named_limit_replaces_an_unlimited_horizon() {
    let almost_unlimited = Duration::from_millis(i64::MAX.unsigned_abs() - 1);
    let machine =
        Machine::new(TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(almost_unlimited));
    delete_key_and_wait(&machine);
    machine.log.set_topic_config("t", TopicConfig::new().delete_retention(DAY)).unwrap();
    for _ in 0..2 {
        machine.log.compact(("t", 0)).unwrap();
        machine.run_for(2 * DAY);
    }
    assert!(!machine.values().contains(&None));
}

#[test]
fn hold_keeps_tombstones_until_its_groups_have_read_them() {
    for policy in [CleanupPolicy::Compact, CleanupPolicy::CompactAndDelete] {
        let hold = Retention::forever().hold_for_groups(["cache"], 1 << 20);
        let machine = Machine::new(TopicConfig::new().cleanup_policy(policy).delete_retention(DAY).retention(hold));
        machine.log.commit_offset("cache", ("t", 0), Offset(0)).unwrap();
        delete_key_and_wait(&machine);
        let machine = machine.restart_after(SECOND);
        machine.log.compact(("t", 0)).unwrap();
        assert!(machine.values().contains(&None), "{policy:?}");

        machine.log.commit_offset("cache", ("t", 0), Offset(2)).unwrap();
        machine.run_for(DAY);
        assert!(!machine.values().contains(&None), "{policy:?}");
    }
}

/// A topic without these values is taken for one that release `c2674e2a` has created.
#[test]
fn topic_stores_the_defaults_that_have_changed() {
    let machine = Machine::new(TopicConfig::new());
    for pair in ["retention.ms\x03-1", "delete.retention.ms\x149223372036854775807", "taffrail.durability\x05sync"] {
        assert!(is_in_segments(&machine.storage, pair), "{pair:?}");
    }
    assert_eq!(machine.log.describe_topic("t").unwrap().config.settings(), []);
}

#[test]
fn value_that_was_read_belongs_to_the_application() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::builder(directory.path()).disk_reserve_bytes(0).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let value = vec![7; 500_000];
    log.producer().open().unwrap().send("t", Record::new(&value)).unwrap().wait().unwrap();
    let records = log.reader().topics(["t"]).open().unwrap().poll(SECOND).unwrap();
    let kept = records.into_iter().next().unwrap().value_bytes().unwrap();

    let segment = directory.path().join("t-0/00000000000000000000.log");
    let mut file = std::fs::OpenOptions::new().write(true).open(&segment).unwrap();
    std::io::Write::write_all(&mut file, &vec![0; 100_000]).unwrap();
    drop(file);
    assert!(kept == value, "another program changed the value");

    log.delete_records(("t", 0), Offset(1)).unwrap();
    let names: Vec<_> = segment.parent().unwrap().read_dir().unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(!names.iter().any(|name| name.to_string_lossy().starts_with("00000000000000000000.log")), "{names:?}");
    assert_eq!(log.describe_topic("t").unwrap().partitions[0].pending_delete_bytes, 0);
    #[cfg(target_os = "linux")]
    assert!(!std::fs::read_to_string("/proc/self/maps").unwrap().contains(directory.path().to_str().unwrap()));
    assert_eq!(kept.len(), value.len());
}
