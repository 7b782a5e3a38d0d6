//! Segments that Kafka wrote before 0.11.

use std::fs;

use taffrail::{Error, Partition, PartitionConfig};

use super::Workspace;
use crate::support::kafka::{copy_fixture, legacy_message};

const FORMAT: &str = "Kafka before 0.11";

/// Replaces the batches of a segment after the first `kept` ones with old messages.
fn write_old_messages(workspace: &Workspace, segment: &str, kept: usize, magic: u8) {
    let mut bytes = fs::read(workspace.path(segment)).unwrap();
    let mut end = 0;
    for _ in 0..kept {
        end += 12 + u32::from_be_bytes(bytes[end + 8..end + 12].try_into().unwrap()) as usize;
    }
    let offset = u64::from_be_bytes(bytes[end..end + 8].try_into().unwrap());
    bytes.truncate(end);
    bytes.extend(legacy_message(offset, magic));
    fs::write(workspace.path(segment), bytes).unwrap();
}

#[track_caller]
fn assert_refused(workspace: &Workspace, line: &str) -> String {
    let before = workspace.snapshot();
    let run = workspace.run(line);
    let output = format!("{}{}", run.stdout, run.stderr);
    assert!(run.code == Some(1) && output.contains(FORMAT), "{line}: {output}");
    assert!(!output.to_lowercase().contains("corrupt") && !output.contains("taffrail repair"), "{line}: {output}");
    assert!(workspace.snapshot() == before, "{line} has changed files");
    output
}

#[test]
fn partition_with_old_messages_is_refused_and_unchanged() {
    // The first and the last segment. A broker could return to an old format in the middle of a segment.
    for (base, kept, magic) in [(0, 0, 0), (0, 1, 1), (346, 0, 1), (346, 1, 0)] {
        let workspace = Workspace::new();
        let directory = copy_fixture(&workspace.path(""), /* with_broker_files */ false);
        let segment = format!("orders-0/{base:020}.log");
        write_old_messages(&workspace, &segment, kept, magic);
        let before = workspace.snapshot();
        let error = Partition::open(directory, PartitionConfig::new()).unwrap_err();
        assert!(matches!(error, Error::LegacyFormat { .. }) && error.to_string().contains(FORMAT), "{error}");
        assert!(workspace.snapshot() == before, "opening has changed files");
        for command in ["verify", "dump", "repair", "repair --write"] {
            assert_refused(&workspace, &format!("{command} orders-0"));
        }
        assert_refused(&workspace, &format!("dump {segment}"));
    }
}

#[test]
fn broker_with_old_messages_is_not_imported() {
    for (topic, kept) in [("profiles", 0), ("orders", 0), ("orders", 1)] {
        let workspace = Workspace::new();
        workspace.extract_broker();
        let segment = format!("broker/{topic}-0/00000000000000000000.log");
        write_old_messages(&workspace, &segment, kept, 1);
        assert!(assert_refused(&workspace, "import data --from broker").contains("broker"));
        assert_refused(&workspace, "verify broker");
    }
}

#[test]
fn old_messages_in_a_log_are_not_called_corrupt() {
    let workspace = Workspace::with_orders(4);
    write_old_messages(&workspace, "data/orders-0/00000000000000000000.log", 0, 1);
    for command in ["consume data orders", "verify data", "repair data"] {
        assert_refused(&workspace, command);
    }
    // After a crash, recovery finds that the segment has changed.
    fs::remove_file(workspace.path("data/.kafka_cleanshutdown")).unwrap();
    workspace.fails("create-topic data other", FORMAT);
}
