//! Binary encoding of a [`MetadataImage`] snapshot.
//!
//! The content is wrapped in the checksummed frame of `.taffrail` files, with version 1. Sizes are in bytes.
//!
//! ```text
//!  8  image version
//!  1  1 if a string with the cluster id follows, otherwise 0
//!  4  topic count; for each, in name order: string name, 16 id, 1 imported (0 or 1), config
//!  4  pending deletion count; for each, in id order: 16 id, string name, 4 partition count
//!  8  first unallocated producer id
//! ```
//!
//! Version 0 is also readable. It has no producer id field, which means that no ids were allocated.
//!
//! `string` and `config` are encoded as in the `codec` module.

use bytes::Bytes;

use super::codec::{
    put_config, read_cluster_id, read_config, read_partition_count, read_producer_id, read_topic_id, read_topic_name,
};
use super::{MetadataImage, PendingDeletion, TopicImage};
use crate::state_machine::field_reader::{FieldReader, put_string};
use crate::storage::checkpoint::{ParseError, framed};
use crate::types::{ProducerId, TopicId};

type DecodeResult<T> = Result<T, String>;

const VERSION: u16 = 1;
const VERSION_WITHOUT_PRODUCER_IDS: u16 = 0;

pub(super) fn encode(image: &MetadataImage) -> Vec<u8> {
    let mut content = image.version().to_be_bytes().to_vec();
    content.push(u8::from(image.cluster_id().is_some()));
    if let Some(cluster_id) = image.cluster_id() {
        put_string(cluster_id, &mut content);
    }
    put_count(image.topics().count(), &mut content);
    image.topics().for_each(|topic| put_topic(topic, &mut content));
    put_count(image.pending_deletions().len(), &mut content);
    image.pending_deletions().iter().for_each(|(id, deletion)| put_pending_deletion(*id, deletion, &mut content));
    content.extend_from_slice(&image.next_producer_id().0.to_be_bytes());
    framed::frame(VERSION, &content)
}

pub(super) fn decode(bytes: &[u8]) -> DecodeResult<MetadataImage> {
    let bytes = Bytes::copy_from_slice(bytes);
    let (format_version, content) = unframe(&bytes)?;
    let has_producer_ids = format_version > VERSION_WITHOUT_PRODUCER_IDS;
    let mut reader = FieldReader::new(&content);
    let image_version = reader.u64("the image version")?;
    let cluster_id = reader.flag("the cluster id flag")?.then(|| read_cluster_id(&mut reader)).transpose()?;
    let topics = read_array(&mut reader, "the topic count", read_topic)?;
    let pending_deletions = read_array(&mut reader, "the pending deletion count", read_pending_deletion)?;
    let next_producer_id = if has_producer_ids { read_producer_id(&mut reader)? } else { ProducerId(0) };
    reader.finish()?;
    MetadataImage::from_parts(image_version, cluster_id, topics, pending_deletions, next_producer_id)
}

/// Verifies the frame and returns the format version and the content.
fn unframe(bytes: &Bytes) -> DecodeResult<(u16, Bytes)> {
    let try_previous_version = |error| match error {
        ParseError::UnsupportedVersion { found, .. } if found == i64::from(VERSION_WITHOUT_PRODUCER_IDS) => {
            framed::unframe(bytes, VERSION_WITHOUT_PRODUCER_IDS).map(|content| (VERSION_WITHOUT_PRODUCER_IDS, content))
        }
        other => Err(other),
    };
    framed::unframe(bytes, VERSION).map(|content| (VERSION, content)).or_else(try_previous_version).map_err(|error| {
        match error {
            ParseError::UnsupportedVersion { found, known: supported } => {
                format!("unsupported snapshot version {found}: expected {supported}")
            }
            ParseError::Malformed(reason) => reason,
        }
    })
}

fn put_count(count: usize, into: &mut Vec<u8>) {
    into.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes());
}

fn put_topic(topic: &TopicImage, into: &mut Vec<u8>) {
    put_string(&topic.name, into);
    into.extend_from_slice(&topic.id.0);
    into.push(u8::from(topic.imported));
    put_config(&topic.config, into);
}

fn put_pending_deletion(id: TopicId, deletion: &PendingDeletion, into: &mut Vec<u8>) {
    into.extend_from_slice(&id.0);
    put_string(&deletion.name, into);
    into.extend_from_slice(&deletion.partitions.to_be_bytes());
}

/// Reads a count and that many elements. Each element consumes input, so the input size bounds the allocation.
fn read_array<T>(
    reader: &mut FieldReader<'_>,
    count_field: &str,
    read_element: fn(&mut FieldReader<'_>) -> DecodeResult<T>,
) -> DecodeResult<Vec<T>> {
    let count = reader.u32(count_field)?;
    (0..count).map(|_| read_element(reader)).collect()
}

fn read_topic(reader: &mut FieldReader<'_>) -> DecodeResult<TopicImage> {
    let (name, id) = (read_topic_name(reader)?, read_topic_id(reader)?);
    Ok(TopicImage { name, id, imported: reader.flag("the imported flag")?, config: read_config(reader)? })
}

fn read_pending_deletion(reader: &mut FieldReader<'_>) -> DecodeResult<(TopicId, PendingDeletion)> {
    let id = read_topic_id(reader)?;
    Ok((id, PendingDeletion { name: read_topic_name(reader)?, partitions: read_partition_count(reader)? }))
}
