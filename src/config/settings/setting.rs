//! One row of the table of topic settings.

use std::ops::RangeInclusive;

use super::ParseResult;
use super::kafka_type::KafkaType;
use crate::config::{TopicConfig, invalid_setting};
use crate::error::Result;

/// Everything that the log, the server and the tools know about a topic setting. Each `const` method sets the field
/// of the same name.
pub(crate) struct Setting {
    pub(crate) key: &'static str,
    /// The type and range in Kafka, or `None` if Kafka has no such topic setting.
    pub(crate) kafka_type: Option<KafkaType>,
    /// The method of [`TopicConfig`] that sets it.
    pub(crate) rust_name: Option<&'static str>,
    /// The setting of a Kafka broker that holds its default.
    pub(crate) broker_key: Option<&'static str>,
    /// Returns the value, or `None` if it is unset or only Kafka clients can set it.
    pub(crate) format: fn(&TopicConfig) -> Option<String>,
    /// The value that Kafka shows where `format` returns `None`.
    pub(crate) unset: &'static str,
    /// Stores a value in its field. Changes nothing on failure.
    pub(super) parse: fn(&mut TopicConfig, &str) -> ParseResult<()>,
    /// Replaces a value that Kafka allows, but `parse` or validation would reject, with the valid value that behaves
    /// most like it. For example, a `segment.index.bytes` of 4 becomes 24. Other values are returned unchanged.
    pub(super) closest: fn(&str) -> String,
    pub(crate) support: Support,
    /// The values that a Kafka client may choose, if others could harm the server.
    pub(crate) client_range: Option<RangeInclusive<u64>>,
    /// Whether a Kafka client may change the setting for an internal topic. This is allowed only if no value can delete
    /// the coordinator's records, or make the coordinator's batches exceed a size limit.
    pub(crate) safe_for_internal_topics: bool,
}

/// Says who can choose a value other than the default. The string goes into the error for a caller who cannot, and says
/// what to do instead.
#[derive(Clone, Copy)]
pub(crate) enum Support {
    Everyone,
    /// Only Kafka clients can, not [`TopicConfig::set`]. Kafka's tools expect to be able to change the setting, and its
    /// value does not affect an application's results.
    KafkaClients(&'static str),
    Nobody(&'static str),
}

impl Setting {
    /// Starts the row of a setting that Kafka's topics do not have.
    pub(super) const fn own(key: &'static str) -> Self {
        Self {
            key,
            kafka_type: None,
            rust_name: None,
            broker_key: None,
            format: |_| None,
            unset: "",
            parse: |_, _| Ok(()),
            closest: str::to_owned,
            support: Support::Everyone,
            client_range: None,
            safe_for_internal_topics: false,
        }
    }

    /// Starts the row of a setting in Kafka's `LogConfig`.
    pub(super) const fn kafka(key: &'static str, kafka_type: KafkaType) -> Self {
        Self { kafka_type: Some(kafka_type), ..Self::own(key) }
    }

    pub(super) const fn rust_name(self, name: &'static str) -> Self {
        Self { rust_name: Some(name), ..self }
    }

    pub(super) const fn broker_key(self, key: &'static str) -> Self {
        Self { broker_key: Some(key), ..self }
    }

    pub(super) const fn format(self, format: fn(&TopicConfig) -> Option<String>) -> Self {
        Self { format, ..self }
    }

    pub(super) const fn unset(self, unset: &'static str) -> Self {
        Self { unset, ..self }
    }

    pub(super) const fn parse(self, parse: fn(&mut TopicConfig, &str) -> ParseResult<()>) -> Self {
        Self { parse, ..self }
    }

    pub(super) const fn closest(self, closest: fn(&str) -> String) -> Self {
        Self { closest, ..self }
    }

    pub(super) const fn support(self, support: Support) -> Self {
        Self { support, ..self }
    }

    pub(super) const fn client_range(self, range: RangeInclusive<u64>) -> Self {
        Self { client_range: Some(range), ..self }
    }

    pub(super) const fn safe_for_internal_topics(self) -> Self {
        Self { safe_for_internal_topics: true, ..self }
    }

    /// Returns the value in `config` as Kafka would show it.
    pub(crate) fn value_in(&self, config: &TopicConfig) -> String {
        (self.format)(config).unwrap_or_else(|| self.unset.to_owned())
    }

    pub(crate) fn built_in_default(&self) -> String {
        self.value_in(&TopicConfig::new())
    }

    /// Rejects any value but the built-in default, for the given reason.
    pub(crate) fn require_default(&self, value: &str, reason: &str) -> Result<()> {
        let default = self.built_in_default();
        if !value.trim().eq_ignore_ascii_case(&default) {
            return Err(invalid_setting(self.key, format!("only {default:?} is supported: {reason}")));
        }
        Ok(())
    }
}
