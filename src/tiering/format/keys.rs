//! The keys of the objects.

use std::fmt;

use crate::protocol::stored_struct;
use crate::types::{Offset, TierId};

pub(crate) const CATALOG_KEY: &str = "metadata";
/// The object on which nodes try out conditional writes. Its content has no meaning.
pub(crate) const PROBE_KEY: &str = "probe";

/// Returns the prefix of all objects of a tier, which holds one topic's records.
pub(crate) fn tier_prefix(tier: TierId) -> String {
    format!("{tier}/")
}

/// Returns whether a log can have written `key` as a manifest, a page or a data object.
pub(crate) fn is_partition_key(key: &str) -> bool {
    PartitionPrefix::of_key(key).is_some_and(|prefix| key == prefix.manifest_key() || prefix.parse_key(key).is_some())
}

/// The prefix of a partition's objects. It is displayed as `<tier id>/<partition>/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionPrefix {
    pub(crate) tier: TierId,
    pub(crate) partition: u32,
}

impl PartitionPrefix {
    /// Returns the prefix with which `key` starts.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        let mut fields = key.split('/');
        let tier = TierId(u128::from_str_radix(fields.next()?, 16).ok()?.to_be_bytes());
        Some(Self { tier, partition: fields.next()?.parse().ok()? })
    }

    pub(crate) fn manifest_key(self) -> String {
        format!("{self}manifest")
    }

    pub(crate) fn page_key(self, id: ObjectId) -> String {
        format!("{self}{id}.page")
    }

    pub(crate) fn data_key(self, id: ObjectId) -> String {
        format!("{self}{id}.data")
    }

    /// Returns the id in the key of a page or a data object, or `None` for any other key.
    pub(crate) fn parse_key(self, key: &str) -> Option<ObjectId> {
        let (_, name) = key.rsplit_once('/')?;
        let mut fields = name.split(['-', '.']);
        let start = Offset(fields.next()?.parse().ok()?);
        let claim = fields.next()?.parse().ok()?;
        let number = fields.next()?.parse().ok()?;
        let id = ObjectId { start, claim, number };
        if key == self.data_key(id) || key == self.page_key(id) { Some(id) } else { None }
    }
}

impl fmt::Display for PartitionPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/", self.tier, self.partition)
    }
}

stored_struct! {
    /// Identifies a page or a data object within its partition. An id is never used for different bytes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct ObjectId {
        /// The first offset that the object covers.
        pub(crate) start: Offset,
        /// The manifest's claim number when the object was written. A leader increments that number before it starts
        /// to upload, so two leaders never use the same id.
        pub(crate) claim: u64,
        /// Counts the pages and data objects that were written with that claim number.
        pub(crate) number: u64,
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{}-{}", self.start.0, self.claim, self.number)
    }
}
