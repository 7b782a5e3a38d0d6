//! Rewords the library's error messages for clients, who know Kafka's settings but not this crate's API.
//!
//! This relies on two conventions: a message puts Rust names in backticks, and gives its advice after a semicolon.

/// Names in the Rust API, each with the name that clients know.
const NAMES: &[(&str, &str)] = &[
    ("GroupConfig::max_members", "group.max.size"),
    ("Log::close", "the server"),
    ("buffer_memory", "buffer.memory"),
    ("checkpoint_interval", "taffrail.checkpoint.interval.ms"),
    ("delete_retention", "delete.retention.ms"),
    ("delivery_timeout", "delivery.timeout.ms"),
    ("flush_interval", "taffrail.flush.interval.ms"),
    ("high_watermark_mode", "taffrail.commits"),
    ("index_idle_timeout", "taffrail.idle.after.ms"),
    ("local_retention_age", "local.retention.ms"),
    ("local_retention_bytes", "local.retention.bytes"),
    ("max_compaction_lag", "max.compaction.lag.ms"),
    ("max_decompressed_bytes", "taffrail.decompressed.bytes.max"),
    ("max_held_bytes", "taffrail.hold.bytes.max"),
    ("max_message_bytes", "max.message.bytes"),
    ("max_poll_interval", "max.poll.interval.ms"),
    ("max_segment_age", "segment.ms"),
    ("max_timestamp_after", "message.timestamp.after.max.ms"),
    ("max_timestamp_before", "message.timestamp.before.max.ms"),
    ("min_cleanable_dirty_ratio", "min.cleanable.dirty.ratio"),
    ("min_compaction_lag", "min.compaction.lag.ms"),
    ("min_insync_replicas", "min.insync.replicas"),
    ("partitions", "num.partitions"),
    ("producer_id_expiration", "producer.id.expiration.ms"),
    ("remote_storage", "remote.storage.enable"),
    ("replication_factor", "replication.factor"),
    ("segment_bytes", "segment.bytes"),
    ("segment_index_bytes", "segment.index.bytes"),
    ("session_timeout", "session.timeout.ms"),
    ("timestamp_type", "message.timestamp.type"),
    ("transaction_timeout", "transaction.timeout.ms"),
    ("upload_interval", "remote.upload.interval.ms"),
];

/// Replaces the Rust names in `message`, and removes the advice that only a Rust program can follow.
pub(super) fn for_clients(message: &str) -> String {
    let mut clauses = Vec::new();
    for clause in message.split("; ") {
        let is_advice = !clauses.is_empty();
        if !is_advice || !needs_rust(clause) {
            clauses.push(replace_names(clause));
        }
    }
    clauses.join("; ")
}

/// Returns the name that clients know. If there is none, turns `Type::some_method` into `some method`.
pub(super) fn name(rust_name: &str) -> String {
    if let Some(known) = known_name(rust_name) {
        return known.to_owned();
    }
    let mut words = String::new();
    for character in rust_name.rsplit("::").next().unwrap_or_default().chars() {
        if character.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(character.to_ascii_lowercase());
    }
    words.replace('_', " ")
}

fn known_name(rust_name: &str) -> Option<&'static str> {
    NAMES.iter().find(|(other, _)| *other == rust_name).map(|(_, known)| *known)
}

fn needs_rust(clause: &str) -> bool {
    let mut in_backticks = clause.split('`').skip(1).step_by(2);
    clause.contains("call `") || in_backticks.any(|text| is_rust_name(text) && known_name(text).is_none())
}

fn replace_names(clause: &str) -> String {
    let mut replaced = String::new();
    let mut rest = clause;
    while let Some((before, tail)) = rest.split_once('`')
        && let Some((text, after)) = tail.split_once('`')
    {
        replaced.push_str(before);
        if is_rust_name(text) {
            replaced.push_str(&name(text));
        } else {
            replaced.extend(["`", text, "`"]);
        }
        rest = after;
    }
    replaced + rest
}

/// Returns `false` for the other things in backticks: commands, files and Cargo features.
fn is_rust_name(text: &str) -> bool {
    let is_path = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b':'));
    let is_plain_word = text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    is_path && !is_plain_word
}

#[cfg(test)]
mod tests {
    use regex_lite::Regex;

    use super::*;

    /// The messages of all error variants, and the reasons for which settings, batches and reassignments are rejected.
    const SOURCES: &[&str] = &[
        include_str!("../../config/mod.rs"),
        include_str!("../../config/retention.rs"),
        include_str!("../../config/topic.rs"),
        include_str!("../../error/cluster.rs"),
        include_str!("../../error/data.rs"),
        include_str!("../../error/group.rs"),
        include_str!("../../error/mod.rs"),
        include_str!("../../error/protocol.rs"),
        include_str!("../../error/request.rs"),
        include_str!("../../error/tier.rs"),
        include_str!("../../error/transaction.rs"),
        include_str!("../../log/metadata/state_machine/reassignment.rs"),
        include_str!("../../log/metadata/state_machine/replicated_topics.rs"),
        include_str!("../../partition/settings.rs"),
    ];

    #[test]
    fn no_message_keeps_a_rust_name() {
        let documentation = Regex::new(r"(?m)^ *//.*|doc = .*").unwrap();
        let literal = Regex::new(r#"(?s)"(?:[^"\\]|\\.)*""#).unwrap();
        let placeholder_or_line_break = Regex::new(r"\{[^}]*\}|\\\r?\n *").unwrap();
        let rust_name = Regex::new("::|[ `(][a-z]+_[a-z]|`[A-Z]|call `").unwrap();
        for source in SOURCES {
            let code = documentation.replace_all(source.split("mod tests {").next().unwrap(), "");
            for found in literal.find_iter(&code) {
                let message = for_clients(&placeholder_or_line_break.replace_all(found.as_str(), ""));
                assert!(!rust_name.is_match(&message), "{message}");
            }
        }
    }

    #[test]
    fn only_rust_names_are_changed() {
        for (message, expected) in [
            ("below `min_insync_replicas` (2); lower that", "below min.insync.replicas (2); lower that"),
            ("it is a voter; call `remove_voter` first", "it is a voter"),
            ("a `RetentionPin` holds it", "a retention pin holds it"),
            ("segment_bytes-0 failed; enable `lz4` or `", "segment_bytes-0 failed; enable `lz4` or `"),
        ] {
            assert_eq!(for_clients(message), expected);
        }
    }
}
