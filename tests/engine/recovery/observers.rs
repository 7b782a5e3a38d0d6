//! Cases in which opening, verifying, reading and exporting a log must agree. `tests/damage` generates many
//! more.

use std::path::Path;

use taffrail::config::{CorruptionPolicy, JournalConfig, Ratio};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::tools::KafkaExport;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{CleanupPolicy, Durability, Log, LogBuilder, Offset, ReadOptions, Record, TopicConfig};

use crate::support::bad_blocks::BadBlocks;
use crate::support::damage::{Damage, assert_verifies, files_in, reboot};
use crate::support::kafka::FORMATTED_BROKER;

const SEGMENT: &str = "/log/t-0/00000000000000000000.log";
const SEGMENT_LIST: &str = "/log/t-0/inventory.taffrail";
const FLAGS: &str = "/log/t-0/flags.taffrail";

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder("/log").storage(storage.shared()).background_threads(false).disk_reserve_bytes(4096).seed(1)
}

fn empty_log(policy: CleanupPolicy) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new().cleanup_policy(policy)).unwrap();
    (storage, log)
}

fn send_three(log: &Log) {
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("t", Record::new("value").key("key")).unwrap().wait().unwrap();
    }
}

fn log_with_sealed_segment(policy: CleanupPolicy) -> (MemoryStorage, Log) {
    let (storage, log) = empty_log(policy);
    send_three(&log);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    (storage, log)
}

/// Returns a log with synced records at the offsets `start..3`, after a power loss has undone its stored synced offset.
fn log_after_power_loss(start: u64) -> MemoryStorage {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let outdated = storage.contents(SEGMENT_LIST).unwrap();
    send_three(&log);
    log.delete_records(("t", 0), Offset(start)).unwrap();
    let storage = reboot(&storage);
    storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
    storage.set_contents("/log/recovery-point-offset-checkpoint", &[]).unwrap();
    storage
}

fn count_read_only(builder: LogBuilder) -> taffrail::Result<usize> {
    Ok(builder.open_read_only()?.partition(("t", 0))?.read(ReadOptions::new())?.records().count())
}

/// Calls `check` with the storage that a kill leaves at each operation of `action`.
fn kill_everywhere(start: &MemoryStorage, action: impl Fn(&MemoryStorage), check: impl Fn(&MemoryStorage)) {
    let rehearsal = start.snapshot();
    rehearsal.record_history();
    action(&rehearsal);
    for operation in rehearsal.history() {
        if operation.kind.is_mutating() && operation.path.starts_with("/log/t-0") {
            let storage = start.snapshot();
            storage.kill_at(operation.number);
            action(&storage);
            check(&storage.kill());
        }
    }
}

#[test]
fn corrupt_synced_offset_hides_no_records_from_a_read_only_log() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    send_three(&log);
    let storage = storage.kill();
    Damage::Flip(0).apply(&storage, SEGMENT_LIST);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 3);
}

#[test]
fn interrupted_recovery_hides_no_records_from_a_read_only_log() {
    let recover = |storage: &MemoryStorage| drop(builder(storage).open());
    kill_everywhere(&log_after_power_loss(0), recover, |storage| {
        assert_eq!(count_read_only(builder(storage)).unwrap(), 3);
    });
}

#[test]
fn corrupt_batch_below_the_log_start_does_not_end_the_log() {
    let storage = log_after_power_loss(1);
    Damage::Flip(0).apply(&storage, SEGMENT);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 2);
}

#[test]
fn unreadable_block_around_the_log_start_is_reported() {
    let storage = log_after_power_loss(1);
    let disk = BadBlocks::new(storage.shared());
    disk.add(SEGMENT, 0..4096);
    count_read_only(builder(&storage).storage(disk.shared())).unwrap_err();
}

#[test]
fn unreadable_meta_properties_are_rebuilt() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    log.close().unwrap();
    let disk = BadBlocks::new(storage.shared());
    disk.add("/log/meta.properties", 0..4096);
    assert_eq!(Verifier::new("/log").storage(disk.shared()).repair(RepairMode::DryRun).unwrap().repaired.len(), 1);
    builder(&storage).storage(disk.shared()).open().unwrap();
}

#[test]
fn emptied_epoch_checkpoint_does_not_lower_the_epoch() {
    let (storage, _log) = log_with_sealed_segment(CleanupPolicy::Delete);
    let storage = storage.kill();
    let log = builder(&storage).open().unwrap();
    send_three(&log);
    let epoch = log.partition(("t", 0)).unwrap().leader_epoch();
    let storage = storage.kill();
    Damage::Empty.apply(&storage, "/log/t-0/leader-epoch-checkpoint");
    assert!(builder(&storage).open().unwrap().partition(("t", 0)).unwrap().leader_epoch() > epoch);
}

#[test]
fn interrupted_compaction_verifies() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    log.close().unwrap();
    let compact = |storage: &MemoryStorage| drop(builder(storage).open().and_then(|log| log.compact(("t", 0))));
    kill_everywhere(&storage, compact, |storage| assert_verifies(storage, "/log", "after a kill"));
}

#[test]
fn interrupted_creation_of_a_topic_can_be_exported() {
    let storage = MemoryStorage::new(1);
    builder(&storage).open().unwrap().close().unwrap();
    for (name, bytes) in FORMATTED_BROKER {
        storage.set_contents(Path::new("/broker").join(name), bytes).unwrap();
    }
    let create = |storage: &MemoryStorage| drop(builder(storage).open().unwrap().create_topic("t", TopicConfig::new()));
    kill_everywhere(&storage, create, |storage| {
        KafkaExport::new("/log", "/broker").storage(storage.shared()).run().unwrap();
    });
}

#[test]
fn snapshot_that_a_power_loss_may_have_torn_verifies() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    storage.set_contents(Path::new(SEGMENT).with_extension("snapshot"), &[0]).unwrap();
    assert_verifies(&reboot(&storage), "/log", "after a power loss");
}

#[test]
fn index_that_ends_within_an_entry_verifies() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    Damage::Halve.apply(&storage, Path::new(SEGMENT).with_extension("timeindex"));
    assert_verifies(&storage, "/log", "after an interrupted write");
}

#[test]
fn sealed_segment_with_preallocated_space_can_be_compacted() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    log.close().unwrap();
    storage.open(SEGMENT.as_ref(), 0).unwrap().extend(4096).unwrap();
    builder(&storage).open().unwrap().compact(("t", 0)).unwrap();
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 1);
}

#[test]
fn segment_list_from_before_a_compaction_is_no_loss() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    log.close().unwrap();
    let outdated = storage.contents(SEGMENT_LIST).unwrap();
    builder(&storage).open().unwrap().compact(("t", 0)).unwrap();
    storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
    assert!(builder(&storage).open().unwrap().recovery_problems().is_empty());
}

#[test]
fn segment_list_from_before_a_merge_with_a_newer_segment_is_no_loss() {
    let add_segment = |log: &Log| {
        send_three(log);
        log.partition(("t", 0)).unwrap().roll().unwrap();
    };
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    // Without a sync at each roll, the last segment does not show how far the log was synced.
    let config = TopicConfig::new().durability(Durability::Os);
    log.set_topic_config("t", config.min_cleanable_dirty_ratio(Ratio::new(1.0))).unwrap();
    add_segment(&log);
    log.close().unwrap();
    let log = builder(&storage).open().unwrap();
    let outdated = storage.contents(SEGMENT_LIST).unwrap();
    add_segment(&log);
    log.compact(("t", 0)).unwrap();

    let storage = storage.kill();
    storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
    assert!(builder(&storage).open().unwrap().recovery_problems().is_empty());
}

fn repair(storage: &MemoryStorage) {
    let report = Verifier::new("/log").storage(storage.shared()).repair(RepairMode::Write).unwrap();
    assert_ne!(report.repaired, []);
    assert_eq!(report.remaining, []);
}

fn journaled_log_after_power_loss() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).journal(JournalConfig::new().min_partitions(1)).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send_three(&log);
    reboot(&storage)
}

#[test]
fn missing_journal_can_be_repaired() {
    let storage = journaled_log_after_power_loss();
    Damage::Delete.apply(&storage, "/log/journal-0.taffrail");
    repair(&storage);
    assert!(builder(&storage).open().unwrap().recovery_problems().is_empty());
}

#[test]
fn unreadable_journal_does_not_verify() {
    let disk = BadBlocks::new(journaled_log_after_power_loss().shared());
    disk.add("/log/journal-0.taffrail", 0..4096);
    assert_ne!(Verifier::new("/log").storage(disk.shared()).verify().unwrap().problems, []);
}

#[test]
fn corrupt_swap_file_is_repaired() {
    let (storage, _log) = log_with_sealed_segment(CleanupPolicy::Compact);
    let storage = storage.kill();
    let swap = Path::new(SEGMENT).with_extension("log.swap");
    storage.set_contents(&swap, &storage.contents(SEGMENT).unwrap()).unwrap();
    Damage::Flip(70).apply(&storage, swap);
    repair(&storage);
}

#[test]
fn corrupt_epoch_of_a_deleted_batch_costs_no_later_records() {
    const EPOCHS: &str = "/log/t-0/leader-epoch-checkpoint";
    let storage = log_after_power_loss(1);
    storage.set_contents(EPOCHS, b"0\n1\n0 0\n").unwrap();
    Damage::Flip(13).apply(&storage, SEGMENT);
    repair(&storage);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 2);
}

#[test]
fn outdated_checkpoint_of_a_deleted_topic_verifies() {
    const CHECKPOINT: &str = "/log/recovery-point-offset-checkpoint";
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    let outdated = storage.contents(CHECKPOINT).unwrap();
    builder(&storage).open().unwrap().delete_topic("t").unwrap();
    storage.set_contents(CHECKPOINT, &outdated).unwrap();
    assert_verifies(&storage, "/log", "with an outdated checkpoint");
}

#[test]
fn interrupted_recovery_still_reports_a_lost_directory() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    for path in files_in(&storage, "/log/t-0") {
        storage.remove(&path).unwrap();
    }
    let open = |storage: &MemoryStorage| builder(storage).corruption_policy(CorruptionPolicy::Tolerate).open();
    let check = |storage: &MemoryStorage| assert_eq!(open(storage).unwrap().recovery_problems().len(), 1);
    kill_everywhere(&storage, |storage| drop(open(storage)), check);
}

#[test]
fn power_loss_after_the_flags_were_lost_is_no_corruption() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    log.set_topic_config("t", TopicConfig::new().durability(Durability::Os)).unwrap();
    send_three(&log);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    let storage = storage.kill();
    Damage::Empty.apply(&storage, "/log/t-0/flags.taffrail");
    let _log = builder(&storage).open().unwrap();
    for seed in 0..16 {
        assert_verifies(&storage.crash(seed), "/log", "after a power loss");
    }
}

#[test]
fn missing_segment_that_is_listed_as_active_is_repaired() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    let outdated = storage.contents(SEGMENT_LIST).unwrap();
    send_three(&log);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    log.close().unwrap();
    storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
    for extension in ["log", "index", "timeindex"] {
        let _ = storage.remove(&Path::new("/log/t-0/00000000000000000003").with_extension(extension));
    }
    repair(&storage);
}

#[test]
fn read_only_log_continues_after_a_repair_has_discarded_a_marker() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("aborted")).unwrap().wait().unwrap();
    transaction.abort().unwrap();
    log.partition(("t", 0)).unwrap().roll().unwrap();
    send_three(&log);
    log.close().unwrap();
    Damage::Flip(storage.contents(SEGMENT).unwrap().len() - 1).apply(&storage, SEGMENT);
    repair(&storage);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 3);
}

#[test]
fn outdated_checkpoint_of_a_deleted_topic_does_not_apply_to_its_successor() {
    const CHECKPOINT: &str = "/log/recovery-point-offset-checkpoint";
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    let outdated = storage.contents(CHECKPOINT).unwrap();
    builder(&storage).open().unwrap().delete_topic("t").unwrap();
    storage.set_contents(CHECKPOINT, &outdated).unwrap();

    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    assert!(log.recovery_problems().is_empty());
}

#[test]
fn outdated_checkpoint_brings_no_deleted_records_back() {
    const CHECKPOINT: &str = "/log/log-start-offset-checkpoint";
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.delete_records(("t", 0), Offset(1)).unwrap();
    let outdated = storage.contents(CHECKPOINT).unwrap();
    log.delete_records(("t", 0), Offset(2)).unwrap();
    log.close().unwrap();
    storage.set_contents(CHECKPOINT, &outdated).unwrap();
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 1);
    assert_eq!(builder(&storage).open().unwrap().partition(("t", 0)).unwrap().log_start_offset(), Offset(2));
}

#[test]
fn lost_metadata_log_is_repaired_beside_an_unfinished_partition() {
    const METADATA: &str = "/log/__taffrail_metadata-0";
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    storage.create_directory("/log/unfinished-0".as_ref()).unwrap();
    for path in files_in(&storage, METADATA) {
        storage.remove(&path).unwrap();
    }
    storage.remove_directory(METADATA.as_ref()).unwrap();
    repair(&storage);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 3);
}

#[test]
fn flags_from_before_the_first_transaction_expose_none_of_its_records() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let outdated = storage.contents(FLAGS).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("open")).unwrap().wait().unwrap();
    let storage = storage.kill();
    storage.set_contents(FLAGS, &outdated).unwrap();

    builder(&storage).open_read_only().unwrap().backup("/backup").unwrap();
    assert_eq!(count_read_only(Log::builder("/backup").storage(storage.shared())).unwrap(), 0);
    let log = builder(&storage).open().unwrap();
    send_three(&log);
    let records = log.reader().topics(["t"]).open().unwrap().try_poll().unwrap();
    assert!(records.iter().all(|record| record.value_str() != Some("open")));
}

#[test]
fn flags_from_before_the_first_compaction_are_no_corruption() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    let outdated = storage.contents(FLAGS).unwrap();
    log.compact(("t", 0)).unwrap();
    let storage = storage.kill();
    storage.set_contents(FLAGS, &outdated).unwrap();
    assert_verifies(&storage, "/log", "with outdated flags");
}

#[test]
fn transactional_id_stays_usable_after_its_latest_state_is_lost() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let mut producer = log.transactional_producer("id").open().unwrap();
    for _ in 0..2 {
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new("committed")).unwrap();
        transaction.commit().unwrap();
    }
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("open")).unwrap().wait().unwrap();
    let killed = storage.kill();
    let (path, bytes) = (0..50)
        .map(|index| format!("/log/__transaction_state-{index}/00000000000000000000.log"))
        .find_map(|path| Some((path.clone(), killed.contents(path).filter(|bytes| !bytes.is_empty())?)))
        .unwrap();

    let mut len = 0;
    while bytes.get(len + 16) == Some(&2) {
        let storage = killed.snapshot();
        storage.set_contents(&path, &bytes[..len]).unwrap();
        let log = builder(&storage).open().unwrap();
        for (name, _) in log.recovery_problems() {
            log.partition(&name).unwrap().acknowledge_corruption().unwrap();
        }
        let mut producer = log.transactional_producer("id").open().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new("committed")).unwrap();
        transaction.commit().unwrap();
        log.close().unwrap();
        assert_eq!(count_read_only(builder(&storage)).unwrap(), 3, "with {len} bytes of state");
        len += 12 + u32::from_be_bytes(bytes[len + 8..len + 12].try_into().unwrap()) as usize;
    }
}

#[test]
fn read_only_log_lists_a_tolerated_loss() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    send_three(&log);
    log.close().unwrap();
    Damage::Empty.apply(&storage, SEGMENT);
    builder(&storage).corruption_policy(CorruptionPolicy::Tolerate).open().unwrap().close().unwrap();
    let mut partition = builder(&storage).open_read_only().unwrap().partition(("t", 0)).unwrap();
    assert_eq!(partition.missing_offsets().unwrap(), [Offset(0)..Offset(3)]);
}

#[test]
fn linked_segment_with_preallocated_space_opens_on_a_full_disk() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    send_three(&log);
    let storage = storage.kill();
    storage.open(SEGMENT.as_ref(), 0).unwrap().extend(8192).unwrap();
    storage.link(SEGMENT.as_ref(), "/segment".as_ref()).unwrap();
    storage.link("/log/reserve.taffrail".as_ref(), "/reserve".as_ref()).unwrap();
    storage.set_capacity(Some(0));
    let log = builder(&storage).open().unwrap();
    assert_eq!(log.partition(("t", 0)).unwrap().high_watermark(), Offset(3));
    storage.set_capacity(None);
    send_three(&log);
    assert_eq!(count_read_only(builder(&storage)).unwrap(), 6);
}

#[test]
fn segment_list_from_before_segments_were_merged_is_no_loss() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Compact);
    let mut outdated_lists = Vec::new();
    for _ in 0..2 {
        outdated_lists.push(storage.contents(SEGMENT_LIST).unwrap());
        send_three(&log);
        log.partition(("t", 0)).unwrap().roll().unwrap();
    }
    log.compact(("t", 0)).unwrap();
    log.close().unwrap();
    for outdated in outdated_lists {
        storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
        assert_verifies(&storage, "/log", "with an outdated list");
        assert!(builder(&storage).open().unwrap().recovery_problems().is_empty());
    }
}

#[test]
fn flags_are_repaired_after_all_records_were_lost() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    for path in [SEGMENT, FLAGS] {
        Damage::Empty.apply(&storage, path);
        repair(&storage);
    }
}

#[test]
fn log_that_ends_below_its_start_after_a_power_loss_does_not_verify() {
    let storage = log_after_power_loss(2);
    Damage::Empty.apply(&storage, SEGMENT);
    repair(&storage);
    assert!(builder(&storage).open().unwrap().recovery_problems().is_empty());
}

#[test]
fn interrupted_recovery_reuses_no_offset_of_a_lost_directory() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    log.close().unwrap();
    let log = builder(&storage).open().unwrap();
    send_three(&log);
    let storage = storage.kill();
    for path in files_in(&storage, "/log/t-0") {
        storage.remove(&path).unwrap();
    }
    let check = |storage: &MemoryStorage| {
        assert_ne!(builder(storage).open().unwrap().partition(("t", 0)).unwrap().log_end_offset(), Offset(0));
    };
    kill_everywhere(&storage, |storage| drop(builder(storage).open()), check);
}

#[test]
fn corrupt_epoch_of_a_partly_deleted_batch_is_reported() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let mut producer = log.producer().linger(std::time::Duration::from_secs(60)).open().unwrap();
    for _ in 0..2 {
        let _ = producer.send("t", Record::new("value")).unwrap();
    }
    producer.flush().unwrap();
    log.delete_records(("t", 0), Offset(1)).unwrap();
    log.close().unwrap();
    storage.set_contents("/log/t-0/leader-epoch-checkpoint", b"0\n1\n0 1\n").unwrap();
    Damage::Flip(13).apply(&storage, SEGMENT);
    count_read_only(builder(&storage)).unwrap_err();
}

#[test]
fn topic_whose_journal_does_not_fit_on_the_disk_is_not_unknown() {
    let storage = journaled_log_after_power_loss();
    Damage::Empty.apply(&storage, SEGMENT);
    storage.set_capacity(Some(0));
    let log = builder(&storage).open().unwrap();
    assert!(log.partition(("t", 0)).unwrap_err().is_disk_full());
    storage.set_capacity(None);
    log.create_topic("other", TopicConfig::new()).unwrap();
    assert_eq!(log.describe_topic("t").unwrap().partitions.len(), 1);
    assert_eq!(log.partition(("t", 0)).unwrap().high_watermark(), Offset(3));
}

#[test]
fn topic_can_be_deleted_on_a_full_disk_although_the_metadata_log_is_linked() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    log.close().unwrap();
    let log = builder(&storage).disk_reserve_bytes(64 << 10).open().unwrap();
    storage.link("/log/__taffrail_metadata-0/00000000000000000000.log".as_ref(), "/link".as_ref()).unwrap();
    storage.set_capacity(Some(storage.used_bytes()));
    log.delete_topic("t").unwrap();
}

fn set_durability(log: &Log, durability: Durability) {
    log.set_topic_config("t", TopicConfig::new().durability(durability)).unwrap();
}

#[test]
fn second_power_loss_does_not_bring_a_cut_tail_back() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    set_durability(&log, Durability::Os);
    send_three(&log);
    log.close().unwrap();
    let _log = builder(&storage).open().unwrap();
    let storage = reboot(&storage);
    storage.set_contents(SEGMENT, &[&storage.contents(SEGMENT).unwrap()[..], &[7; 100]].concat()).unwrap();
    for seed in 0..10 {
        let storage = storage.snapshot();
        let log = builder(&storage).open().unwrap();
        log.partition(("t", 0)).unwrap().roll().unwrap();
        assert_verifies(&storage.crash(seed), "/log", "");
    }
}

#[test]
fn sealed_segments_count_as_synced_again_once_rolls_are_synced() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    let outdated = storage.contents(SEGMENT_LIST).unwrap();
    for durability in [Durability::Os, Durability::Sync] {
        set_durability(&log, durability);
        send_three(&log);
        log.partition(("t", 0)).unwrap().roll().unwrap();
    }
    let storage = reboot(&storage);
    storage.set_contents(SEGMENT_LIST, &outdated).unwrap();
    storage.set_contents("/log/recovery-point-offset-checkpoint", &[]).unwrap();
    Damage::Flip(70).apply(&storage, SEGMENT);
    let log = builder(&storage).open().unwrap();
    assert_eq!(log.partition(("t", 0)).unwrap().log_end_offset(), Offset(6));
}

#[test]
fn failed_write_of_a_value_that_holds_a_batch_is_cut() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    set_durability(&log, Durability::Os);
    send_three(&log);
    let mut value = storage.contents(SEGMENT).unwrap().to_vec();
    value[7] = 9;
    log.producer().open().unwrap().send("t", Record::new(&value)).unwrap().wait().unwrap();
    let storage = storage.kill();
    let mut segment = storage.contents(SEGMENT).unwrap().to_vec();
    segment[value.len()..][150..200].fill(0);
    storage.set_contents(SEGMENT, &segment).unwrap();
    assert_verifies(&storage, "/log", "");
}

#[test]
fn flipped_bit_that_clears_the_last_base_offset_does_not_pass_for_a_failed_write() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    set_durability(&log, Durability::Os);
    send_three(&log);
    let storage = storage.kill();
    let mut segment = storage.contents(SEGMENT).unwrap().to_vec();
    let last_batch = segment.len() / 3 * 2;
    assert_eq!(segment[last_batch..][..8], 2_u64.to_be_bytes());
    segment[last_batch + 7] = 0;
    storage.set_contents(SEGMENT, &segment).unwrap();
    let log = builder(&storage).open().unwrap();
    let read = log.partition(("t", 0)).and_then(|partition| partition.read(Offset(0), ReadOptions::new()));
    assert!(matches!(read, Err(taffrail::Error::PartitionOffline { .. })), "{read:?}");
}

#[test]
fn repair_accepts_a_loss_that_only_a_leftover_index_shows() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    send_three(&log);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    log.close().unwrap();
    Damage::Delete.apply(&storage, SEGMENT_LIST);
    Damage::Delete.apply(&storage, "/log/t-0/00000000000000000003.log");
    Verifier::new("/log").storage(storage.shared()).repair(RepairMode::Write).unwrap();
    assert_verifies(&storage, "/log", "");
}

#[test]
fn quarantined_segment_leaves_no_indexes() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    send_three(&log);
    let outdated = storage.contents(SEGMENT).unwrap();
    send_three(&log);
    log.delete_records(("t", 0), Offset(6)).unwrap();
    log.close().unwrap();
    let _may_not_exist = storage.remove(&Path::new(SEGMENT).with_file_name("00000000000000000006.log"));
    storage.set_contents(SEGMENT, &outdated).unwrap();
    let _log = builder(&storage).corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();
    storage.contents(format!("{SEGMENT}.kept")).unwrap();
    assert_eq!(storage.contents(Path::new(SEGMENT).with_extension("index")), None);
}

#[test]
fn first_file_of_a_forgotten_partition_does_not_block_its_name() {
    let (storage, log) = empty_log(CleanupPolicy::Delete);
    storage.create_directory(Path::new("/log/u-0")).unwrap();
    storage.set_contents("/log/u-0/flags.taffrail", &storage.contents(FLAGS).unwrap()).unwrap();
    log.create_topic("u", TopicConfig::new()).unwrap();
}

#[test]
fn power_loss_does_not_bring_back_the_entry_of_a_deleted_empty_segment() {
    let (storage, log) = log_with_sealed_segment(CleanupPolicy::Delete);
    log.close().unwrap();
    Damage::Delete.apply(&storage, "/log/t-0/00000000000000000003.log");
    let storage = reboot(&storage);
    for seed in 0..30 {
        let storage = storage.snapshot();
        let log = builder(&storage).open().unwrap();
        send_three(&log);
        log.close().unwrap();
        assert_verifies(&storage.crash(seed), "/log", "");
    }
}
