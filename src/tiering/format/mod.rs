//! The objects of a tiered log, and their keys. Performs no I/O.
//!
//! ```text
//! metadata                     the catalog: the log's identity, its topics and its deleted tiers
//! probe                        overwritten to check that the store respects conditions
//! <tier id>/<partition>/
//!   manifest                   the partition's writer, offsets, pages and newest objects
//!   <offset>-<claim>-<n>.page  older entries of the manifest
//!   <offset>-<claim>-<n>.data  batches, their index and a producer snapshot
//! ```
//!
//! A *tier* is the set of objects that hold one topic's records. `<offset>` is the first offset that an object covers.
//! `<claim>` is a counter that a leader increments in the manifest before it starts to upload, and `<n>` numbers that
//! leader's objects.
//!
//! Apart from the probe, only the catalog and the manifests are ever replaced, and always conditionally.
//!
//! Each layout is in a "TAFF" frame of version 2, after the object's own key as a string. A *list* is a count (4)
//! followed by its elements. An *optional* field follows a byte that is 1 if it is present. End offsets are exclusive.

mod catalog;
mod codec;
mod data;
mod keys;
mod manifest;
#[cfg(test)]
mod tests;

pub(crate) use catalog::{Catalog, CatalogTopic, DeletedTier};
pub(crate) use codec::Encoded;
pub(crate) use data::{Chunk, DataObject, ObjectIndex, ProducerSnapshot, ScannedObject};
pub(crate) use keys::{CATALOG_KEY, ObjectId, PROBE_KEY, PartitionPrefix, is_partition_key, tier_prefix};
pub(crate) use manifest::{Manifest, ObjectEntry, Page, PageEntry, Writer};
