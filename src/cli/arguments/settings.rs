//! The flags that change the settings of a topic.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use serde_json::{Value, json};
use taffrail::TopicConfig;
use taffrail::tools::SkippedSetting;

use crate::Result;
use crate::arguments::duration::parse_duration;
use crate::output::Output;

/// Kafka's value for unlimited retention.
const UNLIMITED: &str = "-1";

#[derive(Debug, clap::Args)]
pub(crate) struct Settings {
    /// The maximum age of records, such as 12h, 7d or unlimited (retention.ms)
    #[arg(long, value_name = "AGE", value_parser = parse_age, allow_negative_numbers = true)]
    retention: Option<String>,
    /// The size that each partition keeps, such as 500MiB or unlimited (retention.bytes)
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_size: Option<String>,
    /// Any setting by its Kafka name, such as cleanup.policy=compact; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    set: Vec<(String, String)>,
}

impl Settings {
    pub(crate) fn is_empty(&self) -> bool {
        self.pairs().is_empty()
    }

    pub(crate) fn apply(&self, config: TopicConfig) -> Result<TopicConfig> {
        let pairs = self.pairs();
        let mut names = BTreeSet::new();
        for &(name, _) in &pairs {
            let is_new = names.insert(name);
            if !is_new {
                return Err(format!("{name} is specified twice").into());
            }
        }
        Ok(config.set_all(pairs)?)
    }

    /// Returns the Kafka name and the value of each setting that was specified.
    pub(crate) fn pairs(&self) -> Vec<(&str, &str)> {
        let mut pairs = Vec::new();
        if let Some(millis) = &self.retention {
            pairs.push(("retention.ms", millis.as_str()));
        }
        if let Some(bytes) = &self.retention_size {
            pairs.push(("retention.bytes", bytes.as_str()));
        }
        for (name, value) in &self.set {
            pairs.push((name.as_str(), value.as_str()));
        }
        pairs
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
    if text == "unlimited" || text == UNLIMITED {
        return Ok(UNLIMITED.to_owned());
    }
    let age = parse_duration(text)?;
    Ok(age.as_millis().to_string())
}

/// Converts a size such as `500MiB` to a value for `retention.bytes`.
fn parse_size(text: &str) -> Result<String> {
    if text == "unlimited" {
        return Ok(UNLIMITED.to_owned());
    }
    // Require a leading digit. `ByteSize` would parse a negative size as zero, which deletes every record.
    let starts_with_digit = text.starts_with(|first: char| first.is_ascii_digit());
    match text.parse::<ByteSize>() {
        Ok(ByteSize(bytes)) if starts_with_digit => Ok(bytes.to_string()),
        _ => Err("expected a size such as 500MiB, or unlimited".into()),
    }
}

/// Prints the settings that an import or an export could not carry over.
pub(crate) fn print_skipped(skipped: &[SkippedSetting], out: Output) -> Result<()> {
    for SkippedSetting { topic, name, value, reason, .. } in skipped {
        match value {
            Some(value) => out.text(format_args!("skipped setting: {topic}: {name}={value}: {reason}"))?,
            None => out.text(format_args!("skipped setting: {topic}: {name}: {reason}"))?,
        }
    }
    Ok(())
}

pub(crate) fn skipped_to_json(skipped: &[SkippedSetting]) -> Value {
    skipped.iter().map(skipped_setting_to_json).collect()
}

fn skipped_setting_to_json(setting: &SkippedSetting) -> Value {
    let SkippedSetting { topic, name, value, reason, .. } = setting;
    json!({"topic": topic, "name": name, "value": value, "reason": reason})
}
