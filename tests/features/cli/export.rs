//! `export` copies complete partitions into a broker's directory, or nothing.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use taffrail::{Offset, Partition, PartitionConfig, ReadOptions, Record};

use super::Workspace;
use super::dump::{dump_json, dump_text};
use crate::support::trees::copy_tree;

fn read_values(partition: &Partition) -> Vec<String> {
    let (mut offset, mut values) = (partition.log_start_offset(), Vec::new());
    while offset < partition.log_end_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        values.extend(fetched.records().filter_map(|record| record.value_str().map(str::to_owned)));
        offset = fetched.next_offset();
    }
    values
}

#[test]
fn export_is_complete_and_omits_taffrail_files() {
    let workspace = Workspace::with_orders(20);
    // Mimic a stopped broker with a newly created topic.
    let target = workspace.path("broker/orders-0");
    fs::create_dir_all(&target).unwrap();
    let id = "version: 0\ntopic_id: 5Qw1aBjoTkGdVf8mEw7x2Q";
    for (file, bytes) in
        [("00000000000000000000.log", ""), ("00000000000000000000.index", ""), ("partition.metadata", id)]
    {
        fs::write(target.join(file), bytes).unwrap();
    }
    fs::write(workspace.path("broker/.kafka_cleanshutdown"), "").unwrap();
    let run = workspace.run("export data broker").success();
    assert!(run.stdout.lines().any(|line| line.starts_with("removed")), "{run:?}");
    for text in [&run.stderr, &workspace.ok("export --help")] {
        for limit in ["settings are not exported", "offsets are not exported", "discard them as duplicates"] {
            assert!(text.contains(limit), "{text}");
        }
    }
    assert_eq!(fs::read_dir(workspace.path("broker")).unwrap().count(), 1);
    assert!(!workspace.path("data/.taffrail-export").exists());
    assert_eq!(fs::read(target.join("partition.metadata")).unwrap(), id.as_bytes());
    for entry in fs::read_dir(&target).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        assert!(!name.starts_with('.') && !name.ends_with(".taffrail") && !name.contains("offset-check"), "{name}");
        assert_eq!(entry.metadata().unwrap().nlink(), 1, "{name}");
    }
    let (batches, problems) = dump_json(&target);
    assert_eq!((batches.len(), problems), (20, Vec::new()));
    assert!(!dump_text(&target).contains("zeros"));

    fs::remove_file(target.join("partition.metadata")).unwrap();
    let opened = Partition::open(&target, PartitionConfig::new()).unwrap();
    let log = workspace.open();
    assert_eq!(read_values(&opened), read_values(&log.partition("orders", 0).unwrap()));
}

#[test]
fn export_selects_topics_and_reports_deleted_records() {
    let workspace = Workspace::with_orders(20);
    workspace.ok("create-topic data other --partitions 2");
    workspace.ok("groups data billing --reset latest --topic orders --write");
    workspace.open().partition("orders", 0).unwrap().delete_records(Some(Offset(3))).unwrap();
    let all = workspace.run("export data all --json").json();
    assert_eq!(all["partitions"], serde_json::json!(["orders-0", "other-0", "other-1"]));
    assert_eq!(all["notes"][0], "orders-0 still contains deleted records below log start offset 3");
    workspace.ok("export data some --topic other");
    assert!(workspace.path("some/other-1").exists() && !workspace.path("some/orders-0").exists());
}

#[test]
fn export_fails_if_records_would_be_lost() {
    let workspace = Workspace::with_orders(20);
    workspace.ok("export data copy");
    workspace.fails("export data copy", "already contains records");
    workspace.fails("export data data", "the same directory");
    workspace.fails("export data data/inside", "inside the log");
    workspace.ok("create-topic second orders --create-log");
    workspace.fails("export data second", "is a taffrail log");

    let log = workspace.open();
    let mut producer = log.transactional_producer("t").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("open")).unwrap().wait().unwrap();
    copy_tree(&workspace.path("data"), &workspace.path("crashed"));
    workspace.fails("export crashed other", "orders-0 has an open transaction");
    transaction.commit().unwrap();
    log.close().unwrap();

    workspace.flip_bit("data/orders-0/00000000000000000000.log", 70);
    workspace.fails("export data other", "00000000000000000000.log at byte 0: ");
    assert!(!workspace.path("other").exists());
}
