//! Pairs of topic settings, for checking that one setting never changes another.

use taffrail::TopicConfig;

/// A value other than the default for each setting that a standalone log can store. The values do not conflict.
pub const CHANGES: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("cleanup.policy", "compact,delete"),
    ("compression.type", "uncompressed"),
    ("delete.retention.ms", "1001"),
    ("file.delete.delay.ms", "1002"),
    ("flush.messages", "1003"),
    ("flush.ms", "1004"),
    ("index.interval.bytes", "1005"),
    ("max.compaction.lag.ms", "2000"),
    ("max.message.bytes", "1006"),
    ("message.timestamp.after.max.ms", "1007"),
    ("message.timestamp.before.max.ms", "1008"),
    ("message.timestamp.type", "LogAppendTime"),
    ("min.cleanable.dirty.ratio", "0.25"),
    ("min.compaction.lag.ms", "1009"),
    ("min.insync.replicas", "1"),
    ("producer.id.expiration.ms", "1010"),
    ("retention.bytes", "1011"),
    ("retention.ms", "604800000"),
    ("retention.ms", "31536000000"),
    ("segment.bytes", "2001012"),
    ("segment.index.bytes", "1013"),
    ("segment.ms", "1014"),
    ("taffrail.checkpoint.interval.ms", "1015"),
    ("taffrail.decompressed.bytes.max", "1016"),
    ("taffrail.durability", "auto"),
    ("taffrail.flush.interval.ms", "1017"),
    ("taffrail.idle.after.ms", "1018"),
    ("unclean.leader.election.enable", "true"),
];

/// Returns a configuration that resets all settings of [`CHANGES`].
pub fn reset_all() -> TopicConfig {
    let mut config = TopicConfig::new();
    for (key, _) in CHANGES {
        config = config.reset(key).unwrap();
    }
    config
}

/// Returns every pair of [`CHANGES`] with different keys, in both orders.
pub fn pairs_of_changes() -> Vec<[(&'static str, &'static str); 2]> {
    let mut pairs = Vec::new();
    for first in CHANGES {
        for second in CHANGES {
            if first.0 != second.0 {
                pairs.push([*first, *second]);
            }
        }
    }
    pairs
}

/// Formats settings as `key=value`, sorted.
pub fn sorted_text(settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Vec<String> {
    let mut text = Vec::new();
    for (key, value) in settings {
        text.push(format!("{}={}", key.as_ref(), value.as_ref()));
    }
    text.sort();
    text
}
