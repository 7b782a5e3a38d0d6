//! Kafka's `partition.metadata`, which ties a partition's directory to the id of its topic.

use super::dir_files::DirFiles;
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::storage::checkpoint::partition_metadata;
use crate::types::TopicId;
use crate::util::trace;

/// Checks that the directory belongs to topic `id`, and writes the id if it is missing or corrupt.
pub(crate) fn ensure(dir: &DirFiles, kind: PartitionKind, id: TopicId) -> Result<()> {
    let found = match partition_metadata::read(&*dir.storage, &dir.join(partition_metadata::NAME)) {
        // A replica does not restore a corrupt id, because its directory may be left over from a deleted topic with
        // the same name. The node checks for such a directory before it opens the replica.
        Err(error @ Error::CorruptFile { .. }) if kind != PartitionKind::Replica => {
            trace::warn!(dir, error = &error, "restoring the topic id from the metadata");
            None
        }
        result => result?,
    };
    match found {
        None => write(dir, id),
        Some(found) if found == id => Ok(()),
        Some(found) if partition_metadata::is_corrupted_id(found, id) => {
            trace::warn!(dir, "restoring the corrupt topic id from the metadata");
            write(dir, id)
        }
        Some(found) => Err(Error::InconsistentTopicId { path: dir.path.clone(), found: Some(found), expected: id }),
    }
}

fn write(dir: &DirFiles, id: TopicId) -> Result<()> {
    dir.write_file(partition_metadata::NAME, partition_metadata::render(id).as_bytes())
}
