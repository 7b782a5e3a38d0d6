//! Applies settings that are given as text, with Kafka's property names as keys.
//!
//! The settings of topics are the rows in [`table`]. Producers and consumers each have a table of [`Setter`]s, and a
//! table of the Kafka properties that are [`Unsupported`]. A [`Lookup`] searches such tables for one key. No value is
//! silently ignored: an unsupported property is accepted with at most one value, usually Kafka's default.

mod changes;
mod former_defaults;
pub(crate) mod kafka_type;
mod protection;
#[cfg(feature = "serde")]
mod serialization;
pub(crate) mod setting;
mod stored;
pub(crate) mod table;
#[cfg(test)]
pub(crate) mod tests;
mod tiering;
mod topic;

use std::num::{IntErrorKind, ParseIntError};
use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, Result};

pub(crate) use protection::Protection;
#[cfg(feature = "serde")]
pub use serialization::Settings;
pub(crate) use stored::StoredTopicConfig;
pub use topic::ConfigDifference;

/// The result of parsing a value. The error describes what is wrong with the value.
pub(crate) type ParseResult<T> = std::result::Result<T, String>;

/// A key, and a function that parses its value and stores it in a `T`.
pub(crate) type Setter<T> = (&'static str, fn(&mut T, &str) -> ParseResult<()>);

/// Kafka properties that have no equivalent, all for the same reason.
pub(crate) struct Unsupported {
    /// Each key, with the only value that is accepted, if any. A key that ends in a dot stands for all keys with that
    /// prefix.
    pub(crate) keys: &'static [(&'static str, Option<&'static str>)],
    /// Why other values are rejected, and what to use instead.
    pub(crate) reason: &'static str,
}

/// The unsupported compression level properties of Kafka's producer.
pub(crate) const COMPRESSION_LEVELS: &[Unsupported] = &[Unsupported {
    keys: &[
        ("compression.gzip.level", Some("-1")),
        ("compression.lz4.level", Some("9")),
        ("compression.zstd.level", Some("3")),
    ],
    reason: NO_COMPRESSION_LEVELS,
}];

const NO_COMPRESSION_LEVELS: &str =
    "each codec uses its default level; choose between speed and size with compression.type";

/// The unsupported properties that both producers and consumers have in Kafka.
pub(crate) const COMMON_CLIENT_PROPERTIES: &[Unsupported] = &[
    Unsupported {
        keys: &[
            ("bootstrap.servers", None),
            ("bootstrap.resolve.timeout.ms", Some("0")),
            ("client.dns.lookup", Some("use_all_dns_ips")),
            ("connections.max.idle.ms", Some("540000")),
            ("reconnect.backoff.ms", Some("50")),
            ("reconnect.backoff.max.ms", Some("1000")),
            ("send.buffer.bytes", Some("131072")),
            ("socket.connection.setup.timeout.ms", Some("10000")),
            ("socket.connection.setup.timeout.max.ms", Some("30000")),
            ("security.protocol", Some("PLAINTEXT")),
            ("security.providers", None),
            ("ssl.", None),
            ("sasl.", None),
        ],
        reason: NO_CONNECTIONS,
    },
    Unsupported {
        keys: &[
            ("request.timeout.ms", Some("30000")),
            ("default.api.timeout.ms", Some("60000")),
            ("retry.backoff.ms", Some("100")),
            ("retry.backoff.max.ms", Some("1000")),
        ],
        reason: "all clients of a log share its timeouts and its backoff; set them in ClusterConfig",
    },
    Unsupported {
        keys: &[
            ("metadata.max.age.ms", Some("300000")),
            ("metadata.max.idle.ms", Some("300000")),
            ("metadata.cluster.check.enable", Some("true")),
            ("metadata.recovery.strategy", Some("rebootstrap")),
            ("metadata.recovery.rebootstrap.trigger.ms", Some("300000")),
        ],
        reason: "clients use the metadata of their log, which keeps it up to date; remove the setting",
    },
    Unsupported {
        keys: &[
            ("enable.metrics.push", Some("false")),
            ("metric.reporters", Some("")),
            ("metrics.num.samples", Some("2")),
            ("metrics.recording.level", Some("INFO")),
            ("metrics.sample.window.ms", Some("30000")),
        ],
        reason: "clients report no metrics of their own; use Log::stats or the metrics feature",
    },
    Unsupported {
        keys: &[
            ("key.serializer", None),
            ("value.serializer", None),
            ("key.deserializer", None),
            ("value.deserializer", None),
            ("interceptor.classes", Some("")),
            ("config.providers", Some("")),
        ],
        reason: "clients load no plugins, and keys and values are bytes; do this work in the application",
    },
];

/// Another name for a property, followed by the property's own name.
pub(crate) type Alias = (&'static str, &'static str);

/// The reason given for rejecting a client's network properties.
pub(crate) const NO_CONNECTIONS: &str = "clients run inside the log's process and have no connections of their own; \
                                         to connect several logs, pass a Transport to LogBuilder::cluster";

/// Kafka's value for an unlimited duration or count.
const UNLIMITED: i64 = i64::MAX;

const BOOLEAN: &[(&str, bool)] = &[("true", true), ("false", false)];

/// A search for one key in several tables. The first table that has the key decides the outcome.
#[must_use]
pub(crate) struct Lookup<'a> {
    /// The kind of object being configured, such as "topic".
    kind: &'static str,
    key: &'a str,
    value: &'a str,
    outcome: Option<Result<()>>,
    /// The keys to suggest if `key` is unknown: those with a setter in the tables that were searched. Unsupported keys
    /// are not suggested, because the caller's value would probably be rejected for them.
    valid_keys: Vec<&'static str>,
}

impl<'a> Lookup<'a> {
    pub(crate) const fn new(kind: &'static str, key: &'a str, value: &'a str) -> Self {
        Self { kind, key: key.trim_ascii(), value, outcome: None, valid_keys: Vec::new() }
    }

    /// Replaces the key if `table` lists it as another name of a property. Call this before searching any table.
    pub(crate) fn aliases(mut self, table: &[Alias]) -> Self {
        if let Some((_, property)) = table.iter().find(|(alias, _)| *alias == self.key) {
            self.key = property;
        }
        self
    }

    /// Applies the value to `target` if `table` has the key.
    pub(crate) fn setters<T>(mut self, table: impl IntoIterator<Item = Setter<T>>, target: &mut T) -> Self {
        for (key, setter) in table {
            self.valid_keys.push(key);
            if self.outcome.is_none() && key == self.key {
                let result = setter(target, self.value);
                self.outcome = Some(result.map_err(|reason| Error::InvalidConfig { setting: key, reason }));
            }
        }
        self
    }

    /// If `table` has the key, rejects the value unless it is the one that the table accepts.
    pub(crate) fn unsupported(mut self, table: &[Unsupported]) -> Self {
        for Unsupported { keys, reason } in table {
            for &(key, accepted) in *keys {
                let is_match = if key.ends_with('.') { self.key.starts_with(key) } else { key == self.key };
                if self.outcome.is_some() || !is_match {
                    continue;
                }
                // The value is not repeated in the error, because it may be a password.
                let result = match accepted {
                    Some(accepted) if accepted.eq_ignore_ascii_case(self.value.trim()) => Ok(()),
                    Some(accepted) => Err(format!("only {accepted:?} is supported: {reason}")),
                    None => Err(format!("not supported: {reason}")),
                };
                let setting = key.trim_end_matches('.');
                self.outcome = Some(result.map_err(|reason| Error::InvalidConfig { setting, reason }));
            }
        }
        self
    }

    /// Returns the outcome, or an error that names the closest valid key if no table had the key.
    pub(crate) fn finish(self) -> Result<()> {
        self.outcome.unwrap_or_else(|| Err(unknown_setting(self.kind, self.key, &self.valid_keys)))
    }
}

/// Returns an error that names the valid key that is most similar to `key`.
fn unknown_setting(kind: &'static str, key: &str, valid_keys: &[&'static str]) -> Error {
    let normalized = key.to_ascii_lowercase().replace(['_', '-'], ".");
    let closest = closest_name(&normalized, valid_keys.iter().copied()).unwrap_or_default();
    Error::UnknownSetting { kind, name: key.to_owned(), closest }
}

/// Returns the candidate that is most similar to `name`. The first one wins a tie.
pub(crate) fn closest_name<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut closest = None;
    let mut best_score = f64::NEG_INFINITY;
    for candidate in candidates {
        let score = similarity(name, candidate);
        if score > best_score {
            closest = Some(candidate);
            best_score = score;
        }
    }
    closest
}

/// Scores how similar `key` is to `valid_key`. Shared pairs of letters detect missing and reordered words, and the edit
/// distance detects typos in short keys.
fn similarity(key: &str, valid_key: &str) -> f64 {
    // The key may come from a file or another node, so truncate it to bound the cost of the comparison.
    let key = &key[..key.floor_char_boundary(100)];
    strsim::sorensen_dice(key, valid_key).max(strsim::normalized_damerau_levenshtein(key, valid_key))
}

/// Stores `value` in `field`, unless it is an error.
pub(crate) fn set<T>(field: &mut T, value: ParseResult<T>) -> ParseResult<()> {
    *field = value?;
    Ok(())
}

pub(crate) fn parse_enum<T: Copy>(variants: &[(&'static str, T)], text: &str) -> ParseResult<T> {
    let mut names = Vec::new();
    for &(name, value) in variants {
        if name.eq_ignore_ascii_case(text.trim()) {
            return Ok(value);
        }
        names.push(name);
    }
    Err(format!("expected one of {names:?}, got {text:?}"))
}

/// Parses `true` or `false`. Like Kafka, this ignores case.
pub(crate) fn parse_bool(text: &str) -> ParseResult<bool> {
    parse_enum(BOOLEAN, text)
}

pub(crate) fn parse_number<T: FromStr<Err = ParseIntError>>(text: &str, unit: &str) -> ParseResult<T> {
    text.trim().parse().map_err(|error: ParseIntError| match error.kind() {
        IntErrorKind::PosOverflow => format!("{text} {unit} is too large"),
        _ => format!("expected a number of {unit}, got {text:?}"),
    })
}

/// Parses a non-negative integer, or returns `None` for the sentinel `unlimited`.
fn parse_limit(text: &str, unit: &str, unlimited: i64) -> ParseResult<Option<u64>> {
    match text.trim().parse::<i64>() {
        Ok(value) if value == unlimited => Ok(None),
        Ok(value @ 0..) => Ok(Some(value.cast_unsigned())),
        _ => Err(format!("expected a number of {unit}, or {unlimited} for unlimited, got {text:?}")),
    }
}

fn parse_duration_limit(text: &str) -> ParseResult<Option<Duration>> {
    let millis = parse_limit(text, "milliseconds", UNLIMITED)?;
    Ok(millis.map(Duration::from_millis))
}

pub(crate) fn parse_duration(text: &str) -> ParseResult<Duration> {
    match parse_duration_limit(text) {
        Ok(Some(duration)) => Ok(duration),
        Ok(None) => Err(format!("{text} (unlimited) is not allowed")),
        Err(_) => Err(format!("expected a number of milliseconds, got {text:?}")),
    }
}
