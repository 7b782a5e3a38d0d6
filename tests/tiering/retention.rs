//! Eviction, retention over both tiers, the state of a tier on the disk, and statistics.
//!
//! A segment holds 11 records, and an object holds 6.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::Clock;
use taffrail::config::{CorruptionPolicy, DiskQuota, QuotaPolicy};
use taffrail::error::TierProblem;
use taffrail::lag::LagAlert;
use taffrail::storage::{Fault, MemoryStorage, Storage};
use taffrail::tiering::{RestoreMode, StoreFault, StoreMethod};
use taffrail::{CleanupPolicy, Error, Log, Offset, Partition, Record, Retention, Timestamp, TopicConfig};

use crate::evidence::{TIMEOUT, contents, put};
use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::sample;

const BATCH_BYTES: u64 = 171;

/// Returns the log start offset, the local one and the tiered offset.
fn offsets(log: &Log) -> [u64; 3] {
    let partition = log.partition((TOPIC, 0)).unwrap();
    let tiered = partition.tiered_offset().unwrap_or_default();
    [partition.log_start_offset().0, partition.local_log_start_offset().0, tiered.0]
}

/// Returns a log whose 60 records are uploaded.
fn uploaded(config: TopicConfig) -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = fixture.open(config);
    append(&log, 0..60);
    fixture.run(&log, 8);
    assert_eq!(offsets(&log)[2], 60);
    (fixture, log)
}

fn keeping_local(records: u64) -> TopicConfig {
    tiered_topic().local_retention_bytes(Some(records * BATCH_BYTES))
}

fn set_outage(fixture: &Fixture, error: Option<ErrorKind>) {
    fixture.store.intercept(move |_| error.map(StoreFault::Fail));
}

/// Stops the uploads, but lets the log verify its objects.
fn fail_writes(fixture: &Fixture) {
    fixture
        .store
        .intercept(|request| (request.method == StoreMethod::Put).then_some(StoreFault::Fail(ErrorKind::TimedOut)));
}

fn commit(log: &Log, offset: u64) {
    log.reset_group_offsets("group", TOPIC, OffsetResetTarget::Offset(Offset(offset))).unwrap();
}

fn tier_file(fixture: &Fixture) -> PathBuf {
    fixture.storage.paths().into_iter().find(|path| path.to_str().unwrap().contains("events-0/tier-")).unwrap()
}

#[track_caller]
fn assert_readable(log: &Log, numbers: std::ops::Range<u64>) {
    assert_eq!(read_all(log), numbers.collect::<Vec<_>>());
}

#[test]
fn only_uploaded_segments_leave_the_disk() {
    let (fixture, log) = uploaded(keeping_local(20));
    assert_eq!(offsets(&log), [0, 33, 60]);
    fail_writes(&fixture);
    append(&log, 60..120);
    fixture.run(&log, 3);
    assert_eq!(offsets(&log), [0, 55, 60]);
    log.close().unwrap();

    let log = fixture.open(keeping_local(20));
    assert_eq!(offsets(&log), [0, 55, 60]);
    set_outage(&fixture, None);
    fixture.run(&log, 8);
    assert_eq!(offsets(&log), [0, 99, 120]);
    assert_readable(&log, 0..120);
}

#[test]
fn size_limit_counts_each_byte_once() {
    // The object 30..36 straddles the local start, and the first objects are listed in pages.
    let (fixture, log) = uploaded(keeping_local(20));
    for (bytes, expected) in [
        (54 * BATCH_BYTES + 1, [0, 33]),
        (54 * BATCH_BYTES, [6, 33]),
        (30 * BATCH_BYTES, [30, 33]),
        (27 * BATCH_BYTES, [33, 33]),
        (16 * BATCH_BYTES, [44, 44]),
    ] {
        let config = tiered_topic().local_retention_bytes(None).retention(Retention::forever().bytes(bytes));
        log.set_topic_config(TOPIC, config).unwrap();
        fixture.run(&log, 6);
        assert_eq!(offsets(&log)[..2], expected, "{bytes} bytes");
        assert_readable(&log, expected[0]..60);
    }
}

#[test]
fn future_timestamp_delays_neither_eviction_nor_deletion() {
    let fixture = Fixture::new();
    let now = fixture.clock.wall();
    fixture.storage.set_time(now);
    let config = tiered_topic()
        .local_retention_bytes(None)
        .local_retention_age(Some(Duration::from_secs(10)))
        .retention(Retention::forever().age(Duration::from_secs(20)))
        .max_timestamp_after(None);
    let log = fixture.open(config);
    append(&log, 0..12);
    let record = Record::new("12").timestamp(Timestamp(now.0 + 86_400_000));
    log.producer().open().unwrap().send(TOPIC, record).unwrap().wait().unwrap();
    fixture.run(&log, 10);
    assert_eq!(offsets(&log), [0, 0, 13]);
    fixture.run(&log, 10);
    assert_eq!(offsets(&log), [0, 13, 13]);
    fixture.run(&log, 2);
    assert_eq!(offsets(&log), [13, 13, 13]);
}

#[test]
fn pins_and_holds_protect_remote_records_but_allow_eviction() {
    let (fixture, log) = uploaded(keeping_local(20));
    let (sender, losses) = mpsc::channel();
    let monitor = log.lag_monitor().on_alert(move |alert| {
        if let LagAlert::HoldExceeded { lost, .. } = alert {
            sender.send(lost.clone()).unwrap();
        }
    });
    let _monitor = monitor.start().unwrap();
    let hold = |records: u64| {
        let retention = Retention::forever().bytes(1).hold_for_groups(["group"], records * BATCH_BYTES);
        log.set_topic_config(TOPIC, tiered_topic().retention(retention)).unwrap();
        fixture.run(&log, 6);
    };
    commit(&log, 20);
    let partition = log.partition((TOPIC, 0)).unwrap();
    let pin = partition.pin(Offset(8)).unwrap();
    hold(60);
    assert_eq!(offsets(&log), [6, 60, 60]);
    assert!(log.delete_records((TOPIC, 0), Offset(9)).is_err());
    drop(pin);
    hold(60);
    assert_eq!(offsets(&log), [18, 60, 60]);
    assert_eq!(losses.try_recv().ok(), None);
    hold(36);
    assert_eq!(offsets(&log), [24, 60, 60]);
    assert_eq!(losses.try_recv().ok(), Some(Offset(20)..Offset(24)));
}

#[test]
fn quota_evicts_but_never_deletes() {
    for policy in [QuotaPolicy::RejectWrites, QuotaPolicy::DeleteOldest] {
        let fixture = Fixture::new();
        let log = fixture.builder("/log").disk_quota(DiskQuota::new(80 * BATCH_BYTES, policy)).open().unwrap();
        log.create_topic(TOPIC, tiered_topic().local_retention_bytes(None)).unwrap();
        set_outage(&fixture, Some(ErrorKind::TimedOut));
        let count = if policy == QuotaPolicy::DeleteOldest { 81 } else { 80 };
        append(&log, 0..count);
        fixture.run(&log, 3);
        assert_eq!(offsets(&log), [0, 0, 0]);
        let sent = log.producer().open().unwrap().send(TOPIC, Record::new("0")).and_then(taffrail::Delivery::wait);
        assert!(sent.unwrap_err().is_disk_full());

        set_outage(&fixture, None);
        fixture.run(&log, 20);
        assert_eq!(offsets(&log), [0, 22, count]);
        append(&log, count..90);
        assert_readable(&log, 0..90);
    }
}

#[test]
fn quota_that_rejects_writes_evicts_nothing_during_an_outage() {
    let fixture = Fixture::new();
    let quota = DiskQuota::new(20 * BATCH_BYTES, QuotaPolicy::RejectWrites);
    let log = fixture.builder("/log").disk_quota(quota).open().unwrap();
    log.create_topic(TOPIC, tiered_topic().local_retention_bytes(None)).unwrap();
    append(&log, 0..12);
    fixture.run(&log, 8);
    set_outage(&fixture, Some(ErrorKind::TimedOut));
    let assert_rejected = |value: &[u8]| {
        let sent = log.producer().open().unwrap().send(TOPIC, Record::new(value)).and_then(taffrail::Delivery::wait);
        assert!(sent.unwrap_err().is_disk_full());
    };
    // After a rejected write, the maintenance tries to free space although little of the quota is used.
    assert_rejected(&[0; 1500]);
    fixture.run(&log, 3);
    append(&log, 12..20);
    assert_rejected(b"0");
    fixture.run(&log, 3);
    assert_eq!(offsets(&log), [0, 0, 12]);
    assert!(!log.background_errors().is_empty());

    // Further writes do not wait for the store.
    let has_request = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_request);
    fixture.store.intercept(move |_| {
        shared.store(true, Ordering::Relaxed);
        None
    });
    assert_rejected(b"0");
    assert!(!has_request.load(Ordering::Relaxed));

    fixture.run(&log, 10);
    append(&log, 20..30);
    assert_readable(&log, 0..30);
}

#[test]
fn compaction_waits_for_the_upload_and_nothing_is_evicted() {
    let config = tiered_topic().cleanup_policy(CleanupPolicy::Compact);
    let (fixture, log) = uploaded(config.clone());
    set_outage(&fixture, Some(ErrorKind::TimedOut));
    append(&log, 60..90);
    assert_eq!(log.compact((TOPIC, 0)).unwrap().cleaned_offset, Offset(55));
    log.close().unwrap();

    set_outage(&fixture, None);
    let log = fixture.open(config);
    fixture.run(&log, 8);
    assert_eq!(log.compact((TOPIC, 0)).unwrap().cleaned_offset, Offset(88));
    assert_eq!(offsets(&log), [0, 0, 90]);
}

#[test]
fn full_disk_allows_eviction_and_deletion() {
    let (mut fixture, log) = uploaded(keeping_local(60));
    log.set_topic_config(TOPIC, keeping_local(20)).unwrap();
    fail_writes(&fixture);
    append(&log, 60..70);
    fixture.storage.set_disk_full();
    fixture.run(&log, 1);
    assert_eq!(offsets(&log), [0, 44, 60]);
    assert_eq!(log.delete_records((TOPIC, 0), Offset(7)).unwrap(), Offset(7));
    assert_eq!(log.delete_records((TOPIC, 0), Offset(66)).unwrap(), Offset(66));

    fixture.storage = Arc::new(fixture.storage.crash(1));
    let log = fixture.open(keeping_local(20));
    assert_eq!(offsets(&log), [66, 66, 60]);
    set_outage(&fixture, None);
    fixture.run(&log, 8);
    assert_eq!(offsets(&log), [66, 66, 70]);
}

#[test]
fn full_disk_evicts_nothing_during_an_outage() {
    for quota in [None, Some(DiskQuota::new(1 << 30, QuotaPolicy::DeleteOldest))] {
        let fixture = Fixture::new();
        let mut builder = fixture.builder("/log");
        if let Some(quota) = quota {
            builder = builder.disk_quota(quota);
        }
        let log = builder.open().unwrap();
        log.create_topic(TOPIC, keeping_local(1000)).unwrap();
        append(&log, 0..30);
        fixture.run(&log, 8);
        set_outage(&fixture, Some(ErrorKind::TimedOut));
        fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
        let producer = log.producer().open().unwrap();
        let sent = producer.send(TOPIC, Record::new(&[0; 1500])).and_then(taffrail::Delivery::wait);
        fixture.run(&log, 3);
        assert_eq!(offsets(&log), [0, 0, 30]);
        assert!(sent.unwrap_err().is_disk_full());

        set_outage(&fixture, None);
        fixture.run(&log, 10);
        append(&log, 30..40);
        assert_readable(&log, 0..40);
    }
}

#[test]
fn write_that_does_not_fit_evicts_at_once() {
    let writes: [fn(&Log); 3] = [
        |log| append(log, 600..700),
        |log| {
            log.set_topic_config(TOPIC, keeping_local(2000)).unwrap();
        },
        |log| {
            log.create_topic("other", TopicConfig::new().segment_bytes(2048)).unwrap();
        },
    ];
    for write in writes {
        for reserve_bytes in [0, 32 << 10] {
            // The clock stands still, so no maintenance runs.
            let fixture = Fixture::new();
            let open = || fixture.builder("/log").disk_reserve_bytes(reserve_bytes).open().unwrap();
            let log = open();
            log.create_topic(TOPIC, keeping_local(1000)).unwrap();
            append(&log, 0..600);
            log.upload(Duration::from_secs(60)).unwrap();
            log.close().unwrap();

            let log = open();
            log.upload(Duration::from_secs(60)).unwrap();
            fail_writes(&fixture);
            assert_eq!(offsets(&log), [0, 0, 600]);
            fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
            write(&log);
            let end = log.partition((TOPIC, 0)).unwrap().log_end_offset().0;
            append(&log, end..700);
            set_outage(&fixture, None);
            assert_readable(&log, 0..700);
        }
    }
}

/// Evicts, deletes remote records, and deletes local ones, with a fault at each storage operation in turn.
fn check_fault_at_every_operation(inject: impl Fn(&MemoryStorage, u64)) {
    let (mut fixture, log) = uploaded(keeping_local(60));
    log.set_topic_config(TOPIC, keeping_local(30)).unwrap();
    log.close().unwrap();
    let disk = Arc::clone(&fixture.storage);
    let objects = contents(&fixture.store, "");
    for step in 0.. {
        fixture.storage = Arc::new(disk.snapshot());
        fixture.store = Arc::default();
        put(&fixture.store, objects.clone());
        let log = fixture.open(keeping_local(30));
        log.upload(TIMEOUT).unwrap();
        let partition = log.partition((TOPIC, 0)).unwrap();
        let fault_at = fixture.storage.operation_count() + step;
        inject(&fixture.storage, fault_at);
        let mut allowed = 0..=0;
        if partition.maintain().is_ok() {
            for offset in [7, 33] {
                allowed = *allowed.end()..=offset;
                if log.delete_records((TOPIC, 0), Offset(offset)).is_err() {
                    break;
                }
                allowed = offset..=offset;
            }
        }
        let is_complete = fixture.storage.operation_count() <= fault_at;

        fixture.storage = Arc::new(fixture.storage.crash(step));
        let log = fixture.open(keeping_local(30));
        let start = offsets(&log)[0];
        assert!(allowed.contains(&start), "step {step}: {start} is not in {allowed:?}");
        log.set_topic_config(TOPIC, tiered_topic()).unwrap();
        let partition = log.partition((TOPIC, 0)).unwrap();
        assert!(partition.recovery().is_intact(), "step {step}");
        log.upload(TIMEOUT).unwrap();
        partition.maintain().unwrap();
        assert_eq!(offsets(&log), [start, 60, 60], "step {step}");
        assert_readable(&log, start..60);
        if is_complete {
            assert_eq!(start, 33);
            return;
        }
    }
}

#[test]
fn crash_at_any_operation_keeps_the_history() {
    check_fault_at_every_operation(MemoryStorage::crash_at);
}

#[test]
fn crash_on_a_full_disk_keeps_the_history() {
    check_fault_at_every_operation(|storage, number| {
        storage.set_disk_full();
        storage.crash_at(number);
    });
}

#[test]
fn error_at_any_operation_keeps_the_history() {
    check_fault_at_every_operation(|storage, number| storage.fail_at(number, Fault::Io));
}

#[test]
fn lost_files_never_advance_the_log_start() {
    for other in [None, Some("/log/events-0/flags.taffrail"), Some("/log/log-start-offset-checkpoint")] {
        let (fixture, log) = uploaded(keeping_local(20));
        log.delete_records((TOPIC, 0), Offset(7)).unwrap();
        fixture.run(&log, 3);
        log.close().unwrap();
        fixture.storage.remove(&tier_file(&fixture)).unwrap();
        if let Some(path) = other {
            fixture.storage.remove(path.as_ref()).unwrap();
        }

        let log = fixture.open(keeping_local(20));
        assert_eq!(offsets(&log), [0, 33, 33]);
        fixture.run(&log, 5);
        assert_eq!(offsets(&log), [7, 33, 60]);
        assert_readable(&log, 7..60);
    }
}

#[test]
fn lost_segment_does_not_expire_with_the_previous_one_if_the_inventory_is_lost_too() {
    // Without the recovery point, it is the scan of the batches that finds the gap.
    for checkpoint in [None, Some("/log/recovery-point-offset-checkpoint")] {
        let mut fixture = Fixture::new();
        let log = fixture.open(keeping_local(60));
        append(&log, 0..22);
        fixture.run(&log, 100);
        let time_of_lost_records = fixture.clock.wall();
        append(&log, 22..60);
        fixture.run(&log, 8);
        fixture.storage = Arc::new(fixture.storage.crash(1));
        let lost = ["/log/events-0/00000000000000000022.log", "/log/events-0/inventory.taffrail"];
        for path in lost.into_iter().chain(checkpoint) {
            fixture.storage.remove(path.as_ref()).unwrap();
        }

        set_outage(&fixture, Some(ErrorKind::TimedOut));
        let log = fixture.builder("/log").corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
        let found = log.partition((TOPIC, 0)).unwrap().offset_for_timestamp(time_of_lost_records);
        assert!(found.is_err(), "{checkpoint:?}: {found:?}");
        let retention = Retention::forever().age(Duration::from_secs(90));
        log.set_topic_config(TOPIC, keeping_local(60).retention(retention)).unwrap();
        fixture.run(&log, 3);
        set_outage(&fixture, None);
        fixture.run(&log, 20);
        assert!(read_all(&log).ends_with(&(22..60).collect::<Vec<_>>()), "{checkpoint:?}");
    }
}

#[test]
fn no_changed_bit_in_the_name_of_the_tier_file_deletes_records() {
    let (mut fixture, log) = uploaded(keeping_local(20));
    log.close().unwrap();
    let disk = Arc::clone(&fixture.storage);
    let objects = contents(&fixture.store, "");
    let path = tier_file(&fixture);
    let name = path.file_name().unwrap().to_str().unwrap();
    for (position, _) in name.match_indices(char::is_numeric) {
        fixture.storage = Arc::new(disk.snapshot());
        fixture.store = Arc::default();
        put(&fixture.store, objects.clone());
        let mut changed = name.as_bytes().to_vec();
        changed[position] ^= 1;
        let changed = path.with_file_name(String::from_utf8(changed).unwrap());
        fixture.storage.rename(&path, &changed).unwrap();

        let log = fixture.open(keeping_local(20));
        log.upload(TIMEOUT).unwrap();
        assert_eq!(offsets(&log), [0, 33, 60], "{}", changed.display());
        assert_eq!(fixture.storage.contents(&changed), None);
    }
}

#[test]
fn uploads_resume_after_lost_segments_are_acknowledged() {
    for policy in [CorruptionPolicy::Offline, CorruptionPolicy::Tolerate] {
        for first_lost in [33, 55] {
            let (fixture, log) = uploaded(keeping_local(20));
            append(&log, 60..63);
            log.close().unwrap();
            for base in (first_lost..60).step_by(11) {
                fixture.storage.remove(format!("/log/events-0/{base:020}.log").as_ref()).unwrap();
            }

            let log = fixture.builder("/log").corruption_policy(policy).open().unwrap();
            log.partition((TOPIC, 0)).unwrap().acknowledge_corruption().unwrap();
            log.set_topic_config(TOPIC, tiered_topic()).unwrap();
            append(&log, 60..62);
            fixture.run(&log, 8);
            assert_eq!(offsets(&log), [0, 65, 65], "{policy:?} from {first_lost}");
            assert_readable(&log, 0..62);
        }
    }
}

#[test]
fn crash_during_a_restart_from_the_tier_leaves_the_old_log_or_the_new_one() {
    let (mut fixture, owner) = uploaded(tiered_topic());
    let (replica, _) = fixture.builder("/replica").restore_from_store(RestoreMode::ReadReplica).unwrap();
    replica.close().unwrap();
    append(&owner, 60..70);
    fixture.run(&owner, 5);
    owner.close().unwrap();
    let disk = Arc::clone(&fixture.storage);
    for step in 0.. {
        fixture.storage = Arc::new(disk.snapshot());
        let replica = fixture.builder("/replica").open().unwrap();
        fixture.storage.crash_at(fixture.storage.operation_count() + step);
        fixture.run(&replica, 2);
        let is_complete = !fixture.storage.has_lost_power();

        fixture.storage = Arc::new(fixture.storage.crash(step));
        let replica = fixture.builder("/replica").open().unwrap();
        let found = offsets(&replica);
        assert!(found == [0, 70, 70] || (found == [0, 60, 60] && !is_complete), "step {step}: {found:?}");
        assert_readable(&replica, 0..found[2]);
        if is_complete {
            return;
        }
    }
}

#[test]
fn leaving_a_tier_starts_the_log_at_its_first_local_offset() {
    let (fixture, log) = uploaded(keeping_local(20));
    let config = log.partition((TOPIC, 0)).unwrap().config();
    let open_alone = |path| Partition::builder(path).storage(fixture.storage.shared()).config(config.clone()).open();
    assert_eq!(open_alone("/other").unwrap().tiered_offset(), None);
    log.close().unwrap();
    assert!(matches!(open_alone("/log/events-0"), Err(Error::Tier { problem: TierProblem::NoStore, .. })));

    let log = fixture.open(keeping_local(20));
    let disabled = keeping_local(20).remote_storage(false).set("remote.log.delete.on.disable", "true").unwrap();
    log.set_topic_config(TOPIC, disabled).unwrap();
    assert_eq!(offsets(&log), [33, 33, 0]);
    log.close().unwrap();
    assert_eq!(open_alone("/log/events-0").unwrap().log_start_offset(), Offset(33));

    let log = fixture.builder("/log").open().unwrap();
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    fixture.run(&log, 10);
    assert_eq!(offsets(&log), [33, 60, 60]);
    assert_readable(&log, 33..60);
}

#[test]
fn statistics_and_lag_cover_both_tiers_without_the_store() {
    let (fixture, log) = uploaded(keeping_local(20));
    fixture.store.intercept(|request| panic!("{request:?}"));
    append(&log, 60..63);
    let tier = log.describe_topic(TOPIC).unwrap().partitions[0].tier.unwrap();
    assert_eq!((tier.local_log_start_offset, tier.tiered_offset), (Offset(33), Offset(60)));
    assert_eq!((tier.upload_lag_records, tier.upload_lag_bytes), (3, 3 * BATCH_BYTES));
    let stats = log.stats().unwrap();
    assert_eq!((stats.remote_bytes, stats.upload_lag_bytes), (60 * BATCH_BYTES, 3 * BATCH_BYTES));

    commit(&log, 8);
    let lag = log.lag("group").unwrap().total;
    assert_eq!((lag.records, lag.bytes, lag.lost), (55, 55 * BATCH_BYTES, 0));
    assert_eq!(lag.time, Some(Duration::from_secs(8)));
}

#[test]
fn monitor_reports_each_outage_once() {
    let (fixture, log) = uploaded(tiered_topic());
    let (sender, alerts) = mpsc::channel();
    let monitor =
        log.lag_monitor().window(Duration::from_secs(10)).on_alert(move |alert| sender.send(alert.clone()).unwrap());
    let _monitor = monitor.start().unwrap();
    for (error, early_count) in [(ErrorKind::TimedOut, 0), (ErrorKind::PermissionDenied, 1)] {
        set_outage(&fixture, Some(error));
        append(&log, 0..2);
        fixture.run(&log, 8);
        let mut raised: Vec<_> = alerts.try_iter().collect();
        assert_eq!(raised.len(), early_count, "{raised:?}");
        fixture.run(&log, 20);
        set_outage(&fixture, None);
        fixture.run(&log, 10);
        raised.extend(alerts.try_iter());
        raised.sort_by_key(LagAlert::to_string);
        let [LagAlert::UploadLag { stats, .. }, LagAlert::UploadFailed { error, .. }] = &raised[..] else {
            panic!("{raised:?}")
        };
        assert_eq!(stats.upload_lag_records, 2);
        assert!(error.starts_with("memory://bucket/"), "{error}");
    }
}

#[test]
fn maintain_waits_for_the_eviction_of_another_thread() {
    // Another thread must take the request between two steps of `maintain`, which takes many attempts to happen.
    for _round in sample(0..100) {
        let fixture = Fixture::new();
        let log = fixture.open(tiered_topic().local_retention_bytes(None));
        append(&log, 0..200);
        fixture.run(&log, 8);
        let partition = log.partition((TOPIC, 0)).unwrap();
        fixture.storage.fail_when(|_| {
            thread::yield_now();
            None
        });
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        partition.maintain().unwrap();
                    }
                });
            }
            let evicts_in_time = |segments: u64| {
                log.set_topic_config(TOPIC, keeping_local(200 - 11 * segments)).unwrap();
                partition.maintain().unwrap();
                partition.local_log_start_offset() == Offset(11 * segments)
            };
            let first_late = (1..=18).find(|segments| !evicts_in_time(*segments));
            is_done.store(true, Ordering::Relaxed);
            assert_eq!(first_late, None);
        });
    }
}
