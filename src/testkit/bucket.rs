//! Decodes the objects of a tiered log, so that tests can check them.
//!
//! The *catalog* lists the topics in a bucket. Each partition has a *manifest*, which lists the *data objects* that
//! hold its records. A manifest keeps its older entries in separate *pages*.

use std::ops::Range;
use std::sync::Arc;

use crate::config::TieringConfig;
use crate::error::{Result, TierProblem};
use crate::node::tier::upload::draft::Draft;
use crate::node::tier::upload::objects::NewObject;
use crate::tiering::ObjectStore;
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{CATALOG_KEY, Encoded, Manifest, ObjectEntry, ObjectId, PROBE_KEY, PartitionPrefix};
use crate::types::{Offset, TierId, Timestamp, TopicId, TopicPartition};

/// What the catalog and the manifests of a bucket list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BucketListing {
    /// The partitions that have a manifest.
    pub partitions: Vec<ListedPartition>,
    /// The keys that are in use, in ascending order. Any other object is an orphan.
    pub keys: Vec<String>,
    /// The number of deleted tiers whose leftover objects the controller still looks for. A *tier* holds the objects of
    /// one topic.
    pub deleted_tiers: usize,
}

/// The manifest of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedPartition {
    /// The partition.
    pub name: TopicPartition,
    /// The id of its topic.
    pub topic_id: TopicId,
    /// The key of the manifest.
    pub key: String,
    /// How often a leader has claimed the manifest, which it does before it starts to upload.
    pub claim: u64,
    /// How often the manifest has changed.
    pub sequence: u64,
    /// From the log start offset to the tiered offset.
    pub offsets: Range<Offset>,
    /// Whether the manifest may have a group's committed offsets, although the records that the group produced before
    /// those commits are not uploaded. A restore then reports that the group may skip input.
    pub may_skip_input: bool,
    /// The data objects, which cover those offsets without gaps or overlaps.
    pub objects: Vec<ListedObject>,
}

/// An entry of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedObject {
    /// The key of the data object.
    pub key: String,
    /// The offsets that it covers.
    pub offsets: Range<Offset>,
    /// The size of the batches at its start.
    pub bytes: u64,
}

/// Reads the catalog, the manifests and the pages, but no data object.
///
/// # Errors
///
/// Returns [`Error::Tier`](crate::Error::Tier) if a request fails, or one of those objects is invalid.
pub fn list_bucket(store: Arc<dyn ObjectStore>) -> Result<BucketListing> {
    let probe = store.get(PROBE_KEY, None);
    let bucket = Bucket::new(store);
    let mut listing = BucketListing::default();
    let probe = probe.map_err(|error| bucket.raise(PROBE_KEY, TierProblem::Unavailable, error))?;
    if probe.is_some() {
        listing.keys.push(PROBE_KEY.to_owned());
    }
    let Some(catalog) = bucket.catalog()? else { return Ok(listing) };
    listing.keys.push(CATALOG_KEY.to_owned());
    listing.deleted_tiers = catalog.value.deleted.len();
    for topic in &catalog.value.topics {
        let Some(tier) = topic.tier else { continue };
        for partition in 0..topic.config.partitions {
            let prefix = PartitionPrefix { tier, partition };
            let Some(stored) = bucket.manifest(prefix)? else { continue };
            let manifest = stored.value;
            listing.keys.push(prefix.manifest_key());
            for page in &manifest.pages {
                listing.keys.push(prefix.page_key(page.id));
            }
            let mut objects = Vec::new();
            for object in bucket.listed_objects(prefix, &manifest)? {
                let key = prefix.data_key(object.id);
                listing.keys.push(key.clone());
                objects.push(ListedObject { key, offsets: object.id.start..object.end, bytes: object.bytes });
            }
            listing.partitions.push(ListedPartition {
                name: (topic.name.as_str(), partition).into(),
                topic_id: topic.id,
                key: prefix.manifest_key(),
                claim: manifest.claim,
                sequence: manifest.sequence,
                offsets: manifest.log_start..manifest.end,
                may_skip_input: manifest.may_be_ahead_of_output,
                objects,
            });
        }
    }
    listing.keys.sort();
    Ok(listing)
}

/// Returns the largest size that a manifest has while it grows to `objects` entries, with the default settings.
#[must_use]
pub fn largest_manifest_bytes(objects: u64) -> usize {
    let prefix = PartitionPrefix { tier: TierId([0; 16]), partition: 0 };
    let size = |draft: &Draft| draft.manifest.encode(&prefix.manifest_key()).len();
    let mut draft = Draft::new(prefix, Manifest::default());
    let mut largest = 0;
    for number in 0..objects {
        let entry = ObjectEntry {
            id: ObjectId { start: Offset(number), claim: 1, number },
            end: Offset(number + 1),
            bytes: 64 << 20,
            index_bytes: 0,
            snapshot_bytes: 0,
            max_timestamp: Timestamp(0),
        };
        draft.add_object(NewObject { entry, epochs: Vec::new(), last_batch_checksum: Some(0) });
        if let Some(page) = draft.full_page(TieringConfig::new().page_entries()) {
            largest = largest.max(size(&draft));
            draft.add_page(page.objects[0].id, page);
        }
    }
    largest.max(size(&draft))
}
