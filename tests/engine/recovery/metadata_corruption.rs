//! Corrupts each byte of the metadata log and its snapshot (`snapshot.taffrail`) in turn. The `Log` must either open
//! with the same topics or report the location of the corruption. It must never lose a topic silently.
//!
//! A topic is *imported* if the log finds its partition directories but no metadata for it. The topic then keeps its
//! records, but loses its configuration.

use std::collections::BTreeMap;

use taffrail::config::Retention;
use taffrail::storage::MemoryStorage;
use taffrail::types::TopicId;
use taffrail::{Error, ErrorKind, Log, Result, TopicConfig};

use crate::support::{sample, scaled};

const METADATA_DIR: &str = "data/__taffrail_metadata-0";

fn open(storage: &MemoryStorage) -> Result<Log> {
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(5).open()
}

fn config(retention_bytes: u64) -> TopicConfig {
    TopicConfig::new().partitions(2).retention(Retention::forever().bytes(retention_bytes))
}

/// Each topic's id, configuration and `imported` flag, by name.
type Topics = BTreeMap<String, (TopicId, TopicConfig, bool)>;

fn describe_topics(log: &Log) -> Topics {
    let describe = |name: String| {
        let description = log.describe_topic(&name).unwrap();
        (name, (description.id, description.config, description.imported))
    };
    log.list_topics().unwrap().into_iter().map(describe).collect()
}

/// Creates a log with a few topics, and reconfigures one of them `config_changes` times. More than 1,000 changes make
/// the log write a metadata snapshot. The last metadata record creates the topic `drafts`.
fn populated_log(config_changes: u64) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = open(&storage).unwrap();
    for name in ["audit", "billing", "claims"] {
        log.create_topic(name, config(1_000)).unwrap();
    }
    for step in 0..config_changes {
        log.set_topic_config("audit", config(2_000 + step)).unwrap();
    }
    log.increase_partitions_to("billing", 3).unwrap();
    log.delete_topic("claims").unwrap();
    log.create_topic("drafts", config(3_000)).unwrap();
    (storage, log)
}

fn metadata_segment_path(storage: &MemoryStorage) -> String {
    let is_segment =
        |path: &std::path::PathBuf| path.starts_with(METADATA_DIR) && path.extension().is_some_and(|e| e == "log");
    let segments: Vec<_> = storage.paths().into_iter().filter(is_segment).collect();
    assert_eq!(segments.len(), 1, "{segments:?}");
    segments[0].display().to_string()
}

/// Corrupts one byte in a copy of `storage` and opens the copy.
fn open_corrupted(storage: &MemoryStorage, path: &str, position: u64) -> (MemoryStorage, Result<Topics>) {
    let corrupted = storage.snapshot();
    // Alternate between inverting the whole byte and flipping one bit.
    let bits = if position.is_multiple_of(2) {
        0..8
    } else {
        let bit = u8::try_from(position / 2 % 8).unwrap();
        bit..bit + 1
    };
    bits.for_each(|bit| corrupted.flip_bit(path, position, bit).unwrap());
    let topics = open(&corrupted).map(|log| describe_topics(&log));
    (corrupted, topics)
}

fn assert_locates_corruption(error: &Error, path: &str, position: u64) {
    assert_eq!(error.kind(), ErrorKind::Corruption, "byte {position} of {path}: {error}");
    let directory = METADATA_DIR.to_owned();
    assert!(crate::support::with_slashes(error).contains(&directory), "byte {position} of {path}: {error}");
    let has_location = match error {
        Error::Corrupt { .. } | Error::CorruptMetadataLog { .. } => true,
        Error::CorruptFile { path: file, .. } => file.ends_with("snapshot.taffrail"),
        _ => false,
    };
    assert!(has_location, "byte {position} of {path}: {error}");
}

/// Corrupts a sample of every `step`th byte of `path`. Returns how many opens succeeded and how many were rejected.
fn corrupt_each_byte(storage: &MemoryStorage, path: &str, step: usize, expected: &Topics) -> (u64, u64) {
    let end = storage.contents(path).unwrap().len() as u64;
    let mut opened = 0;
    let mut rejected = 0;
    for position in sample((0..end).step_by(step)) {
        let (corrupted, result) = open_corrupted(storage, path, position);
        match result {
            Ok(topics) => {
                assert_eq!(&topics, expected, "byte {position} of {path}");
                opened += 1;
            }
            Err(error) => {
                assert_locates_corruption(&error, path, position);
                rejected += 1;
                // The error must persist until the corruption is repaired.
                let second_error = open(&corrupted).unwrap_err();
                assert_locates_corruption(&second_error, path, position);
            }
        }
    }
    println!("{path}: {end} bytes, {opened} harmless, {rejected} rejected");
    (opened, rejected)
}

#[test]
fn corruption_after_clean_shutdown_loses_no_topic() {
    let (storage, log) = populated_log(0);
    let expected = describe_topics(&log);
    assert_eq!(expected.keys().collect::<Vec<_>>(), ["audit", "billing", "drafts"]);
    log.close().unwrap();
    let (opened, rejected) = corrupt_each_byte(&storage, &metadata_segment_path(&storage), 1, &expected);
    assert!(rejected > 9 * opened, "{rejected} rejected, {opened} opened");
}

/// Truncation counts as corruption, because the missing records were acknowledged.
#[test]
fn truncation_after_clean_shutdown_is_rejected() {
    let (storage, log) = populated_log(0);
    log.close().unwrap();
    let path = metadata_segment_path(&storage);
    let bytes = storage.contents(&path).unwrap();
    for len in (0..bytes.len()).step_by(7) {
        let truncated = storage.snapshot();
        truncated.set_contents(&path, &bytes[..len]).unwrap();
        let error = open(&truncated).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corruption, "truncated to {len} bytes: {error}");
    }
}

#[test]
fn snapshot_corruption_loses_no_topic() {
    let (storage, log) = populated_log(1_020);
    let expected = describe_topics(&log);
    log.close().unwrap();
    let path = format!("{METADATA_DIR}/snapshot.taffrail");
    let (opened, rejected) = corrupt_each_byte(&storage, &path, 1, &expected);
    assert!(opened == 0 && rejected > scaled::<u64>(100));
    let (opened, rejected) = corrupt_each_byte(&storage, &metadata_segment_path(&storage), 17, &expected);
    assert!(rejected > opened);
    let missing = storage.snapshot();
    taffrail::storage::Storage::remove(&missing, std::path::Path::new(&path)).unwrap();
    let error = open(&missing).unwrap_err();
    assert_locates_corruption(&error, &path, 0);
}

#[test]
fn corruption_after_kill_loses_no_topic() {
    let (storage, log) = populated_log(0);
    let expected = describe_topics(&log);
    std::mem::forget(log);
    let storage = storage.kill();
    let path = metadata_segment_path(&storage);
    let bytes = storage.contents(&path).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    for position in sample(0..end + 64).chain([bytes.len() as u64 - 1]) {
        match open_corrupted(&storage, &path, position).1 {
            Ok(topics) => assert_eq!(topics, expected, "byte {position}"),
            Err(error) => assert_locates_corruption(&error, &path, position),
        }
    }
}

/// If the open succeeded, new metadata entries would reuse Raft log indexes that the snapshot covers. Every later open
/// would skip those entries.
#[test]
fn snapshot_with_missing_or_truncated_log_is_rejected() {
    let (storage, log) = populated_log(1_010);
    drop(log);
    let path = metadata_segment_path(&storage);
    let bytes = storage.contents(&path).unwrap();
    for length in [0, bytes.len() / 8, bytes.len() / 2] {
        let corrupted = storage.snapshot();
        corrupted.set_contents(&path, &bytes[..length]).unwrap();
        let result = open(&corrupted).map(|log| describe_topics(&log));
        assert!(
            matches!(result, Err(Error::CorruptMetadataLog { .. } | Error::Corrupt { .. })),
            "{length}: {result:?}"
        );
    }
    let corrupted = storage.snapshot();
    corrupted.shared().remove(path.as_ref()).unwrap();
    let checkpoints = ["data/recovery-point-offset-checkpoint", "data/log-start-offset-checkpoint"];
    for path in checkpoints {
        corrupted.shared().remove(path.as_ref()).unwrap();
    }
    let result = open(&corrupted).map(|log| describe_topics(&log));
    assert!(matches!(result, Err(Error::CorruptMetadataLog { .. })), "{result:?}");
}

/// A checkpoint may lack a checksum. A wrong log start offset could make the metadata log appear empty, so that every
/// topic would be imported again without its configuration.
#[test]
fn log_start_offset_without_snapshot_is_rejected() {
    let (storage, log) = populated_log(0);
    let expected = describe_topics(&log);
    log.close().unwrap();
    let path = "data/log-start-offset-checkpoint";
    let text = String::from_utf8(storage.contents(path).unwrap().to_vec()).unwrap();
    let mut opened = 0;
    for start in 0..40 {
        let corrupted = storage.snapshot();
        // The file's checksum is stored as trailing whitespace. Remove it, because it would reveal the change.
        let modified = format!("{}\n", text.trim_end())
            .replace("__taffrail_metadata 0 0", &format!("__taffrail_metadata 0 {start}"));
        corrupted.set_contents(path, modified.as_bytes()).unwrap();
        if let Ok(log) = open(&corrupted) {
            assert_eq!(describe_topics(&log), expected, "start {start}");
            opened += 1;
        }
    }
    assert_eq!(opened, 1, "only the correct start offset should be accepted");
}
