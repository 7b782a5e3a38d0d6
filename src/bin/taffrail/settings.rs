//! The flags that change the settings of a topic.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use serde_json::{Value, json};
use taffrail::TopicConfig;
use taffrail::admin::SkippedSetting;

use crate::Result;
use crate::output::Output;

/// Kafka's value for unlimited retention.
const UNLIMITED: &str = "-1";

#[derive(Debug, clap::Args)]
pub(crate) struct Settings {
    /// How long records are kept, such as 12h, 7d or unlimited (retention.ms)
    #[arg(long, value_name = "AGE", value_parser = parse_age, allow_negative_numbers = true)]
    retention: Option<String>,
    /// How much each partition keeps, such as 500MiB or unlimited (retention.bytes)
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_size: Option<String>,
    /// Any setting by its Kafka name, such as cleanup.policy=compact; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    set: Vec<(String, String)>,
}

impl Settings {
    pub(crate) fn is_empty(&self) -> bool {
        self.pairs().next().is_none()
    }

    pub(crate) fn apply(&self, config: TopicConfig) -> Result<TopicConfig> {
        let mut names = BTreeSet::new();
        if let Some((name, _)) = self.pairs().find(|(name, _)| !names.insert(*name)) {
            return Err(format!("{name} is specified twice").into());
        }
        Ok(config.set_all(self.pairs())?)
    }

    fn pairs(&self) -> impl Iterator<Item = (&str, &String)> {
        let age = self.retention.iter().map(|millis| ("retention.ms", millis));
        let size = self.retention_size.iter().map(|bytes| ("retention.bytes", bytes));
        age.chain(size).chain(self.set.iter().map(|(name, value)| (name.as_str(), value)))
    }
}

/// Returns the settings that differ from the defaults as a JSON object.
pub(crate) fn to_json(config: &TopicConfig) -> Value {
    config.settings().into_iter().collect()
}

pub(crate) fn parse_pair(text: &str) -> Result<(String, String)> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Converts an age such as `7d` to a value for `retention.ms`.
fn parse_age(text: &str) -> Result<String> {
    Ok(if text == "unlimited" || text == UNLIMITED {
        UNLIMITED.to_owned()
    } else {
        humantime::parse_duration(text)?.as_millis().to_string()
    })
}

/// Converts a size such as `500MiB` to a value for `retention.bytes`.
fn parse_size(text: &str) -> Result<String> {
    if text == "unlimited" {
        return Ok(UNLIMITED.to_owned());
    }
    // Require a leading digit. `ByteSize` would parse a negative size as zero, which deletes every record.
    let size = text.parse::<ByteSize>().ok().filter(|_| text.starts_with(|first: char| first.is_ascii_digit()));
    Ok(size.ok_or("expected a size such as 500MiB, or unlimited")?.0.to_string())
}

/// Prints the settings that an import or an export could not carry over.
pub(crate) fn print_skipped(skipped: &[SkippedSetting], out: Output) -> Result<()> {
    for SkippedSetting { topic, name, value, reason, .. } in skipped {
        let value = value.as_ref().map_or(String::new(), |value| format!("={value}"));
        out.text(format_args!("skipped setting: {topic}: {name}{value}: {reason}"))?;
    }
    Ok(())
}

pub(crate) fn skipped_to_json(skipped: &[SkippedSetting]) -> Value {
    let to_json = |setting: &SkippedSetting| {
        let SkippedSetting { topic, name, value, reason, .. } = setting;
        json!({"topic": topic, "name": name, "value": value, "reason": reason})
    };
    skipped.iter().map(to_json).collect()
}
