//! What a reader of the README expects a log to contain.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::{CleanupPolicy, Durability, Offset, Retention, TopicConfig};

pub(super) const DAY: Duration = Duration::from_secs(86_400);

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) topics: BTreeMap<&'static str, Topic>,
    /// Whether a consumer of the group that starts at the end has ever been opened.
    pub(super) has_latest_group: bool,
    /// The values of all records that were ever sent to this log, or to the log that it was restored from.
    pub(super) history: Vec<String>,
}

/// One call of a setter of `TopicConfig`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Setting {
    KeepForever,
    KeepDays(u32),
    KeepDaysOrUntilRead(u32, &'static str),
    Policy(CleanupPolicy),
    Durability(Durability),
    MaxMessageBytes(u32),
}

impl Setting {
    pub(super) fn to_config(self) -> TopicConfig {
        let config = TopicConfig::new();
        let keep = |days| Retention::forever().age(DAY * days);
        match self {
            Self::KeepForever => config.retention(Retention::forever()),
            Self::KeepDays(days) => config.retention(keep(days)),
            Self::KeepDaysOrUntilRead(days, group) => config.retention(keep(days).hold_for_groups([group], 1 << 30)),
            Self::Policy(policy) => config.cleanup_policy(policy),
            Self::Durability(durability) => config.durability(durability),
            Self::MaxMessageBytes(bytes) => config.max_message_bytes(bytes),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    max_age: Option<Duration>,
    held_group: Option<String>,
    pub(super) policy: CleanupPolicy,
    durability: Durability,
    max_message_bytes: u32,
}

impl Settings {
    pub(super) fn of(config: &TopicConfig) -> Self {
        Self {
            max_age: config.get_retention().get_age(),
            held_group: config.get_retention().get_held_groups().first().cloned(),
            policy: config.get_cleanup_policy(),
            durability: config.get_durability(),
            max_message_bytes: config.partition_config().get_max_message_bytes(),
        }
    }

    pub(super) fn apply(&mut self, setting: Setting) {
        match setting {
            Setting::KeepForever => self.max_age = None,
            Setting::KeepDays(days) => self.max_age = Some(DAY * days),
            Setting::KeepDaysOrUntilRead(days, group) => {
                self.max_age = Some(DAY * days);
                self.held_group = Some(group.to_owned());
            }
            Setting::Policy(policy) => self.policy = policy,
            Setting::Durability(durability) => self.durability = durability,
            Setting::MaxMessageBytes(bytes) => self.max_message_bytes = bytes,
        }
    }
}

#[derive(Clone)]
pub(super) struct Topic {
    pub(super) settings: Settings,
    /// The records of each partition, in order.
    pub(super) partitions: Vec<Vec<SentRecord>>,
    /// The committed place of each group in each partition.
    pub(super) groups: BTreeMap<&'static str, Vec<Place>>,
    /// Whether recovery has skipped offsets. A consumer before them gets an error once retention has passed them.
    pub(super) has_unused_offsets: bool,
    pub(super) has_grown: bool,
}

#[derive(Clone)]
pub(super) struct SentRecord {
    offset: Offset,
    key: String,
    value: String,
    day: u32,
    may_have_expired: bool,
    may_be_compacted: bool,
}

impl SentRecord {
    pub(super) const fn new(offset: Offset, key: String, value: String, day: u32) -> Self {
        Self { offset, key, value, day, may_have_expired: false, may_be_compacted: false }
    }
}

/// Where a consumer continues in a partition.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place {
    /// At the oldest record that retention has left.
    Beginning,
    /// At the record with this index.
    At(usize),
}

impl Place {
    const fn index(self) -> usize {
        match self {
            Self::Beginning => 0,
            Self::At(index) => index,
        }
    }
}

impl Topic {
    pub(super) fn new(partitions: u32, setting: Setting) -> Self {
        let mut settings = Settings {
            max_age: None,
            held_group: None,
            policy: CleanupPolicy::Delete,
            durability: Durability::Sync,
            max_message_bytes: 1_048_588,
        };
        settings.apply(setting);
        Self {
            settings,
            partitions: vec![Vec::new(); partitions as usize],
            groups: BTreeMap::new(),
            has_unused_offsets: false,
            has_grown: false,
        }
    }

    pub(super) fn partition_count(&self) -> u32 {
        self.partitions.len().try_into().unwrap()
    }

    /// A group that reads the topic expects all records of the new partition.
    pub(super) fn add_partition(&mut self) {
        self.has_grown = true;
        self.partitions.push(Vec::new());
        for places in self.groups.values_mut() {
            places.push(Place::Beginning);
        }
    }

    pub(super) fn beginning(&self) -> Vec<Place> {
        vec![Place::Beginning; self.partitions.len()]
    }

    pub(super) fn end(&self) -> Vec<Place> {
        self.partitions.iter().map(|records| Place::At(records.len())).collect()
    }

    /// Marks the records that the current settings allow the log to remove.
    pub(super) fn allow_cleanup(&mut self, today: u32) {
        for (partition, records) in self.partitions.iter_mut().enumerate() {
            let first_held = match &self.settings.held_group {
                Some(group) => self.groups.get(group.as_str()).map_or(0, |places| places[partition].index()),
                None => records.len(),
            };
            for index in 0..records.len() {
                let is_replaced = records[index + 1..].iter().any(|later| later.key == records[index].key);
                let record = &mut records[index];
                let is_old = self.settings.max_age.is_some_and(|age| DAY * (today - record.day) >= age);
                if self.settings.policy == CleanupPolicy::Compact {
                    record.may_be_compacted |= is_replaced;
                } else {
                    record.may_have_expired |= is_old && index < first_held;
                }
            }
        }
    }

    /// Returns whether a consumer at `places` has yet to receive a record that must exist.
    pub(super) fn has_unread_records(&self, places: &[Place]) -> bool {
        let mut unread = self.partitions.iter().zip(places).flat_map(|(records, place)| &records[place.index()..]);
        unread.any(|record| !record.may_have_expired && !record.may_be_compacted)
    }

    pub(super) fn may_have_expired(&self, partition: usize, place: Place) -> bool {
        let unread = &self.partitions[partition][place.index()..];
        self.has_unused_offsets || unread.iter().any(|record| record.may_have_expired)
    }

    pub(super) fn last_offset(&self, partition: u32) -> Option<Offset> {
        self.partitions[partition as usize].last().map(|record| record.offset)
    }

    /// Checks the next record that a consumer at `place` has received, and returns the place after it.
    pub(super) fn check_next(&self, partition: usize, place: Place, offset: Offset, value: Option<&str>) -> Place {
        let records = &self.partitions[partition];
        let index = records.iter().position(|record| record.offset == offset && Some(&*record.value) == value);
        let index = index.expect("a record was never sent");
        assert!(index >= place.index(), "records were repeated: got {index} at {place:?}");
        for skipped in &records[place.index()..index] {
            let is_before_beginning = skipped.may_have_expired && matches!(place, Place::Beginning);
            assert!(is_before_beginning || skipped.may_be_compacted, "records were skipped: got {index} at {place:?}");
        }
        Place::At(index + 1)
    }
}
