//! Pins the keys and the bytes of the objects.

use std::fmt::Debug;

use super::*;
use crate::config::StoredTopicConfig;
use crate::config::TopicConfig;
use crate::ids::TieredLogId;
use crate::segment::AbortedRange;
use crate::types::{LeaderEpoch, Offset, ProducerId, TierId, Timestamp, TopicId};
use crate::util::pinned_bytes::frame;

const ENTRY: ObjectEntry = ObjectEntry {
    id: ObjectId { start: Offset(20), claim: 9, number: 10 },
    end: Offset(30),
    bytes: 11,
    index_bytes: 12,
    snapshot_bytes: 13,
    max_timestamp: Timestamp(14),
};
const ENTRY_BYTES: &str = "0000000000000014 0000000000000009 000000000000000a 000000000000001e 000000000000000b 0000000c \
             0000000d 000000000000000e";

#[track_caller]
fn assert_pinned<T: Encoded + Debug + PartialEq>(object: &T, content: &str) {
    let bytes = frame(2, &format!("00016b {content}")).into();
    assert_eq!(object.encode("k"), bytes);
    assert_eq!(T::decode("k", &bytes).as_ref(), Ok(object));
}

#[test]
fn keys_are_pinned() {
    let prefix = PartitionPrefix { tier: TierId([1; 16]), partition: 2 };
    assert_eq!([CATALOG_KEY, PROBE_KEY], ["metadata", "probe"]);
    assert_eq!(prefix.manifest_key(), "01010101010101010101010101010101/2/manifest");
    assert_eq!(prefix.page_key(ENTRY.id), "01010101010101010101010101010101/2/00000000000000000020-9-10.page");
    assert_eq!(prefix.data_key(ENTRY.id), "01010101010101010101010101010101/2/00000000000000000020-9-10.data");
}

#[test]
fn catalog_is_pinned() {
    let config = TopicConfig::new().partitions(9).replication_factor(3).min_insync_replicas(2).segment_bytes(1 << 20);
    let config = TopicConfig::from_stored(StoredTopicConfig { defaults: Vec::new(), ..config.to_stored() }).unwrap();
    let topic = CatalogTopic {
        name: "t".to_owned(),
        id: TopicId([7; 16]),
        tier: Some(TierId([8; 16])),
        config: config.to_description(),
    };
    let catalog = Catalog {
        log_id: TieredLogId([1; 16]),
        owner_epoch: 2,
        metadata_version: 3,
        write_id: 4,
        next_producer_id: ProducerId(5),
        first_leader_epoch: LeaderEpoch(6),
        topics: vec![topic],
        deleted: vec![DeletedTier { id: TierId([10; 16]), empty_since: Some(Timestamp(11)) }],
    };
    let content = "01010101010101010101010101010101 0000000000000002 0000000000000003 0000000000000004 \
             0000000000000005 00000006 00000001 000174 07070707070707070707070707070707 01 \
             08080808080808080808080808080808 00000009 00000003 00000002 00000000 00000002 \
             00136d696e2e696e73796e632e7265706c69636173 000132 000d7365676d656e742e6279746573 \
             000731303438353736 00000001 0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a 01 000000000000000b";
    assert_pinned(&catalog, content);
}

#[test]
fn manifest_is_pinned() {
    let id = ObjectId { start: Offset(15), claim: 16, number: 17 };
    let manifest = Manifest {
        writer: Writer { owner_epoch: 1, leader_epoch: LeaderEpoch(2), id: 3 },
        claim: 4,
        sequence: 5,
        log_start: Offset(16),
        end: Offset(30),
        last_batch_checksum: Some(6),
        may_be_ahead_of_output: true,
        epochs: vec![(LeaderEpoch(7), Offset(8))],
        pages: vec![PageEntry { id, end: Offset(20), bytes: 18, max_timestamp: Timestamp(19) }],
        objects: vec![ENTRY],
    };
    let content = "0000000000000001 00000002 0000000000000003 0000000000000004 0000000000000005 0000000000000010 \
             000000000000001e 03 00000006 00000001 00000007 0000000000000008 00000001 000000000000000f \
             0000000000000010 0000000000000011 0000000000000014 0000000000000012 0000000000000013";
    assert_pinned(&manifest, &format!("{content} 00000001 {ENTRY_BYTES}"));
}

#[test]
fn page_is_pinned() {
    assert_pinned(&Page { objects: vec![ENTRY] }, &format!("00000001 {ENTRY_BYTES}"));
}

#[test]
fn object_index_is_pinned() {
    let chunk = Chunk { offsets: Offset(1)..Offset(2), bytes: 0..3, max_timestamp: Timestamp(4), checksum: 5 };
    let aborted = AbortedRange { producer_id: ProducerId(6), first_offset: Offset(7), last_offset: Offset(8) };
    let content = "0000000000000001 00000001 0000000000000002 0000000000000003 0000000000000004 00000005 00000001 \
             0000000000000006 0000000000000007 0000000000000008";
    assert_pinned(&ObjectIndex { chunks: vec![chunk], aborted: vec![aborted] }, content);
}

#[test]
fn producer_snapshot_is_pinned() {
    assert_pinned(&ProducerSnapshot(b"ab".to_vec()), "6162");
}
