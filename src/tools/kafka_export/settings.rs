//! Converts a topic's configuration to Kafka's settings.
//!
//! Default values are included, because the broker's `server.properties` may have other defaults.

use std::ops::RangeInclusive;

use crate::config::settings::kafka_type::KafkaType;
use crate::config::settings::setting::Setting;
use crate::config::settings::table::SETTINGS;
use crate::config::{Durability, TopicConfig};
use crate::error::{Error, Result};
use crate::metadata::state_machine::TopicImage;
use crate::tools::kafka_import::SkippedSetting;
use crate::util::collections::SortedMap;

/// Maps the names of Kafka's topic settings to their values.
pub(super) type Settings = SortedMap<&'static str, String>;

const TIME_INDEX_ENTRY_BYTES: u64 = 12;

/// Rejects a topic that would lose a guarantee on `replicas` brokers.
pub(super) fn check(topic: &TopicImage, replicas: usize) -> Result<()> {
    let name = &topic.name;
    let config = &topic.config;
    if !config.partition.retention.held_groups.is_empty() {
        let reason = format!("Kafka would delete unread records of {name}; remove the hold first");
        return Err(Error::InvalidConfig { setting: "taffrail.hold.groups", reason });
    }
    if let Some(min) = config.min_insync_replicas
        && min as usize > replicas
    {
        let reason = format!("{name} needs {min} replicas, but would have {replicas}; add followers");
        return Err(Error::InvalidConfig { setting: "min.insync.replicas", reason });
    }
    Ok(())
}

/// Returns the settings of `topic` on `replicas` brokers. Adds an entry to `skipped` for each setting that has to be
/// dropped or adjusted for Kafka.
///
/// `index_entries` is the most entries that Kafka may need to index one of the topic's segments.
pub(super) fn convert(
    topic: &TopicImage,
    replicas: usize,
    index_entries: u64,
    skipped: &mut Vec<SkippedSetting>,
) -> Settings {
    let mut settings = Settings::new();
    set_default_min_isr(&mut settings, replicas);
    for setting in SETTINGS {
        let name = setting.key;
        let Some(value) = (setting.format)(&topic.config) else { continue };
        let mut skip = |reason: String| {
            skipped.push(SkippedSetting {
                topic: topic.name.clone(),
                name: name.to_owned(),
                value: Some(value.clone()),
                reason,
            });
        };
        let differs_from_default = value != setting.built_in_default();
        if TopicConfig::is_tiering_key(name) {
            if differs_from_default {
                skip("all records are exported to the broker's disk".to_owned());
            }
        } else if setting.kafka_type.is_none() {
            // The durability is not reported, because it is converted to `flush.messages` below.
            if differs_from_default && name != "taffrail.durability" {
                skip("Kafka has no such topic setting".to_owned());
            }
        } else if name == "delete.retention.ms" && topic.config.partition.tombstone_retention().is_none() {
            // Kafka adds this value to the current time, so the largest one would overflow.
            settings.insert(name, (i64::MAX / 2).to_string());
        } else if let Some(range) = allowed_range(setting, index_entries)
            && let Ok(number) = value.parse::<i128>()
            && !range.contains(&number)
        {
            let closest = number.min(*range.end()).max(*range.start());
            skip(format!("using {closest}, the closest value that works in Kafka"));
            settings.insert(name, closest.to_string());
        } else {
            settings.insert(name, value);
        }
    }
    if topic.config.partition.durability == Durability::Sync {
        settings.insert("flush.messages", "1".to_owned());
    }
    settings
}

/// Returns the settings that Kafka gives to `__consumer_offsets` and `__transaction_state`.
pub(super) fn for_internal_topic(replicas: usize) -> Settings {
    let fixed = [
        ("cleanup.policy", "compact"),
        ("compression.type", "producer"),
        ("segment.bytes", "104857600"),
        ("unclean.leader.election.enable", "false"),
    ];
    let mut settings: Settings = fixed.into_iter().map(|(name, value)| (name, value.to_owned())).collect();
    set_default_min_isr(&mut settings, replicas);
    settings
}

fn set_default_min_isr(settings: &mut Settings, replicas: usize) {
    if replicas >= 3 {
        settings.insert("min.insync.replicas", "2".to_owned());
    }
}

/// Returns the values that Kafka allows, if the setting is an integer. A broker does not start with any other value.
fn allowed_range(setting: &Setting, index_entries: u64) -> Option<RangeInclusive<i128>> {
    let Some(KafkaType::Int(range) | KafkaType::Long(range)) = &setting.kafka_type else { return None };
    let min = match setting.key {
        // Kafka fails if an index overflows while it is rebuilt. The time index reserves its last entry.
        "segment.index.bytes" => i128::from((index_entries + 2) * TIME_INDEX_ENTRY_BYTES),
        _ => i128::from(*range.start()),
    };
    Some(min..=i128::from(*range.end()))
}
