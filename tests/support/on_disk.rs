//! Helpers for logs on the real file system.

use std::fs;
use std::path::Path;

use taffrail::{Error, Log, Offset, Partition, PartitionConfig, Record, Result, TopicConfig};

use super::pipeline::values_below;

pub(crate) const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// Opens a log that has the topic `t`, with one partition.
pub(crate) fn open_with_topic(path: &Path) -> Log {
    let log = Log::open(path).unwrap();
    log.ensure_topic("t", TopicConfig::new()).unwrap();
    log
}

pub(crate) fn open_partition(path: &Path) -> Result<Partition> {
    Partition::open(path, PartitionConfig::new())
}

/// Writes a record to `t-0`, and waits until it is acknowledged.
pub(crate) fn send(log: &Log, value: &str) -> Result<Offset> {
    let producer = log.producer().idempotent(false).open()?;
    let delivery = producer.send("t", Record::new(value).key("k").partition(0))?;
    Ok(delivery.wait()?.offset)
}

/// Returns the values in `t-0`.
pub(crate) fn values(log: &Log) -> Vec<String> {
    values_below(log, "t", 0, Offset::MAX)
}

/// Returns the sorted names of a directory's entries.
pub(crate) fn names(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        names.push(entry.unwrap().file_name().into_string().unwrap());
    }
    names.sort();
    names
}

#[track_caller]
pub(crate) fn assert_locked<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.expect_err("the directory should be locked");
    assert!(matches!(error, Error::Locked { .. }), "{error:?}");
}
