//! The bucket of a tiered log, and the events that change it or the tiers.
//!
//! A [`TierEvent`] is encoded as follows, after the event's version and kind. The first byte selects the row.
//!
//! ```text
//!  0 BucketChanged   16 log id, 8 generation, 1 access (0 owner, 1 rehearsal, 2 read replica), 1 published (0 or 1),
//!                    8 catalog version, 4 count of retired tiers; for each: 16 tier id
//!  1 TiersAssigned   4 count; for each: 16 topic id, 16 tier id
//! ```

use bytes::BufMut;

use super::arrays::{put_count, read_array};
use crate::config::BucketAccess;
use crate::types::{TierId, TopicId};
use crate::util::field_reader::FieldReader;

const BUCKET_CHANGED: u8 = 0;
const TIERS_ASSIGNED: u8 = 1;

/// Ties a log to its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketIdentity {
    /// The random id that the catalog must have.
    pub(crate) log_id: [u8; 16],
    /// The number of restores that had taken over the bucket when this log got it.
    pub(crate) generation: u64,
    pub(crate) access: BucketAccess,
    /// Whether the catalog has been written. From then on, an empty bucket is the wrong one.
    pub(crate) is_published: bool,
}

/// What the metadata knows about the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BucketImage {
    pub(crate) identity: BucketIdentity,
    /// Counts the changes to topics and their tiers. Unlike the image's version, it ignores nodes, ISRs and producers.
    pub(crate) catalog_version: u64,
    /// The tiers that the catalog has yet to list as deleted.
    pub(crate) retired: Vec<TierId>,
}

/// The content of an `Event::Tier`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TierEvent {
    BucketChanged(BucketImage),
    TiersAssigned(Vec<(TopicId, TierId)>),
}

pub(super) fn encode(event: &TierEvent, into: &mut Vec<u8>) {
    match event {
        TierEvent::BucketChanged(BucketImage { identity, catalog_version, retired }) => {
            into.put_u8(BUCKET_CHANGED);
            into.put_slice(&identity.log_id);
            into.put_u64(identity.generation);
            into.put_u8(match identity.access {
                BucketAccess::Owner => 0,
                BucketAccess::Rehearsal => 1,
                BucketAccess::ReadReplica => 2,
            });
            into.put_u8(identity.is_published.into());
            into.put_u64(*catalog_version);
            put_count(retired.len(), into);
            for tier in retired {
                into.put_slice(&tier.0);
            }
        }
        TierEvent::TiersAssigned(tiers) => {
            into.put_u8(TIERS_ASSIGNED);
            put_count(tiers.len(), into);
            for (topic, tier) in tiers {
                into.put_slice(&topic.0);
                into.put_slice(&tier.0);
            }
        }
    }
}

pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<TierEvent, String> {
    match reader.u8("the kind of tier event")? {
        BUCKET_CHANGED => Ok(TierEvent::BucketChanged(BucketImage {
            identity: read_identity(reader)?,
            catalog_version: reader.u64("the catalog version")?,
            retired: read_array(reader, "the count of retired tiers", read_tier_id)?,
        })),
        TIERS_ASSIGNED => Ok(TierEvent::TiersAssigned(read_array(reader, "the tier count", read_assignment)?)),
        other => Err(format!("unknown tier event {other}")),
    }
}

fn read_identity(reader: &mut FieldReader<'_>) -> Result<BucketIdentity, String> {
    let log_id = reader.array("the log id")?;
    let generation = reader.u64("the generation")?;
    let access = match reader.u8("the bucket access")? {
        0 => BucketAccess::Owner,
        1 => BucketAccess::Rehearsal,
        2 => BucketAccess::ReadReplica,
        other => return Err(format!("unknown bucket access {other}")),
    };
    let is_published = reader.flag("the published flag")?;
    Ok(BucketIdentity { log_id, generation, access, is_published })
}

fn read_assignment(reader: &mut FieldReader<'_>) -> Result<(TopicId, TierId), String> {
    let topic = TopicId(reader.array("a topic id")?);
    let tier = read_tier_id(reader)?;
    Ok((topic, tier))
}

fn read_tier_id(reader: &mut FieldReader<'_>) -> Result<TierId, String> {
    reader.array("a tier id").map(TierId)
}
