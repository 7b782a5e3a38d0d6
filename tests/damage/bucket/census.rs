//! Finds the intact copies of a topic's records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use taffrail::storage::MemoryStorage;

use super::formats::{Manifest, Record, Records, objects_in_page, prefix_of, records_in, unframe};
use super::plan::Topic;
use super::store::{METADATA, Store};
use crate::damage::{batch_ranges, is_segment};
use crate::support::cluster::DIRECTORY;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Census {
    /// The records in the segments of each node that has any.
    pub(super) local: BTreeMap<u32, Records>,
    /// The records in other files, such as the originals from before a repair.
    pub(super) set_aside: Records,
    /// The records that recovery has taken for an unsynced tail.
    pub(super) cut: Records,
    /// The records in undamaged data objects, by their prefix.
    pub(super) stored: BTreeMap<String, Records>,
    /// Those of them that a manifest leads to.
    pub(super) listed: Records,
    /// Those of them that `metadata` leads to.
    pub(super) restorable: Records,
    /// The records that would be restorable if their data objects were still as they were written.
    pub(super) uploaded: Records,
    /// Those of them whose batches are intact, even if another part of their object is not.
    pub(super) readable: Records,
    /// The prefixes whose manifest is readable.
    pub(super) manifests: Vec<String>,
    /// The offsets of the manifest that `metadata` leads to.
    pub(super) offsets: Option<Range<u64>>,
}

impl Census {
    pub(super) fn take(topic: Topic, disks: &BTreeMap<u32, MemoryStorage>, store: &Store) -> Self {
        let mut census = Self::default();
        for (node, disk) in disks {
            census.add_disk(topic, *node, disk);
        }
        let objects = store.objects();
        let fields = |key: &str| unframe(key, objects.get(key)?);
        let current_prefix = fields(METADATA).and_then(|metadata| prefix_of(topic, metadata));
        for prefix in store.prefixes() {
            let mut manifest = fields(&format!("{prefix}manifest")).map(|fields| Manifest::parse(&prefix, fields));
            if let Some(manifest) = &mut manifest {
                census.manifests.push(prefix.clone());
                for page in manifest.pages.iter().filter_map(|key| fields(key)) {
                    manifest.objects.extend(objects_in_page(&prefix, page));
                }
            }
            let mut listed = Records::new();
            for (key, bytes) in &objects {
                if !key.starts_with(&prefix) || !key.ends_with("data") || !store.is_as_written(key, bytes) {
                    continue;
                }
                let records = records_in(bytes);
                census.stored.entry(prefix.clone()).or_default().extend(&records);
                if let Some(manifest) = manifest.as_ref().filter(|manifest| manifest.objects.contains(key)) {
                    listed.extend(records.iter().filter(|record| manifest.offsets.contains(&record.offset)));
                }
            }
            census.listed.extend(&listed);
            if Some(prefix) == current_prefix {
                census.restorable = listed;
                if let Some(manifest) = &manifest {
                    let written = manifest.objects.iter().filter_map(|key| store.written(key));
                    census.uploaded = written.flat_map(|bytes| records_in(&bytes)).collect();
                    census.uploaded.retain(|record| manifest.offsets.contains(&record.offset));
                    for key in &manifest.objects {
                        let (Some(written), Some(current)) = (store.written(key), objects.get(key)) else { continue };
                        census.readable.extend(unchanged_records(&written, current));
                    }
                    census.readable.retain(|record| census.uploaded.contains(record));
                }
                census.offsets = manifest.map(|manifest| manifest.offsets);
            }
        }
        census
    }

    pub(super) fn add_disk(&mut self, topic: Topic, node: u32, disk: &MemoryStorage) {
        let directory = directory_of(topic);
        for path in disk.paths() {
            let name = path.to_str().unwrap();
            if !name.contains(topic.name())
                || !(name.contains(".log") || name.contains(".cut"))
                || name.ends_with("deleted")
                || name.contains("backup")
            {
                continue;
            }
            let records = records_in(&disk.contents(&path).unwrap());
            if is_segment(&path) && PathBuf::from("/").join(&path).starts_with(&directory) {
                self.local.entry(node).or_default().extend(records);
            } else if name.contains(".cut") {
                self.cut.extend(records);
            } else {
                self.set_aside.extend(records);
            }
        }
    }

    /// Returns the nodes that have a record in their segments.
    pub(super) fn holders(&self, record: &Record) -> Vec<u32> {
        self.local.iter().filter(|(_, records)| records.contains(record)).map(|(node, _)| *node).collect()
    }

    /// Returns the prefixes that have a record in a data object.
    pub(super) fn prefixes(&self, record: &Record) -> Vec<&String> {
        self.stored.iter().filter(|(_, records)| records.contains(record)).map(|(prefix, _)| prefix).collect()
    }

    pub(super) fn is_on_all(&self, record: &Record, nodes: &[u32]) -> bool {
        let holders = self.holders(record);
        nodes.iter().all(|node| holders.contains(node))
    }

    pub(super) fn is_local(&self, record: &Record) -> bool {
        self.local.values().any(|records| records.contains(record))
    }

    /// Returns whether the log can reach a copy of the record.
    pub(super) fn is_available(&self, record: &Record) -> bool {
        self.restorable.contains(record) || self.is_local(record)
    }
}

/// Returns the records of the batches that a data object still has as they were written.
fn unchanged_records(written: &[u8], current: &[u8]) -> Records {
    let mut batches = batch_ranges(written);
    batches.retain(|batch| current.get(batch.clone()) == written.get(batch.clone()));
    batches.into_iter().flat_map(|batch| records_in(&written[batch])).collect()
}

pub(super) fn directory_of(topic: Topic) -> PathBuf {
    format!("{DIRECTORY}/{}-0", topic.name()).into()
}
