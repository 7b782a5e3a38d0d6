//! The flags that change the settings of a topic, and the output of settings.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use taffrail::TopicConfig;
use taffrail::config::TimestampType;
use taffrail::tools::SkippedSetting;

use crate::Result;
use crate::arguments::quantity::{is_unlimited, parse_duration, parse_size};
use crate::output::Output;

#[derive(Debug, clap::Args)]
pub(crate) struct Settings {
    /// The maximum age of records, such as 12h, 7d or unlimited (retention.ms)
    #[arg(long, value_name = "AGE", value_parser = parse_retention, allow_negative_numbers = true)]
    retention: Option<String>,
    /// The size that each partition keeps, such as 500MiB or unlimited (retention.bytes)
    #[arg(long, value_name = "SIZE", value_parser = parse_retention_size, allow_negative_numbers = true)]
    retention_size: Option<String>,
    /// Any setting by its Kafka name, such as cleanup.policy=compact or segment.ms=1d; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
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

fn parse_retention(text: &str) -> Result<String> {
    to_millis("retention.ms", text)
}

fn parse_retention_size(text: &str) -> Result<String> {
    to_bytes("retention.bytes", text)
}

/// Parses `NAME=VALUE`, and returns both in Kafka's spelling, because a server accepts no other.
fn parse_setting(text: &str) -> Result<(String, String)> {
    let (name, value) = parse_pair(text)?;
    let (name, value) = (name.trim().to_ascii_lowercase(), value.trim());
    let is_integer = value.parse::<i128>().is_ok();
    let value = match name.as_str() {
        // Kafka's tools take a list in brackets.
        "cleanup.policy" => value.trim_matches(['[', ']']).to_ascii_lowercase(),
        "compression.type" => value.to_ascii_lowercase(),
        "message.timestamp.type" => value.parse::<TimestampType>()?.to_string(),
        "taffrail.hold.groups" => trim_group_names(value),
        _ if is_integer => value.to_owned(),
        _ if name.split('.').any(|word| word == "ms") => to_millis(&name, value)?,
        _ if name.split('.').any(|word| word == "bytes") => to_bytes(&name, value)?,
        _ => value.to_owned(),
    };
    Ok((name, value))
}

/// Removes the spaces around the commas of a list. A comma after a backslash is part of a name.
fn trim_group_names(list: &str) -> String {
    let mut trimmed = String::new();
    for part in list.split_inclusive(',') {
        let part = if trimmed.ends_with(r"\,") { part } else { part.trim_start() };
        match part.strip_suffix(',') {
            Some(name) => trimmed.extend([name.trim_end(), ","]),
            None => trimmed.push_str(part),
        }
    }
    trimmed
}

/// Converts a duration such as `7d` to a value for the setting `name`.
fn to_millis(name: &str, text: &str) -> Result<String> {
    Ok(if is_unlimited(text) { unlimited_value(name) } else { parse_duration(text)?.as_millis().to_string() })
}

/// Converts a size such as `500MiB` to a value for the setting `name`.
fn to_bytes(name: &str, text: &str) -> Result<String> {
    Ok(if is_unlimited(text) { unlimited_value(name) } else { parse_size(text)?.to_string() })
}

/// Returns Kafka's way to say that the setting `name` has no limit.
fn unlimited_value(name: &str) -> String {
    let is_retention = name.trim_start_matches("local.").starts_with("retention.");
    if is_retention { "-1".to_owned() } else { i64::MAX.to_string() }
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
