//! Detects log directories. `Log::open` creates a log if there is none, so the examples check user-supplied paths
//! first.

use std::fs;
use std::io;
use std::path::Path;

use taffrail::TopicPartition;

/// Returns whether `directory` contains a log, or partitions that a log would import.
pub(crate) fn is_log(directory: &Path) -> io::Result<bool> {
    if directory.join("meta.properties").is_file() {
        return Ok(true);
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let has_partition_name = TopicPartition::from_directory_name(&entry.file_name().to_string_lossy()).is_ok();
        if has_partition_name && entry.path().is_dir() && is_partition(&entry.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether `directory` contains a segment or a `partition.metadata` file.
fn is_partition(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let segment = name.to_str().and_then(|name| name.strip_suffix(".log"));
        let is_segment = segment.is_some_and(|base| base.len() == 20 && base.bytes().all(|b| b.is_ascii_digit()));
        if is_segment || name == "partition.metadata" {
            return Ok(true);
        }
    }
    Ok(false)
}
