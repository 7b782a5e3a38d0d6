//! Rules for topic names, topic ids and cluster ids.

use crate::types::{TopicId, check_topic_name};

/// The internal topic that stores group metadata and committed offsets.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The internal topic that stores transaction state.
pub(crate) const STATE_TOPIC: &str = "__transaction_state";
/// The coordinators' state topics, which are created on demand. They must stay compacted. Their partition count must
/// not change, because group ids and transactional ids are mapped to partitions by hash.
const INTERNAL_TOPICS: &[&str] = &[OFFSETS_TOPIC, STATE_TOPIC];
/// Prefixes reserved for taffrail's own directories and for Kafka's metadata log.
const RESERVED_PREFIXES: &[&str] = &["__taffrail_", "__cluster_metadata"];

/// Validates a cluster id. Kafka generates UUIDs, but accepts any text that fits on one line of `meta.properties`.
pub(crate) fn check_cluster_id(cluster_id: &str) -> std::result::Result<(), &'static str> {
    const MAX_LENGTH: usize = 255;
    if cluster_id.is_empty() {
        return Err("cluster id must not be empty");
    }
    if cluster_id.len() > MAX_LENGTH {
        return Err("cluster id must be at most 255 characters long");
    }
    if !cluster_id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("cluster id must be printable ASCII without spaces");
    }
    Ok(())
}

/// Returns `true` if `name` is one of the coordinators' state topics.
pub(crate) fn is_internal(name: &str) -> bool {
    INTERNAL_TOPICS.contains(&name)
}

/// Checks a topic name against Kafka's rules and the reserved prefixes.
pub(crate) fn check_allowed_topic_name(name: &str) -> std::result::Result<(), &'static str> {
    if RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Err("the prefixes __taffrail_ and __cluster_metadata are reserved");
    }
    check_topic_name(name)
}

/// Rejects the zero UUID, which means "no id" in Kafka.
pub(crate) fn check_topic_id(id: TopicId) -> std::result::Result<(), &'static str> {
    if id == TopicId([0; 16]) { Err("topic id must not be zero") } else { Ok(()) }
}

/// Checks that every platform can store a topic of this name. Existing topics are exempt.
pub(super) fn check_portable_topic_name(name: &str) -> std::result::Result<(), &'static str> {
    let lowercase = name.to_ascii_lowercase();
    check_allowed_topic_name(&lowercase)?;
    for &internal in INTERNAL_TOPICS {
        if name != internal && names_collide(name, internal) {
            return Err("the name collides with that of an internal topic");
        }
    }
    // A partition's directory is named `<topic>-<partition>`. Windows compares the part before the first dot with its
    // device names, so `con.x-0` is a device, but `con-0` is not.
    if let Some((stem, _)) = lowercase.split_once('.')
        && is_device_name(stem)
    {
        return Err("the part before the first dot is the name of a device on Windows; replace that dot with '-'");
    }
    Ok(())
}

fn is_device_name(lowercase: &str) -> bool {
    match lowercase.as_bytes() {
        b"aux" | b"con" | b"nul" | b"prn" => true,
        [b'c', b'o', b'm', number] | [b'l', b'p', b't', number] => number.is_ascii_digit(),
        _ => false,
    }
}

/// Returns `true` if the names differ at most in `.` and `_`, which Kafka's metric names treat alike, and in case,
/// which some file systems ignore.
pub(super) fn names_collide(left: &str, right: &str) -> bool {
    let normalize = |byte: u8| if byte == b'.' { b'_' } else { byte.to_ascii_lowercase() };
    left.len() == right.len() && left.bytes().map(normalize).eq(right.bytes().map(normalize))
}
