//! Runs the same command lines on a directory and on a server that started from a copy of it.

use std::fs;
use std::path::Path;

use serde_json::Value;
use taffrail::config::CleanupPolicy;
use taffrail::{Compression, Offset, Record, Timestamp, TopicConfig};

use crate::{Run, Workspace};

/// The directory that the server is compared with.
const REFERENCE: &str = "reference";
pub(super) const START: i64 = 1_700_000_000_000;
/// These depend on the time of the command, or on random numbers.
const VOLATILE_FIELDS: [&str; 4] = ["staleness_ms", "time_lag_ms", "time_to_deletion_ms", "id"];

/// Each line runs with and without `--json`.
const READS: &[&str] = &[
    "topics LOG",
    "topics LOG orders",
    "topics LOG missing",
    "consume LOG orders table payments",
    "consume LOG payments --uncommitted",
    "consume LOG orders:1@3 -n 2",
    "consume LOG orders --from @1700000000020 --until @1700000000040",
    "consume LOG orders --from latest",
    "consume LOG orders table payments --last 7",
    "consume LOG orders --key key-2 --last 2",
    "consume LOG orders:9",
    "consume LOG orders:0@1000",
    "groups LOG missing",
    "groups LOG billing --reset earliest",
    "groups LOG billing --reset -100",
    "groups LOG billing --reset @1700000000030 --running",
    "groups LOG billing --reset +1 --topic table",
    "groups LOG new --reset 2 --topic orders:1",
    "groups LOG billing --delete",
    "groups LOG missing --delete",
    "configure LOG orders --retention 1d",
    "configure LOG orders --retention-size 300",
    "configure LOG orders --set retention.mx=1",
    "delete-records LOG orders --before 12",
    "delete-records LOG orders:0 --before latest",
    "delete-records LOG orders --before 1000",
    "delete-records LOG table --before 1",
    "delete-topic LOG orders",
    "delete-topic LOG __consumer_offsets",
    "create-topic LOG orders",
];

const CHANGES: &[&str] = &[
    "groups LOG billing --reset @1700000000030 --write",
    "groups LOG billing --reset -3 --topic orders:1 --running --write",
    "groups LOG new --reset latest --topic payments --write",
    "groups LOG audit --delete --write",
    "groups LOG audit --delete --write",
    "delete-records LOG orders --before 12 --write",
    "consume LOG orders",
    "consume LOG orders:0@1",
    "groups LOG --json",
    "groups LOG billing --json",
    "configure LOG orders --retention-size 1GiB --set segment.ms=3600000 --write --json",
    "create-topic LOG copy --partitions 3 --retention-size 1GiB --set replication.factor=1",
    "delete-topic LOG table --write",
    "produce LOG copy --json-input --by-key",
    "produce LOG copy:5",
    "produce LOG __consumer_offsets --json",
];

/// Creates the reference, and a copy of it in the directory `served`.
pub(crate) fn create_logs(workspace: &Workspace, served: &str) {
    create_log(workspace);
    fs::rename(workspace.path("data"), workspace.path(REFERENCE)).unwrap();
    copy_directory(&workspace.path(REFERENCE), &workspace.path(served));
}

/// Creates a log in `data` with compressed batches, several segments, gaps from compaction, and transactions.
pub(super) fn create_log(workspace: &Workspace) {
    let log = workspace.open();
    // A cluster would otherwise add its own minimum ISR to the settings.
    let orders = TopicConfig::new().partitions(3).compression(Compression::Zstd).min_insync_replicas(1);
    log.create_topic("orders", orders).unwrap();
    log.create_topic("table", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    log.create_topic("payments", TopicConfig::new()).unwrap();
    let record = |index: i64| {
        let record = Record::new(format!("value {index}")).key(format!("key-{}", index % 4));
        record.timestamp(Timestamp(START + index)).header("index", index.to_string())
    };
    let mut producer = log.producer().open().unwrap();
    for index in 0..60 {
        let partition = u32::try_from(index % 3).unwrap();
        let _ = producer.send("orders", record(index).partition(partition)).unwrap();
        if index % 30 >= 27 {
            producer.flush().unwrap();
            log.partition(("orders", partition)).unwrap().roll().unwrap();
        }
    }
    let _ = producer.send("table", record(0).key("first")).unwrap();
    for index in 0..300 {
        let _ = producer.send("table", record(index)).unwrap();
    }
    producer.flush().unwrap();
    log.partition(("table", 0)).unwrap().roll().unwrap();
    log.compact(("table", 0)).unwrap();
    let mut transactional = log.transactional_producer("payer").open().unwrap();
    for index in 0..6 {
        let transaction = transactional.begin().unwrap();
        transaction.send("payments", record(index)).unwrap().wait().unwrap();
        if index % 2 == 0 { transaction.commit().unwrap() } else { transaction.abort().unwrap() }
    }
    for partition in 0..3 {
        log.commit_offset("billing", ("orders", partition), Offset(5)).unwrap();
    }
    log.commit_offset("audit", ("payments", 0), Offset(1)).unwrap();
    log.close().unwrap();
}

fn copy_directory(source: &Path, target: &Path) {
    fs::create_dir(target).unwrap();
    for entry in fs::read_dir(source).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), target.join(entry.file_name())).unwrap();
        }
    }
}

pub(crate) fn compare(workspace: &Workspace, address: &str) {
    let server = format!("--server {address}");
    let input = workspace.ok(&format!("consume {REFERENCE} orders --json")) + "not JSON\n";
    for line in READS {
        assert_same(workspace, line, &server, "");
        assert_same(workspace, &format!("{line} --json"), &server, "");
    }
    for line in ["groups LOG --json", "groups LOG billing --json"].iter().chain(CHANGES) {
        assert_same(workspace, line, &server, &input);
    }
    compare_state(workspace, &server);
}

/// Compares the reference with `other`, which is a directory or the option for a server.
pub(crate) fn compare_state(workspace: &Workspace, other: &str) {
    for line in [
        "consume LOG orders payments copy",
        "consume LOG table",
        "topics LOG orders --json",
        "groups LOG --json",
        "groups LOG billing --json",
        "groups LOG new --json",
    ] {
        assert_same(workspace, line, other, "");
    }
}

fn assert_same(workspace: &Workspace, line: &str, other: &str, input: &str) {
    let run = |log: &str| normalize(&workspace.run_with_input(&line.replace("LOG", log), input.as_bytes()));
    let expected = run(REFERENCE);
    assert_ne!(expected.0, Some(2), "{line}: {expected:?}");
    assert_eq!(run(other), expected, "{line}");
}

/// Returns the exit status and the lines of both streams, without what may differ.
fn normalize(run: &Run) -> (Option<i32>, Vec<String>) {
    let mut lines = Vec::new();
    for line in run.stdout.lines().chain(run.stderr.lines()) {
        if let Ok(Value::Object(mut fields)) = serde_json::from_str(line) {
            fields.retain(|name, _| !VOLATILE_FIELDS.contains(&name.as_str()));
            lines.push(Value::Object(fields).to_string());
        } else if !line.contains("use --server for a current one") {
            lines.push(line.to_owned());
        }
    }
    (run.code, lines)
}
