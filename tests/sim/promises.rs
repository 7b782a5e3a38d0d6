//! What the configuration of a topic promises. Only the settings that it names are read, so that the model does not
//! learn the defaults from the library.

use std::time::Duration;

use taffrail::TopicConfig;

#[derive(Clone, Copy, Debug)]
pub(super) struct Promises {
    /// Whether a standalone log syncs a record before it acknowledges or exposes the record.
    pub(super) syncs: bool,
    /// The age that a record must reach before retention deletes it.
    pub(super) age: Option<Duration>,
    /// The size that a partition must exceed before retention deletes younger records.
    pub(super) bytes: Option<u64>,
    /// The time after which compaction may remove a tombstone.
    pub(super) tombstone_limit: Option<Duration>,
}

impl Promises {
    pub(super) fn of(config: &TopicConfig) -> Self {
        let settings = config.settings();
        let named = |key: &str| settings.iter().find(|(other, _)| *other == key).map(|(_, value)| value.as_str());
        // The value -1 stands for no limit.
        let limit = |key: &str| named(key)?.parse::<u64>().ok();
        let deletes = config.get_cleanup_policy().deletes();
        Self {
            syncs: named("taffrail.durability") != Some("os"),
            age: limit("retention.ms").filter(|_| deletes).map(Duration::from_millis),
            bytes: limit("retention.bytes").filter(|_| deletes),
            tombstone_limit: limit("delete.retention.ms").map(Duration::from_millis),
        }
    }
}
