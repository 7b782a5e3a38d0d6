//! Tests for controller commands, event encoding and snapshots.

mod capacity;
mod cluster;
mod elections;
mod invariants;
mod membership;
mod topics;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::config::settings::tests::any_config;
use crate::config::{CleanupPolicy, Retention};
use crate::error::{Error, OtherError};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::types::{Offset, ProducerEpoch, ProducerId};

/// The size of the magic, checksum and version that precede the content of a snapshot.
const FRAME_HEADER_BYTES: usize = 10;
const CLUSTER_ID: &str = "ASNFZ4mrze_-3LqYdlQyEA";

fn id(id_byte: u8) -> TopicId {
    TopicId([id_byte; 16])
}

/// Returns the command that creates a topic whose id is `id_byte`, repeated 16 times.
fn create(name: &str, id_byte: u8, config: TopicConfig) -> Command {
    Command::CreateTopic { name: name.to_owned(), id: id(id_byte), config, assignments: Vec::new() }
}

fn ensure(name: &str, id_byte: u8, config: TopicConfig) -> Command {
    Command::EnsureTopic { name: name.to_owned(), id: id(id_byte), config }
}

fn import(name: &str, id_byte: u8, partitions: u32) -> Command {
    Command::ImportTopic { name: name.to_owned(), id: id(id_byte), partitions }
}

fn delete(name: &str) -> Command {
    Command::DeleteTopic { name: name.to_owned() }
}

/// Decides a command and applies its events.
fn run(image: &mut MetadataImage, command: Command) -> Result<Reply> {
    let before = image.clone();
    let decision = image.decide(ClockReading::default(), command);
    assert_eq!(*image, before, "decide must not change the image");
    assert!(decision.reply.is_ok() || decision.events.is_empty(), "a rejected command must not produce events");
    decision.events.iter().for_each(|event| apply(image, event));
    decision.reply
}

fn apply(image: &mut MetadataImage, event: &Event) {
    image.apply(EventContext { offset: Offset::ZERO, timestamp: None, producer: None }, event);
}

fn image_after(commands: impl IntoIterator<Item = Command>) -> MetadataImage {
    let mut image = MetadataImage::default();
    for command in commands {
        run(&mut image, command).unwrap();
    }
    image
}

fn expect_rejected(image: &MetadataImage, command: Command) -> Error {
    let mut after = image.clone();
    let error = run(&mut after, command).unwrap_err();
    assert_eq!(after, *image);
    error
}

#[test]
fn cluster_id_is_set_only_once() {
    let mut image = MetadataImage::default();
    let format = |cluster_id: &str| Command::Format { cluster_id: cluster_id.to_owned() };
    assert!(matches!(expect_rejected(&image, format("a b")), Error::InvalidName { name, .. } if name == "a b"));
    assert!(matches!(expect_rejected(&image, format("")), Error::InvalidName { .. }));
    let formatted = Reply::Formatted { cluster_id: CLUSTER_ID.to_owned() };
    assert_eq!(run(&mut image, format(CLUSTER_ID)).unwrap(), formatted);
    assert_eq!(run(&mut image, format("AAAAAAAAAAAAAAAAAAAAAQ")).unwrap(), formatted);
    assert_eq!((image.cluster_id(), image.version()), (Some(CLUSTER_ID), 1));
}

#[test]
fn internal_topics_can_be_imported_but_not_created() {
    for name in ["__consumer_offsets", "__transaction_state"] {
        let image = MetadataImage::default();
        assert!(matches!(expect_rejected(&image, create(name, 1, TopicConfig::new())), Error::InvalidName { .. }));
        assert!(image_after([import(name, 1, 50)]).topic(name).is_some());
    }
}

#[test]
fn internal_topic_is_created_once_and_protected() {
    let name = "__transaction_state";
    let config = TopicConfig::new().partitions(50).cleanup_policy(CleanupPolicy::Compact);
    let ensure =
        |id_byte| Command::EnsureInternalTopic { name: name.to_owned(), id: id(id_byte), config: config.clone() };
    let mut image = MetadataImage::default();
    assert_eq!(run(&mut image, ensure(1)).unwrap(), Reply::Created { id: id(1) });
    assert!(matches!(run(&mut image, ensure(2)).unwrap(), Reply::AlreadyExists { id: existing_id, .. }
            if existing_id == id(1)));
    assert!(matches!(expect_rejected(&image, delete(name)), Error::InvalidName { .. }));
    let add = Command::AddPartitions { name: name.to_owned(), total: 60, assignments: Vec::new() };
    assert!(matches!(expect_rejected(&image, add), Error::InvalidName { .. }));
    let configure = |config| Command::SetTopicConfig { name: name.to_owned(), config };
    let not_compacted = config.clone().cleanup_policy(CleanupPolicy::Delete);
    assert!(matches!(
        expect_rejected(&image, configure(not_compacted)),
        Error::InvalidConfig { setting: "cleanup.policy", .. }
    ));
    run(&mut image, configure(config.clone().segment_bytes(1 << 20))).unwrap();
    assert!(is_internal(name) && !is_internal("__transaction_states"));
}

#[test]
fn update_of_an_outdated_config_is_a_conflict() {
    let old = TopicConfig::new();
    let config = old.clone().segment_bytes(1 << 20);
    let update = Command::UpdateTopicConfig { name: "t".to_owned(), fingerprint: old.fingerprint(), config };
    for (current, reply) in [
        (old.clone(), Reply::Done),
        (old.clone().partitions(2), Reply::Conflict),
        (old.clone().set("retention.ms", "1").unwrap(), Reply::Conflict),
    ] {
        let mut image = image_after([create("t", 1, current.clone())]);
        assert_eq!(run(&mut image, update.clone()).unwrap(), reply);
        assert_eq!(image.topic("t").unwrap().config == current.to_description(), reply == Reply::Conflict);
    }
}

#[test]
fn single_node_rejects_multiple_replicas() {
    let image = image_after([create("existing", 1, TopicConfig::new())]);
    for config in
        [TopicConfig::new().replication_factor(2), TopicConfig::new().replication_factor(2).min_insync_replicas(2)]
    {
        assert!(matches!(expect_rejected(&image, create("new", 2, config.clone())), Error::InvalidConfig { .. }));
        let configure = Command::SetTopicConfig { name: "existing".to_owned(), config };
        assert!(matches!(expect_rejected(&image, configure), Error::InvalidConfig { .. }));
    }
}

#[test]
fn rejects_duplicate_name_or_id() {
    let image =
        image_after([create("a.b", 1, TopicConfig::new()), create("gone", 2, TopicConfig::new()), delete("gone")]);
    let new = TopicConfig::new;
    assert!(matches!(expect_rejected(&image, create("a.b", 3, new())), Error::TopicExists { name } if name == "a.b"));
    let collision = expect_rejected(&image, create("a_b", 3, new()));
    assert!(matches!(
        collision,
        Error::TopicNameCollision { name, existing } if name == "a_b" && existing == "a.b"
    ));
    for (id_byte, owner) in [(1, "a.b"), (2, "gone")] {
        let commands = [create("c", id_byte, new()), ensure("c", id_byte, new()), import("c", id_byte, 1)];
        for command in commands {
            let error = expect_rejected(&image, command);
            assert!(matches!(error, Error::Other(OtherError::DuplicateTopicId { existing, .. }) if existing == owner));
        }
    }
    assert!(matches!(expect_rejected(&image, create("c", 0, new())), Error::InvalidName { .. }));
}

#[test]
fn rejects_reserved_and_invalid_names() {
    let long = "n".repeat(250);
    for name in ["", ".", "..", "a/b", "__taffrail_metadata", "__cluster_metadata", &long] {
        for command in [create(name, 1, TopicConfig::new()), ensure(name, 1, TopicConfig::new()), import(name, 1, 1)] {
            let error = expect_rejected(&MetadataImage::default(), command);
            assert!(matches!(error, Error::InvalidName { name: rejected_name, .. } if rejected_name == name));
        }
    }
    assert!(
        image_after([import("__consumer_offsets", 1, 1)]).topic("__consumer_offsets").is_some(),
        "a broker's internal topic should be importable"
    );
}

#[test]
fn invalid_config_changes_nothing() {
    let invalid = TopicConfig::new().partitions(0);
    let image = image_after([create("a", 1, TopicConfig::new())]);
    let configure = Command::SetTopicConfig { name: "a".to_owned(), config: TopicConfig::new().segment_bytes(1) };
    let too_many = Command::AddPartitions { name: "a".to_owned(), total: 100_001, assignments: Vec::new() };
    let commands = [create("b", 2, invalid.clone()), ensure("a", 2, invalid.clone()), ensure("b", 2, invalid)];
    for command in commands.into_iter().chain([configure, too_many, import("b", 2, 0)]) {
        assert!(matches!(expect_rejected(&image, command), Error::InvalidConfig { .. }));
    }
}

#[test]
fn ensure_creates_topic_or_reports_differences() {
    let mut image = MetadataImage::default();
    let config = TopicConfig::new().partitions(4);
    assert_eq!(run(&mut image, ensure("a", 1, config.clone())).unwrap(), Reply::Created { id: id(1) });
    let reply = run(&mut image, ensure("a", 2, config.clone().segment_bytes(100))).unwrap();
    let Reply::AlreadyExists { id: existing_id, differences } = reply else {
        panic!("expected AlreadyExists, got {reply:?}")
    };
    assert_eq!((existing_id, differences.len(), differences[0].setting), (id(1), 1, "segment.bytes"));
    assert_eq!(image.topic("a").unwrap().config, config.to_description());
    let error = expect_rejected(&image, ensure("a", 2, TopicConfig::new().partitions(5)));
    assert!(matches!(error, Error::InvalidPartitions { partitions: 4, requested: 5, .. }));
}

#[test]
fn partition_count_only_increases() {
    let mut image = image_after([create("a", 1, TopicConfig::new().partitions(3))]);
    let add = |name: &str, total| Command::AddPartitions { name: name.to_owned(), total, assignments: Vec::new() };
    for total in [0, 2, 3] {
        let error = expect_rejected(&image, add("a", total));
        assert!(matches!(
            error,
            Error::InvalidPartitions { partitions: 3, requested, .. } if requested == total
        ));
    }
    assert!(matches!(expect_rejected(&image, add("b", 9)), Error::UnknownTopic { .. }));
    assert!(matches!(run(&mut image, add("a", 4)).unwrap(), Reply::PartitionsAdded { .. }));
    assert_eq!(image.topic("a").unwrap().config, TopicConfig::new().partitions(4).to_description());
}

#[test]
fn imported_topic_retains_everything_until_configured() {
    let mut image = image_after([create("a.b", 2, TopicConfig::new()), import("a_b", 1, 3)]);
    let topic = image.topic("a_b").unwrap();
    assert!(topic.imported && topic.config.partitions == 3);
    let partition = topic.config.partition_config();
    assert_eq!((partition.retention, partition.cleanup_policy), (Retention::forever(), CleanupPolicy::Delete));
    let configure = |config| Command::SetTopicConfig { name: "a_b".to_owned(), config };
    let error = expect_rejected(&image, configure(TopicConfig::new()));
    assert!(matches!(error, Error::InvalidPartitions { partitions: 3, requested: 1, .. }));
    // Setting an identical configuration still clears the imported flag.
    let same_config = topic.config.clone();
    assert_eq!(run(&mut image, configure(same_config.clone())).unwrap(), Reply::Done);
    assert!(!image.topic("a_b").unwrap().imported);
    let version = image.version();
    assert_eq!(run(&mut image, configure(same_config)).unwrap(), Reply::Done);
    assert_eq!(image.version(), version, "an unchanged config must not produce an event");
}

#[test]
fn delete_action_repeats_until_completed() {
    let mut image = image_after([create("a", 1, TopicConfig::new().partitions(2)), delete("a")]);
    assert!(matches!(expect_rejected(&image, delete("a")), Error::UnknownTopic { .. }));
    let remove = Action::DeleteTopicDirs { name: "a".to_owned(), id: id(1), partitions: 2 };
    let actions = image.actions(ClockReading::default());
    assert_eq!(actions, [remove]);
    run(&mut image, create("a", 2, TopicConfig::new())).unwrap();
    assert_eq!(image.actions(ClockReading::default()), actions);
    let complete_deletion = |id_byte| Command::CompleteDeletion { id: id(id_byte) };
    assert_eq!(run(&mut image, complete_deletion(1)).unwrap(), Reply::Done);
    assert!(image.actions(ClockReading::default()).is_empty());
    let after = image.clone();
    run(&mut image, complete_deletion(1)).unwrap();
    run(&mut image, complete_deletion(2)).unwrap();
    assert_eq!(image, after);
    assert_eq!(image.topics().map(|topic| topic.id).collect::<Vec<_>>(), [id(2)]);
}

#[test]
fn producer_id_blocks_never_overlap() {
    let mut image = MetadataImage::default();
    let mut allocate = |min_id| match run(&mut image, Command::AllocateProducerIds { min_id: ProducerId(min_id) }) {
        Ok(Reply::ProducerIds { first }) => first.0,
        other => panic!("{other:?}"),
    };
    assert_eq!([allocate(0), allocate(0), allocate(1500), allocate(7000), allocate(1)], [0, 1000, 2000, 7000, 8000]);
    let last = i64::MAX - PRODUCER_ID_BLOCK_SIZE;
    assert_eq!(allocate(last), last);
    let error = expect_rejected(&image, Command::AllocateProducerIds { min_id: ProducerId(0) });
    assert!(matches!(error, Error::Other(OtherError::ProducerIdsExhausted)));
    // A stale event must not lower the next producer id.
    apply(&mut image, &Event::ProducerIdsAllocated { next: ProducerId(5) });
    assert_eq!(image.next_producer_id(), ProducerId(i64::MAX));
}

#[test]
fn has_no_deadlines_or_transactional_state() {
    let mut image = samples().1;
    let before = image.clone();
    image.on_loaded(ClockReading::default());
    let producer = ProducerIdentity { id: ProducerId(1), epoch: ProducerEpoch(0) };
    image.end_transaction(Offset::ZERO, producer, TransactionResult::Aborted);
    assert_eq!((&image, image.deadline()), (&before, None));
}

/// Returns events of every kind that a standalone log uses, and the image that results from them.
fn samples() -> (Vec<Event>, MetadataImage) {
    let config = TopicConfig::new().partitions(7).replication_factor(3).segment_bytes(100).to_description();
    let created = |name: &str, id_byte, imported| Event::TopicCreated {
        name: name.to_owned(),
        id: id(id_byte),
        config: config.clone(),
        imported,
    };
    let events = vec![
        Event::Formatted { cluster_id: CLUSTER_ID.to_owned() },
        created("a", 1, /* imported */ false),
        created("b", 2, /* imported */ true),
        created("c", 3, /* imported */ false),
        created("d", 4, /* imported */ false),
        Event::PartitionsAdded { id: id(1), total: 9 },
        Event::ConfigChanged { id: id(1), config: TopicConfig::new().partitions(9).to_description() },
        Event::TopicDeleted { id: id(3) },
        Event::TopicDeleted { id: id(4) },
        Event::DeletionCompleted { id: id(4) },
        Event::ProducerIdsAllocated { next: ProducerId(2000) },
    ];
    let mut image = MetadataImage::default();
    for event in &events {
        apply(&mut image, event);
    }
    (events, image)
}

fn encoded(event: &Event) -> Vec<u8> {
    let mut bytes = Vec::new();
    MetadataImage::encode(event, &mut bytes);
    bytes
}

#[test]
fn encoding_matches_documented_layout() {
    let event = Event::TopicCreated {
        name: "ab".to_owned(),
        id: id(5),
        config: TopicConfig::new().partitions(2).replication_factor(3).segment_bytes(100),
        imported: true,
    };
    let mut expected = vec![1, 3, b'a', b'b'];
    expected.extend_from_slice(&[5; 16]);
    expected.extend_from_slice(&[0, 0, 0, 2, 0, 0, 0, 3, 0xff, 0xff, 0xff, 0xff]);
    expected.extend_from_slice(b"\x04\x14delete.retention.ms\x149223372036854775807\x0dretention.ms\x03-1");
    expected.extend_from_slice(b"\x14taffrail.durability\x05sync\x02");
    expected.extend_from_slice(b"\x0esegment.bytes\x04100");
    expected.extend_from_slice(&[0, 1, 0]);
    assert_eq!(encoded(&event), expected);
    let config = TopicConfig::new().retention(Retention::forever().hold_for_groups(["a", "b"], 7));
    let changed = encoded(&Event::ConfigChanged { id: id(5), config });
    assert!(changed.starts_with(&[&[3][..], &[5; 16], &[0, 0, 0, 1], &[0xff; 8], &[4]].concat()));
    for setting in ["\x0dretention.ms\x03-1", "\x15taffrail.hold.groups\x04a,b", "\x18taffrail.hold.bytes.max\x027"] {
        assert!(String::from_utf8_lossy(&changed).contains(setting), "{setting:?}");
    }
    let added = encoded(&Event::PartitionsAdded { id: id(5), total: 0x0102 });
    assert_eq!(added, [&[2][..], &[5; 16], &[0, 0, 1, 2, 0]].concat());
    let snapshot = samples().1.snapshot();
    assert_eq!(
        (&snapshot[..4], &snapshot[8..11], &snapshot[11..33]),
        (&b"TAFF"[..], &[0, 4, 23][..], CLUSTER_ID.as_bytes())
    );
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn decode_detects_truncation_and_never_panics() {
    let (events, _) = samples();
    for event in &events {
        let bytes = encoded(event);
        assert_eq!(MetadataImage::decode(&bytes).as_ref(), Ok(event));
        for length in 0..bytes.len() {
            assert!(MetadataImage::decode(&bytes[..length]).is_err(), "{length} bytes of {event:?}");
        }
        assert_eq!(MetadataImage::decode(&[&bytes[..], &[0]].concat()), Err("unexpected trailing bytes: 1".into()));
        // Change each byte to each of its 255 other values.
        for index in (0..bytes.len() * 255).step_by(crate::util::fault_stride()) {
            let mut flipped = bytes.clone();
            flipped[index / 255] ^= u8::try_from(index % 255 + 1).unwrap();
            if let Ok(other) = MetadataImage::decode(&flipped) {
                assert_eq!(MetadataImage::decode(&encoded(&other)), Ok(other));
            }
        }
    }
}

#[test]
fn restore_detects_corruption_and_truncation() {
    let (_, image) = samples();
    let bytes = image.snapshot();
    assert_eq!(MetadataImage::restore(&bytes), Ok(image));
    for length in 0..bytes.len() {
        assert!(MetadataImage::restore(&bytes[..length]).is_err(), "{length} bytes");
    }
    for index in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[index] ^= 0x55;
        assert!(MetadataImage::restore(&flipped).is_err(), "byte {index}");
    }
}

#[test]
fn restore_validates_content_despite_valid_checksum() {
    use crate::storage::checkpoint::framed;
    let content = samples().1.snapshot().split_off(FRAME_HEADER_BYTES);
    for index in 0..content.len() {
        let mut flipped = content.clone();
        flipped[index] ^= 0x81;
        if let Ok(image) = MetadataImage::restore(&framed::frame(4, &flipped)) {
            assert_eq!(MetadataImage::restore(&image.snapshot()), Ok(image));
        }
        assert!(MetadataImage::restore(&framed::frame(4, &content[..index])).is_err());
    }
    assert_eq!(
        MetadataImage::restore(&framed::frame(3, &content)),
        Err(crate::error::Unreadable::Version { found: 3, supported: 4 })
    );
    let longer = framed::frame(4, &[&content[..], &[0]].concat());
    assert_eq!(MetadataImage::restore(&longer), Err("unexpected trailing bytes: 1".into()));
    let huge_count = [&[0; 17][..], &[0xff, 0xff, 0xff, 0x7f][..]].concat();
    assert_eq!(
        MetadataImage::restore(&framed::frame(4, &huge_count)),
        Err("unexpected end of input in field nodes".into())
    );
}

#[test]
fn decode_errors_name_the_invalid_field() {
    let with_id = |kind: u8, rest: &[u8]| [&[kind][..], &[1; 16], rest, &[0]].concat();
    let config =
        |partitions, overrides: &[u8]| [&[0, 0, 0, partitions][..], &[0xff; 8], &[1], overrides, &[0]].concat();
    let cases = [
        (vec![99], "unknown kind 99 of Event"),
        (with_id(4, &[1, 7]), "unknown tag 7"),
        ([&[6][..], &[0xff; 8]].concat(), "value out of range in field next"),
        ([&[4][..], &[0; 17]].concat(), "topic id must not be zero"),
        (with_id(2, &[0, 0, 0, 0]), "partitions: must be between 1 and 100000, got 0"),
        (with_id(3, &config(0, &[1])), "must be between 1 and 100000, got 0"),
        (with_id(3, &config(1, &[99])), "unexpected end of input in field overrides"),
        (
            with_id(3, &config(1, b"\x02\x04abc\x021")),
            "unknown topic setting \"abc\"; the closest valid key is preallocate",
        ),
        (b"\0\x02 \0".to_vec(), "invalid cluster id \" \": cluster id must be printable ASCII without spaces"),
        (
            [&b"\x01\x0c__taffrail_"[..], &[1; 16], &config(1, &[1]), &[0, 0]].concat(),
            "invalid topic name \"__taffrail_\": the prefixes __taffrail_ and __cluster_metadata are reserved",
        ),
    ];
    for (bytes, reason) in cases {
        let error = MetadataImage::decode(&bytes).unwrap_err().to_string();
        assert!(error.ends_with(reason), "{error}");
    }
}

fn any_name() -> impl Strategy<Value = String> {
    let names = ["a.b", "a_b", "orders", "clicks", "", "no/name", "__taffrail_x"].map(str::to_owned).to_vec();
    proptest::sample::select(names)
}

fn any_command() -> impl Strategy<Value = Command> {
    let id = || (0..6_u8).prop_map(id);
    let small_config = || (0..4_u32, any_config()).prop_map(|(partitions, config)| config.partitions(partitions));
    prop_oneof![
        1 => proptest::sample::select(vec![CLUSTER_ID, "AAAAAAAAAAAAAAAAAAAAAQ", "x"])
            .prop_map(|cluster_id| Command::Format { cluster_id: cluster_id.to_owned() }),
        4 => (any_name(), id(), small_config())
            .prop_map(|(name, id, config)| Command::CreateTopic { name, id, config, assignments: Vec::new() }),
        2 => (any_name(), id(), small_config())
            .prop_map(|(name, id, config)| Command::EnsureTopic { name, id, config }),
        3 => any_name().prop_map(|name| Command::DeleteTopic { name }),
        2 => (any_name(), 0..6_u32)
            .prop_map(|(name, total)| Command::AddPartitions { name, total, assignments: Vec::new() }),
        2 => (any_name(), small_config()).prop_map(|(name, config)| Command::SetTopicConfig { name, config }),
        2 => (any_name(), id(), 0..4_u32)
            .prop_map(|(name, id, partitions)| Command::ImportTopic { name, id, partitions }),
        2 => id().prop_map(|id| Command::CompleteDeletion { id }),
        1 => (0..5000_i64).prop_map(|min_id| Command::AllocateProducerIds { min_id: ProducerId(min_id) }),
        1 => any_name().prop_map(|name| Command::CountPartitions { name }),
    ]
}

fn check_invariants(image: &MetadataImage) {
    let names: Vec<_> = image.topics().map(|topic| &topic.name).collect();
    assert!(names.is_sorted_by(|previous, next| previous < next));
    for topic in image.topics() {
        assert!(check_allowed_topic_name(&topic.name).is_ok() && topic.config.validate().is_ok());
        assert!(image.topic(&topic.name) == Some(topic) && !image.pending_deletions().contains_key(&topic.id));
        assert_eq!(image.topic_name(topic.id), Some(topic.name.as_str()));
    }
}

proptest! {
    #![proptest_config(crate::util::counts::proptest_config())]

    #[test]
    fn replay_and_snapshot_reproduce_image(commands in vec(any_command(), 0..40)) {
        let mut image = MetadataImage::default();
        let mut follower = MetadataImage::default();
        for command in commands {
            let before = image.clone();
            let decision = image.decide(ClockReading::default(), command);
            prop_assert_eq!(&image, &before);
            prop_assert!(decision.reply.is_ok() || decision.events.is_empty());
            for event in &decision.events {
                apply(&mut image, event);
                apply(&mut follower, &MetadataImage::decode(&encoded(event)).unwrap());
            }
            prop_assert_eq!(image.version() - before.version(), decision.events.len() as u64);
            check_invariants(&image);
            prop_assert_eq!(&follower, &image);
        }
        prop_assert_eq!(MetadataImage::restore(&image.snapshot()), Ok(image));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..80)) {
        if let Ok(event) = MetadataImage::decode(&bytes) {
            prop_assert_eq!(MetadataImage::decode(&encoded(&event)), Ok(event));
        }
        // Any result is acceptable, as long as the call returns.
        let _ = MetadataImage::restore(&bytes);
    }
}
