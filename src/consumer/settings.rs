//! Configures consumers and readers with Kafka's property names.

use super::builder::ConsumerBuilder;
use super::builder::read_config::ReadConfig;
use super::fetcher::FetchOptions;
use super::position::{OffsetResetPolicy, StartOffset};
use super::reader::ReaderBuilder;
use crate::config::settings::{
    Alias, COMMON_CLIENT_PROPERTIES, Lookup, NO_CONNECTIONS, ParseResult, Setter, Unsupported, parse_bool,
    parse_duration, parse_enum, parse_number, set,
};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::group::state_machine::Assignor;
use crate::types::{IsolationLevel, Named};

/// librdkafka's names for Kafka's properties.
const ALIASES: &[Alias] = &[
    ("fetch.message.max.bytes", "max.partition.fetch.bytes"),
    ("fetch.wait.max.ms", "fetch.max.wait.ms"),
    ("metadata.broker.list", "bootstrap.servers"),
];

const START_SETTERS: &[Setter<ReadConfig>] = &[("auto.offset.reset", set_offset_reset)];

const FETCH_SETTERS: &[Setter<FetchOptions>] = &[
    ("isolation.level", |options, text| set(&mut options.isolation, parse_enum(IsolationLevel::NAMES, text))),
    ("max.poll.records", |options, text| set(&mut options.max_poll_records, parse_number(text, "records").map(Some))),
    ("fetch.max.bytes", |options, text| set(&mut options.max_bytes, parse_number(text, "bytes"))),
    ("max.partition.fetch.bytes", |options, text| set(&mut options.max_partition_bytes, parse_number(text, "bytes"))),
];

const CONSUMER_SETTERS: &[Setter<ConsumerBuilder>] = &[
    ("group.id", |builder, text| set(&mut builder.group, Ok(text.to_owned()))),
    ("group.instance.id", |builder, text| set(&mut builder.details.instance_id, Ok(Some(text.to_owned())))),
    ("group.remote.assignor", |builder, text| {
        set(&mut builder.details.assignor, parse_enum(Assignor::NAMES, text).map(Some))
    }),
    ("client.id", |builder, text| set(&mut builder.details.client_id, Ok(text.to_owned()))),
    ("client.rack", |builder, text| {
        let rack = if text.is_empty() { None } else { Some(text.to_owned()) };
        set(&mut builder.details.rack, Ok(rack))
    }),
    ("session.timeout.ms", |builder, text| set(&mut builder.details.session_timeout, parse_duration(text).map(Some))),
    ("max.poll.interval.ms", |builder, text| set(&mut builder.max_poll_interval, parse_duration(text))),
    ("enable.auto.commit", |builder, text| set(&mut builder.auto_commit, parse_bool(text))),
    ("auto.commit.interval.ms", |builder, text| set(&mut builder.auto_commit_interval, parse_duration(text))),
];

/// Kafka's properties that have no equivalent. `Some` gives the only value that a key accepts, and `None` rejects every
/// value. A key that ends in a dot stands for all keys with that prefix.
const UNSUPPORTED: &[Unsupported] = &[
    Unsupported {
        keys: &[("fetch.min.bytes", Some("1")), ("fetch.max.wait.ms", Some("500"))],
        reason: "a poll returns as soon as there are records; use the timeout of poll, \
                 and the producer's linger.ms for larger batches",
    },
    Unsupported { keys: &[("check.crcs", Some("true"))], reason: "checksums are always verified; remove the setting" },
    Unsupported {
        keys: &[("allow.auto.create.topics", Some("false"))],
        reason: "topics are never created automatically; use Log::ensure_topic",
    },
    Unsupported {
        keys: &[("exclude.internal.topics", Some("true"))],
        reason: "a pattern never matches internal topics; read them by name instead",
    },
    Unsupported {
        keys: &[("group.protocol", Some("consumer")), ("partition.assignment.strategy", None)],
        reason: "groups use the protocol of KIP-848, in which the coordinator assigns partitions; \
                 use group.remote.assignor",
    },
    Unsupported {
        keys: &[("heartbeat.interval.ms", Some("3000"))],
        reason: "the coordinator chooses the interval; use GroupConfig::heartbeat_interval",
    },
    Unsupported { keys: &[("share.", None)], reason: "there are no share groups; use a consumer group" },
    Unsupported { keys: &[("receive.buffer.bytes", Some("65536"))], reason: NO_CONNECTIONS },
];

const UNSUPPORTED_IN_READERS: &[Unsupported] = &[Unsupported {
    keys: &[
        ("group.", None),
        ("client.id", Some("")),
        ("client.rack", Some("")),
        ("session.timeout.ms", Some("45000")),
        ("max.poll.interval.ms", Some("300000")),
        ("enable.auto.commit", Some("false")),
        ("auto.commit.interval.ms", Some("5000")),
    ],
    reason: "a reader does not belong to a group; use Log::consumer",
}];

/// Applies `auto.offset.reset`, which covers both a missing position and one that is out of range. Also accepts
/// librdkafka's names for its values.
fn set_offset_reset(read: &mut ReadConfig, text: &str) -> ParseResult<()> {
    match text.trim().to_ascii_lowercase().as_str() {
        "earliest" | "smallest" | "beginning" => {
            read.start_offset = StartOffset::Earliest;
            read.options.offset_reset_policy = OffsetResetPolicy::Earliest;
        }
        "latest" | "largest" | "end" => {
            read.start_offset = StartOffset::Latest;
            read.options.offset_reset_policy = OffsetResetPolicy::Latest;
        }
        "none" => {
            return Err(
                "\"none\" is not supported: a missing committed offset is not an error; remove the setting to \
                        start at the earliest record and get an error for a position that is out of range"
                    .to_owned(),
            );
        }
        choice if choice.starts_with("by_duration:") => {
            return Err("by_duration is not supported; pass StartOffset::Time to start_offset instead".to_owned());
        }
        _ => return Err(format!("expected \"earliest\" or \"latest\", got {text:?}")),
    }
    Ok(())
}

/// Begins a lookup with the first of the tables that consumers and readers share. `client` names the client in errors.
fn begin<'a>(client: &'static str, key: &'a str, value: &'a str, read: &mut ReadConfig) -> Lookup<'a> {
    Lookup::new(client, key, value).aliases(ALIASES).setters(START_SETTERS.iter().copied(), read)
}

/// Completes `lookup` with the other tables that consumers and readers share.
fn finish(lookup: Lookup<'_>, options: &mut FetchOptions) -> Result<()> {
    let lookup = lookup.setters(FETCH_SETTERS.iter().copied(), options);
    lookup.unsupported(UNSUPPORTED).unsupported(COMMON_CLIENT_PROPERTIES).finish()
}

impl ConsumerBuilder {
    /// Sets a value by its Kafka property name, or librdkafka's. The [guide][crate::guide::configuration] lists the
    /// keys.
    ///
    /// - `auto.offset.reset` sets both [`start_offset`](Self::start_offset) and
    ///   [`offset_reset_policy`](Self::offset_reset_policy). As in Kafka, records that were deleted before they were
    ///   read are then skipped without an error.
    /// - `auto.commit.interval.ms` (default: 5 seconds) applies only if `enable.auto.commit` is set to `true`.
    /// - `fetch.max.bytes` sets [`max_bytes`](Self::max_bytes).
    /// - `max.partition.fetch.bytes` (default: 256 KiB) limits what a poll reads from one partition before the others
    ///   get their turns. From a distant node of a cluster, a partition fetches up to 16 times as much at once.
    /// - `group.id` replaces the group that the builder was created with.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path().join("data"))?;
    /// let settings = [("auto.offset.reset", "latest"), ("enable.auto.commit", "true")];
    /// let consumer = log.consumer("billing").subscribe(["orders"]).set_all(settings)?.open()?;
    /// # drop(consumer);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownSetting`] if the key is unknown. Its message names the closest valid key.
    /// - [`Error::InvalidConfig`] if the value is malformed or not supported. Ranges are
    ///   checked by [`open`](Self::open).
    #[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::configuration]: crate#cargo-features")]
    pub fn set(mut self, key: &str, value: &str) -> Result<Self> {
        let lookup = begin("consumer", key, value, &mut self.read);
        let lookup = lookup.setters(CONSUMER_SETTERS.iter().copied(), &mut self);
        finish(lookup, &mut self.read.options)?;
        Ok(self)
    }

    /// Calls [`set`](Self::set) for each key and value, in order.
    ///
    /// # Errors
    ///
    /// Returns the first error from [`Self::set`].
    pub fn set_all(mut self, settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        for (key, value) in settings {
            self = self.set(key.as_ref(), value.as_ref())?;
        }
        Ok(self)
    }
}

impl ReaderBuilder {
    /// Sets a value by its Kafka property name. Accepts the keys of [`ConsumerBuilder::set`] that need no group.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownSetting`] if the key is unknown. Its message names the closest valid key.
    /// - [`Error::InvalidConfig`] if the value is malformed or not supported. Ranges are
    ///   checked by [`open`](Self::open).
    pub fn set(mut self, key: &str, value: &str) -> Result<Self> {
        let lookup = begin("reader", key, value, &mut self.read);
        finish(lookup.unsupported(UNSUPPORTED_IN_READERS), &mut self.read.options)?;
        Ok(self)
    }

    /// Calls [`set`](Self::set) for each key and value, in order.
    ///
    /// # Errors
    ///
    /// Returns the first error from [`Self::set`].
    pub fn set_all(mut self, settings: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        for (key, value) in settings {
            self = self.set(key.as_ref(), value.as_ref())?;
        }
        Ok(self)
    }
}
