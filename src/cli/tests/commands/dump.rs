//! Tests that `dump` reads a broker's directory as Kafka does, reports corruption and modifies nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use taffrail::config::Durability;
use taffrail::{BatchBuilder, Log, Partition, PartitionConfig, Record, TopicConfig};
use tempfile::TempDir;

use super::{Run, Workspace, command};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/kafka-partition-a");

/// Returns the contents of the fixture as Kafka reads them.
fn expected() -> Value {
    let text = fs::read_to_string(Path::new(FIXTURE).join("expected.json")).unwrap();
    serde_json::from_str(&text).unwrap()
}

/// Returns a temporary copy of the fixture that a test can corrupt.
fn fixture_copy() -> (TempDir, PathBuf) {
    let temp_dir = tempfile::tempdir().unwrap();
    let partition = temp_dir.path().join("orders-0");
    copy_files(Path::new(FIXTURE), temp_dir.path());
    fs::create_dir(&partition).unwrap();
    copy_files(&Path::new(FIXTURE).join("orders-0"), &partition);
    (temp_dir, partition)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|e| e.unwrap().path()).collect();
    paths.retain(|path| path.is_file());
    paths.sort();
    paths
}

fn copy_files(from: &Path, to: &Path) {
    for file in files(from) {
        fs::write(to.join(file.file_name().unwrap()), fs::read(&file).unwrap()).unwrap();
    }
}

/// Returns the path, contents and modification time of each file.
fn snapshot_files(directory: &Path) -> Vec<(PathBuf, Vec<u8>, std::time::SystemTime)> {
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).unwrap();
    let state = |path: PathBuf| (path.clone(), fs::read(&path).unwrap(), modified(&path));
    files(directory).into_iter().map(state).collect()
}

/// Runs `dump --json`, and returns the batches and the problems that it prints.
pub(super) fn dump_json(directory: &Path) -> (Vec<Value>, Vec<String>) {
    let run = Run::of(command().args(["dump", "--json"]).arg(directory), b"");
    let problems = run.stderr.lines().filter_map(|line| line.strip_prefix("problem: "));
    let problems: Vec<_> = problems.map(str::to_owned).collect();
    assert_eq!(run.code, Some(i32::from(!problems.is_empty())), "{run:?}");
    (run.json_lines(), problems)
}

pub(super) fn dump_text(directory: &Path) -> String {
    Run::of(command().arg("dump").arg(directory), b"").stdout
}

/// Replaces byte strings longer than 64 bytes with the prefix, length and digest that `expected.json` uses.
fn abridge(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(abridge),
        Value::Array(items) => items.iter_mut().for_each(abridge),
        Value::String(hex) if hex.len() > 128 => {
            let bytes = hex::decode(hex.as_str()).unwrap();
            *value = json!({"first16": hex[..32], "len": bytes.len(), "sha256": hex::encode(Sha256::digest(&bytes))});
        }
        _ => {}
    }
}

fn rfc3339(millis: &Value) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(millis.as_u64().unwrap())).to_string()
}

#[test]
fn broker_batches_match_kafka_dump() {
    let (mut batches, problems) = dump_json(&Path::new(FIXTURE).join("orders-0"));
    batches.iter_mut().for_each(abridge);
    let expected = expected();
    let expected = expected["batches"].as_array().unwrap();
    assert_eq!(batches.len(), expected.len());
    for (batch, expected) in batches.iter().zip(expected) {
        assert_eq!(batch, expected);
    }
    assert_eq!(problems, Vec::<String>::new());
}

#[test]
fn broker_indexes_match_kafka_dump() {
    let mut lines = Vec::new();
    for segment in expected()["segments"].as_array().unwrap() {
        let name = segment["file"].as_str().unwrap();
        lines.push(format!("{name}  base offset {}, {} bytes", segment["base_offset"], segment["size"]));
        let entries = |index: &str| segment[index].as_array().into_iter().flatten();
        for entry in entries("index") {
            lines.push(format!("  index      offset {} at byte {}", entry["offset"], entry["position"]));
        }
        for entry in entries("timeindex") {
            lines.push(format!(
                "  timeindex  timestamp {} up to offset {}",
                rfc3339(&entry["timestamp"]),
                entry["offset"]
            ));
        }
        for entry in entries("txnindex") {
            lines.push(format!(
                "  txnindex   producer {} aborted {} to {}, last stable offset {}",
                entry["producer_id"], entry["first_offset"], entry["last_offset"], entry["last_stable_offset"]
            ));
        }
    }
    let text = dump_text(&Path::new(FIXTURE).join("orders-0"));
    let is_compared = |line: &&str| line.contains(".log  base offset") || line.contains("index  ");
    assert_eq!(text.lines().filter(is_compared).collect::<Vec<_>>(), lines);
}

#[test]
fn broker_metadata_files_are_printed() {
    let text = dump_text(&Path::new(FIXTURE).join("orders-0"));
    for line in [
        "topic orders, partition 0, closed cleanly",
        "topic id 5Qw1aBjoTkGdVf8mEw7x2Q",
        "recovery point 354 (from the parent directory)",
        "high watermark 354 (from the parent directory)",
        "leader epoch 5 from offset 245",
        "00000000000000000082.snapshot  4 producers",
        "  producer 4003 epoch 1, last sequence 1 at offset 61",
        "7 segments, 115 batches, 237 records, first offset 0, next offset 354",
        "no problems found",
    ] {
        assert!(text.lines().any(|actual| actual == line), "{line:?} is missing in\n{text}");
    }
}

#[test]
fn dump_modifies_nothing() {
    let (temp_dir, partition) = fixture_copy();
    let index = partition.join("00000000000000000346.index");
    fs::write(&index, [fs::read(&index).unwrap(), vec![0; 800]].concat()).unwrap();
    fs::write(index.with_extension("timeindex"), "damaged").unwrap();
    let before = (snapshot_files(temp_dir.path()), snapshot_files(&partition));
    dump_text(&partition);
    dump_json(&partition);
    assert_eq!((snapshot_files(temp_dir.path()), snapshot_files(&partition)), before);
}

/// Flips one bit in a copy of the fixture. Returns the reported problems and the number of readable batches.
fn dump_with_bit_flip(file: &str, position: usize) -> (Vec<String>, usize) {
    let (_temp_dir, partition) = fixture_copy();
    let path = partition.join(file);
    let mut bytes = fs::read(&path).unwrap();
    bytes[position] ^= 0x40;
    fs::write(&path, bytes).unwrap();
    let (batches, problems) = dump_json(&partition);
    (problems, batches.len())
}

#[test]
fn corrupt_batch_is_reported_and_scan_continues() {
    // This segment has a batch of 2068 bytes at position 9398. The whole fixture has 115 batches.
    let log = "00000000000000000167.log";
    let (problems, batches) = dump_with_bit_flip(log, 9398 + 100);
    assert_eq!(batches, 114, "{problems:?}");
    assert!(
        problems[0].starts_with(&format!("{log} at byte 9398: 2068 bytes are corrupt: CRC-32C mismatch")),
        "{problems:?}"
    );
    let (problems, batches) = dump_with_bit_flip(log, 9398 + 10); // batch length
    // Nothing confirms the end of this batch, so the scan resumes at the next index entry.
    assert_eq!(batches, 108, "{problems:?}");
    assert!(problems[0].starts_with(&format!("{log} at byte 9398: 4876 bytes")), "{problems:?}");
    let (problems, batches) = dump_with_bit_flip(log, 9398 + 6); // base offset, not covered by the checksum
    assert_eq!(batches, 114, "{problems:?}");
    assert!(
        problems.iter().any(|problem| problem
            .starts_with(&format!("{log} at byte 9398: 2068 bytes are corrupt: unexpected base offset"))),
        "{problems:?}"
    );
    let (problems, _) = dump_with_bit_flip(log, 9398 + 15); // leader epoch
    assert!(problems.iter().any(|problem| problem.contains("but the log has")), "{problems:?}");
}

#[test]
fn corrupt_index_or_metadata_is_reported() {
    for (file, position, expected) in [
        ("00000000000000000167.index", 15, "no batch matches offset 214"),
        ("00000000000000000167.index", 0, "00000000000000000167.index: "),
        ("00000000000000000251.timeindex", 7, "max timestamp up to offset 265"),
        ("00000000000000000251.txnindex", 25, "no entry matches the abort marker at offset 274"),
        ("00000000000000000346.snapshot", 60, "00000000000000000346.snapshot: CRC-32C mismatch"),
        ("leader-epoch-checkpoint", 0, "leader-epoch-checkpoint: "),
    ] {
        let (problems, batches) = dump_with_bit_flip(file, position);
        assert_eq!(batches, 115);
        assert!(problems.iter().any(|problem| problem.contains(expected)), "{file} at {position}: {problems:?}");
    }
}

#[test]
fn corrupt_partition_metadata_and_history_files_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.close().unwrap();
    let directory = temp_dir.path().join("orders-0");
    let problems = || dump_json(&directory).1;
    assert_eq!(problems(), Vec::<String>::new());
    let path = directory.join("partition.metadata");
    let original = fs::read(&path).unwrap();
    let mut reported = 0;
    for position in 0..original.len() {
        for mask in [0x01, 0x80] {
            let mut bytes = original.clone();
            bytes[position] ^= mask;
            fs::write(&path, bytes).unwrap();
            // Not every flip is reported: one that yields another valid version or topic id is undetectable.
            reported += problems().iter().filter(|problem| problem.starts_with("partition.metadata: ")).count();
        }
    }
    assert!(reported > 50, "{reported}");
    for len in 0..original.len() {
        fs::write(&path, &original[..len]).unwrap();
        assert_eq!(problems().len(), 1, "truncated to {len}");
    }
    for text in ["version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAA", "version: -1\ntopic_id: 5Qw1aBjoTkGdVf8mEw7x2Q"] {
        fs::write(&path, text).unwrap();
        assert_eq!(problems().len(), 1, "{text}");
    }
    fs::write(&path, original).unwrap();

    let path = directory.join("flags.taffrail");
    let original = fs::read(&path).unwrap();
    for position in 0..original.len() {
        let mut bytes = original.clone();
        bytes[position] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(problems().iter().any(|problem| problem.starts_with("flags.taffrail: ")), "byte {position}");
    }
}

#[test]
fn torn_tail_is_reported_and_missing_index_is_valid() {
    let (_temp_dir, partition) = fixture_copy();
    let log = partition.join("00000000000000000346.log");
    let bytes = fs::read(&log).unwrap();
    fs::write(&log, &bytes[..bytes.len() - 5]).unwrap();
    fs::remove_file(partition.join("00000000000000000282.index")).unwrap();
    let (batches, problems) = dump_json(&partition);
    assert_eq!(batches.len(), 114);
    let problems = problems.join("\n");
    assert!(
        problems.contains("00000000000000000346.log at byte 5534: 70 bytes are corrupt: truncated batch: needs 75"),
        "{problems}"
    );
    assert!(!problems.contains("00000000000000000282.index"), "{problems}");
}

/// Opens a partition with two segments, the second ending in zero-filled preallocation.
fn open_partition(directory: &Path) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Sync).index_interval_bytes(64);
    let partition = Partition::open(directory, config).unwrap();
    let mut batch = BatchBuilder::new();
    for index in 0..20 {
        batch.push(&Record::new(&format!("value {index}")).key("key")).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
        if index == 9 {
            partition.roll().unwrap();
        }
    }
    partition
}

#[test]
fn preallocation_is_not_reported_as_corruption() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("orders-0");
    let partition = open_partition(&directory);
    let (batches, problems) = dump_json(&directory);
    assert_eq!((batches.len(), problems), (20, Vec::new()));
    assert!(dump_text(&directory).contains("zeros, usually preallocated"));
    partition.close().unwrap();
    let text = dump_text(&directory);
    assert!(!text.contains("zeros") && text.contains("no problems found"), "{text}");
}

#[test]
fn problems_set_the_exit_status() {
    let workspace = Workspace::with_orders(5000);
    assert!(workspace.ok("dump data orders:0").ends_with("no problems found\n"));
    fs::write(workspace.path("data/orders-0/partition.metadata"), "version: 0\ntopic_id: ?").unwrap();
    let run = workspace.run("dump data/orders-0");
    assert!(run.code == Some(1) && run.stdout.contains("problem: partition.metadata: "), "{run:?}");
    let run = workspace.run("dump data/orders-0 --json");
    assert!(run.code == Some(1) && run.stderr.starts_with("problem: partition.metadata: "), "{run:?}");
}

#[test]
fn totals_of_one_are_singular() {
    let text = Workspace::with_orders(1).ok("dump data orders:0");
    assert!(text.contains("\n1 segment, 1 batch, 1 record, "), "{text}");
}

#[test]
fn times_of_batches_are_printed_as_rfc_3339() {
    let text = dump_text(&Path::new(FIXTURE).join("orders-0"));
    for batch in expected()["batches"].as_array().unwrap() {
        for millis in [&batch["max_timestamp"], &batch["delete_horizon_ms"]] {
            assert!(!millis.is_u64() || text.contains(&rfc3339(millis)), "{millis} is missing in\n{text}");
        }
    }
}

#[test]
fn single_files_have_the_batches_of_their_partition() {
    let partition = Path::new(FIXTURE).join("orders-0");
    let mut batches = Vec::new();
    for file in files(&partition).iter().filter(|file| file.extension().is_some_and(|extension| extension == "log")) {
        let (of_file, problems) = dump_json(file);
        assert_eq!(problems, Vec::<String>::new());
        batches.extend(of_file);
    }
    assert_eq!(batches, dump_json(&partition).0);
}

#[test]
fn zeros_at_the_end_of_a_single_file_are_not_declared_harmless() {
    let workspace = Workspace::with_orders(6);
    let segment = "data/orders-0/00000000000000000000.log";
    assert_eq!(workspace.run(&format!("dump {segment}")).success().stderr, "");

    let mut bytes = fs::read(workspace.path(segment)).unwrap();
    let first_batch_len = bytes.len() / 3;
    bytes[first_batch_len..].fill(0);
    fs::write(workspace.path(segment), bytes).unwrap();
    for flags in ["", "--json"] {
        let run = workspace.run(&format!("dump {segment} {flags}")).success();
        assert!(run.stderr.contains("or lost records; to find out, run `taffrail verify`"), "{run:?}");
    }
    assert_eq!(workspace.run("verify data").code, Some(1));
}

#[test]
fn copied_file_is_dumped_and_checked() {
    let workspace = Workspace::with_orders(6);
    for name in ["copy.log", "00000000000000000003.log.deleted"] {
        fs::copy(workspace.path("data/orders-0/00000000000000000003.log"), workspace.path(name)).unwrap();
        let text = workspace.ok(&format!("dump {name}"));
        assert!(text.contains("base offset 3,") && text.contains("3 records, first offset 3,"), "{text}");
        workspace.flip_bit(name, 70);
        let (batches, problems) = dump_json(&workspace.path(name));
        assert_eq!((batches.len(), problems.len()), (2, 1), "{problems:?}");
    }
}
