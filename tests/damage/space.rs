//! Checks that a log gives disk space back.

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::Clock as _;
use taffrail::config::{DiskQuota, QuotaPolicy};
use taffrail::{CleanupPolicy, Log, Record, Retention, TopicConfig};

use crate::damage::{batch_ranges, is_segment};
use crate::machine::Machine;
use crate::model::{Model, Variable};
use crate::plan::{Limit, Stop, weighted};

const DAY: Duration = Duration::from_hours(24);
/// The size of the values that each short run writes.
const DAILY_BYTES: u64 = 100_000;
/// The number of days whose records fit within a [`Limit`].
const RETAINED_DAYS: u32 = 4;
const RETAINED_BYTES: u64 = RETAINED_DAYS as u64 * DAILY_BYTES;

/// Opens the log for half a second a day, and checks that it keeps about as much as `limit` allows.
pub(crate) fn check_short_runs(machine: &mut Machine, directory: &Path, limit: Limit, rng: &mut Rng) {
    let usual_stop = weighted(rng, &[(2, Stop::Clean), (1, Stop::Kill), (1, Stop::PowerLoss)]);
    for _ in 0..5 * RETAINED_DAYS {
        // If a power loss takes the append times, ages count from the modification times.
        machine.disk.set_time(machine.clock.wall());
        let mut builder = machine.builder(directory);
        let mut config = TopicConfig::new().retention(Retention::forever());
        match limit {
            Limit::Age => config = config.retention(Retention::forever().age(RETAINED_DAYS * DAY)),
            Limit::Size => config = config.retention(Retention::forever().bytes(RETAINED_BYTES)),
            Limit::Quota => builder = builder.disk_quota(DiskQuota::new(RETAINED_BYTES, QuotaPolicy::DeleteOldest)),
        }
        let log = builder.open().unwrap();
        log.ensure_topic("daily", config.segment_bytes(DAILY_BYTES as u32)).unwrap();
        let producer = log.producer().open().unwrap();
        for _ in 0..4 {
            producer.send("daily", Record::new(&vec![1; DAILY_BYTES as usize / 4])).unwrap().wait().unwrap();
            machine.pass_time(&log, Duration::from_millis(125));
        }
        if usual_stop != Stop::Clean {
            machine.process.stop();
        }
        drop((producer, log));
        machine.restart(usual_stop, rng);
        machine.clock.advance(DAY);
    }
    let files = machine.disk.files(&directory.join("daily-0"));
    let stored: usize = files.values().map(|bytes| batch_ranges(bytes).last().map_or(0, |batch| batch.end)).sum();
    let expected = RETAINED_BYTES / 2..RETAINED_BYTES * 2;
    assert!(expected.contains(&(stored as u64)), "short runs keep {stored} bytes, instead of about {RETAINED_BYTES}");
    machine.open(directory).unwrap().delete_topic("daily").unwrap();
}

/// Uses each of the runbook's ways to make room on a full disk.
pub(crate) fn check_runbook(machine: &Machine, log: &Log, model: &mut Model) {
    let topic = &machine.plan.topics[0];
    let config = topic.config().retention(Retention::forever().bytes(1 << 30));
    log.set_topic_config(&topic.name, config).expect("a full disk should allow a change of retention");
    if topic.cleanup == CleanupPolicy::Delete {
        let partition = log.partition((topic.name.as_str(), 0)).unwrap();
        let start = log
            .delete_records(partition.name(), partition.high_watermark())
            .expect("a full disk should allow deleting records");
        model.partition(partition.name()).allow_deletion_below(start.0);
    }
    for name in log.list_topics().unwrap().into_iter().filter(|name| name.starts_with("extra")) {
        log.delete_topic(&name).expect("a full disk should allow deleting a topic");
        model.record_confirmation(Variable::Setting(name), None);
    }
}

/// Deletes the records of the plain topics, closes the log, and checks that no file outlives its segment.
pub(crate) fn check_files_expire(machine: &Machine, log: Log, directory: &Path) {
    let topics = machine.plan.topics.iter().filter(|topic| topic.cleanup == CleanupPolicy::Delete);
    for topic in topics.clone() {
        let producer = log.producer().idempotent(false).open().unwrap();
        let delivery = producer.send(&topic.name, Record::new("last").partition(0));
        delivery.and_then(taffrail::Delivery::wait).expect("a recovered log should accept records");
        let partition = log.partition((topic.name.as_str(), 0)).unwrap();
        partition.roll().unwrap();
        log.delete_records(partition.name(), partition.high_watermark()).unwrap();
        partition.maintain().unwrap();
    }
    log.close().expect("a recovered log should close");
    for topic in topics {
        let files = machine.disk.files(&directory.join(format!("{}-0", topic.name)));
        let first_segment = files.keys().find(|path| is_segment(path)).unwrap().with_extension("");
        // Files are quarantined only with a report, and are the operator's to delete.
        let mut unreported = files.keys().filter(|path| path.extension().is_some_and(|extension| extension != "kept"));
        let leftover = unreported.find(|path| **path < first_segment);
        assert!(leftover.is_none(), "a file of {} outlives its segment: {leftover:?}", topic.name);
    }
}
