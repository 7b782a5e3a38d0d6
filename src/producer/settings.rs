//! Configures producers with Kafka's property names.

use super::builder::{BufferFullPolicy, ProducerBuilder, ProducerConfig};
use super::transaction::TransactionalProducerBuilder;
use crate::config::settings::{
    Alias, COMMON_CLIENT_PROPERTIES, COMPRESSION_LEVELS, Lookup, NO_CONNECTIONS, Setter, Unsupported, parse_bool,
    parse_duration, parse_enum, parse_number, set,
};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::types::{Acks, Compression, Named};

/// librdkafka's names for Kafka's properties.
const ALIASES: &[Alias] = &[
    ("request.required.acks", "acks"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("message.timeout.ms", "delivery.timeout.ms"),
    ("compression.codec", "compression.type"),
    ("message.send.max.retries", "retries"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("metadata.broker.list", "bootstrap.servers"),
];

const SETTERS: &[Setter<ProducerConfig>] = &[
    ("acks", |config, text| set(&mut config.acks, parse_enum(Acks::NAMES, text))),
    ("enable.idempotence", |config, text| set(&mut config.idempotent, parse_bool(text))),
    ("linger.ms", |config, text| set(&mut config.linger, parse_duration(text))),
    ("delivery.timeout.ms", |config, text| set(&mut config.delivery_timeout, parse_duration(text))),
    ("batch.size", |config, text| {
        config.is_batch_size_fixed = true;
        // In Kafka, 0 puts every record in a batch of its own. Here 0 is invalid, but 1 has the same effect.
        set(&mut config.batch_size, parse_number(text, "bytes").map(|bytes: usize| bytes.max(1)))
    }),
    ("buffer.memory", |config, text| set(&mut config.buffer_memory, parse_number(text, "bytes"))),
    // librdkafka's form of `buffer.memory`.
    ("queue.buffering.max.kbytes", |config, text| {
        set(&mut config.buffer_memory, parse_number(text, "KiB").map(|kibibytes: usize| kibibytes.saturating_mul(1024)))
    }),
    ("max.block.ms", |config, text| {
        set(&mut config.buffer_full_policy, parse_duration(text).map(BufferFullPolicy::Block))
    }),
    ("compression.type", |config, text| set(&mut config.compression, parse_enum(Compression::NAMES, text).map(Some))),
];

// Kafka properties that have no equivalent. Each key is paired with the only value that is accepted, if there is one.
const UNSUPPORTED: &[Unsupported] = &[
    Unsupported {
        keys: &[("retries", Some("2147483647"))],
        reason: "retries are limited by time instead of by count; use delivery.timeout.ms",
    },
    Unsupported {
        keys: &[("max.in.flight.requests.per.connection", Some("5"))],
        reason: "the number of batches in flight is fixed, and retries never reorder them; remove the setting",
    },
    Unsupported {
        keys: &[("max.request.size", Some("1048576"))],
        reason: "only the topic limits the size of a batch; use its max.message.bytes",
    },
    Unsupported {
        keys: &[
            ("partitioner.class", None),
            ("partitioner.ignore.keys", Some("false")),
            ("partitioner.adaptive.partitioning.enable", Some("false")),
            ("partitioner.availability.timeout.ms", Some("0")),
            ("partitioner.rack.aware", Some("false")),
        ],
        reason: "the default partitioner has no options; pass another one to the builder's partitioner method",
    },
    Unsupported {
        keys: &[("client.id", Some("")), ("client.rack", Some(""))],
        reason: "producers have no client id or rack; remove the setting",
    },
    Unsupported {
        keys: &[("transactional.id", None), ("transaction.timeout.ms", Some("60000"))],
        reason: "this producer has no transactions; use Log::transactional_producer",
    },
    Unsupported {
        keys: &[("transaction.two.phase.commit.enable", Some("false"))],
        reason: "a transaction cannot be prepared for an external coordinator; use an ordinary transaction",
    },
    Unsupported { keys: &[("receive.buffer.bytes", Some("32768"))], reason: NO_CONNECTIONS },
];

const TRANSACTIONAL_SETTERS: &[Setter<TransactionalProducerBuilder>] = &[
    ("transactional.id", |builder, text| set(&mut builder.id, Ok(text.to_owned()))),
    ("transaction.timeout.ms", |builder, text| set(&mut builder.timeout, parse_duration(text).map(Some))),
    ("acks", |_, text| match parse_enum(Acks::NAMES, text)? {
        Acks::All => Ok(()),
        _ => Err("only \"all\" is supported: a commit waits until all records are durable".to_owned()),
    }),
];

const UNSUPPORTED_IN_TRANSACTIONS: &[Unsupported] = &[
    Unsupported { keys: &[("enable.idempotence", Some("true"))], reason: "transactions require idempotence" },
    Unsupported {
        keys: &[("linger.ms", Some("5"))],
        reason: "a transactional batch stays open until it is full, waited on or committed; remove the setting",
    },
];

/// Searches the tables that all producers share for the key of `lookup`, unless an earlier table had that key. Stores
/// the value in `config`, or fails if the key is unknown or the value is not accepted.
fn finish(lookup: Lookup<'_>, config: &mut ProducerConfig) -> Result<()> {
    let lookup = lookup.setters(SETTERS.iter().copied(), config);
    lookup.unsupported(UNSUPPORTED).unsupported(COMPRESSION_LEVELS).unsupported(COMMON_CLIENT_PROPERTIES).finish()
}

impl ProducerBuilder {
    /// Sets a value by its Kafka property name, or librdkafka's. The [guide][crate::guide::configuration] lists the
    /// keys.
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path().join("data"))?;
    /// let producer = log.producer().set("acks", "1")?.set("linger.ms", "5")?.open()?;
    /// # drop(producer);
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
        finish(Lookup::new("producer", key, value).aliases(ALIASES), &mut self.config)?;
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

impl TransactionalProducerBuilder {
    /// Sets a value by its Kafka property name, like [`ProducerBuilder::set`].
    ///
    /// This also accepts `transaction.timeout.ms` and `transactional.id`, which replaces the id that the builder was
    /// created with. `acks`, `enable.idempotence` and `linger.ms` are accepted only with Kafka's defaults.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownSetting`] if the key is unknown. Its message names the closest valid key.
    /// - [`Error::InvalidConfig`] if the value is malformed or not supported. Ranges are
    ///   checked by [`open`](Self::open).
    pub fn set(mut self, key: &str, value: &str) -> Result<Self> {
        let lookup = Lookup::new("producer", key, value).aliases(ALIASES);
        let lookup = lookup.setters(TRANSACTIONAL_SETTERS.iter().copied(), &mut self);
        finish(lookup.unsupported(UNSUPPORTED_IN_TRANSACTIONS), &mut self.producer.config)?;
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
