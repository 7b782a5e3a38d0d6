//! Reads settings from any self-describing serde format, such as TOML, YAML or JSON.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use super::table::SETTINGS;
use crate::config::TopicConfig;
use crate::config::retention::format_group_list;
use crate::config::topic::{Change, PARTITIONS, REPLICATION_FACTOR};

/// Keys and values from a configuration file, for the `set_all` method of a producer, consumer or reader builder.
/// Requires the `serde` feature.
///
/// A value can be a string, a number, a boolean, or a list of strings. The keys of nested maps are joined with dots, so
/// `linger.ms = 5` and `"linger.ms" = 5` mean the same in TOML. Keys are checked when the settings are applied.
///
/// [`TopicConfig`] is deserialized from the same form, and checks its keys immediately.
///
/// ```
/// use taffrail::config::Settings;
/// use taffrail::{Log, TopicConfig};
///
/// #[derive(serde::Deserialize)]
/// struct Config {
///     topic: TopicConfig,
///     producer: Settings,
/// }
///
/// let config: Config = serde_json::from_str(
///     r#"{
///         "topic": { "num.partitions": 4, "retention.ms": 3600000 },
///         "producer": { "acks": "all", "linger.ms": 5 }
///     }"#,
/// )?;
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// log.ensure_topic("orders", config.topic)?;
/// let producer = log.producer().set_all(&config.producer)?.open()?;
/// # drop(producer);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(transparent)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    /// Returns an iterator over the keys and values, ordered by key.
    pub fn iter(&self) -> btree_map::Iter<'_, String, String> {
        self.0.iter()
    }
}

impl<'a> IntoIterator for &'a Settings {
    type Item = (&'a String, &'a String);
    type IntoIter = btree_map::Iter<'a, String, String>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl IntoIterator for Settings {
    type Item = (String, String);
    type IntoIter = btree_map::IntoIter<String, String>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// Adds settings, replacing any with the same keys.
impl<K: Into<String>, V: Into<String>> Extend<(K, V)> for Settings {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, settings: I) {
        self.0.extend(settings.into_iter().map(|(key, value)| (key.into(), value.into())));
    }
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Settings {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let mut settings = Self::default();
        settings.extend(pairs);
        settings
    }
}

impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut settings = Self::default();
        deserializer.deserialize_map(ValueVisitor { key: None, settings: &mut settings })?;
        Ok(settings)
    }
}

/// Deserializes a map with the keys of [`TopicConfig::set`]. See [`Settings`].
impl<'de> Deserialize<'de> for TopicConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let settings = Settings::deserialize(deserializer)?;
        Self::new().set_all(settings).map_err(de::Error::custom)
    }
}

/// Serializes a map of strings, with every setting that was set or differs from its default. A setting that was
/// [reset](TopicConfig::reset) is left out. Fails if the configuration is invalid.
impl Serialize for TopicConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Validate first, because an invalid value may have no exact representation as text.
        self.validate().map_err(ser::Error::custom)?;
        let is_set = |key| self.named.get(key) == Some(&Change::Set);
        let mut settings = BTreeMap::new();
        if is_set(PARTITIONS) || self.partitions != Self::new().partitions {
            settings.insert(PARTITIONS, self.partitions.to_string());
        }
        if let Some(replicas) = self.replication_factor {
            settings.insert(REPLICATION_FACTOR, replicas.to_string());
        }
        for setting in SETTINGS.iter().filter(|setting| is_set(setting.key)) {
            settings.insert(setting.key, setting.value_in(self));
        }
        settings.extend(self.settings());
        serializer.collect_map(settings)
    }
}

/// Adds one value to `settings`, or all values of a nested map.
struct ValueVisitor<'a> {
    /// `None` for the outermost map.
    key: Option<String>,
    settings: &'a mut Settings,
}

impl ValueVisitor<'_> {
    fn insert<E: de::Error>(self, value: &dyn fmt::Display) -> Result<(), E> {
        let Some(key) = self.key else { return Err(E::custom("expected a map of settings")) };
        match self.settings.0.entry(key) {
            btree_map::Entry::Occupied(entry) => Err(E::custom(format_args!("duplicate setting {}", entry.key()))),
            btree_map::Entry::Vacant(entry) => {
                entry.insert(value.to_string());
                Ok(())
            }
        }
    }
}

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "a string, number, boolean or list of strings for {key}"),
            None => f.write_str("a map of settings"),
        }
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.insert(&value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.insert(&value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.insert(&value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.insert(&value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.insert(&value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<(), A::Error> {
        // A set is enough, because the order is irrelevant in every setting that takes a list.
        let items = BTreeSet::<String>::deserialize(de::value::SeqAccessDeserializer::new(items))?;
        let items: Vec<String> = items.into_iter().collect();
        self.insert(&format_group_list(&items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let prefix = match self.key {
            Some(key) => format!("{key}."),
            None => String::new(),
        };
        while let Some(key) = map.next_key::<String>()? {
            map.next_value_seed(ValueVisitor { key: Some(format!("{prefix}{key}")), settings: self.settings })?;
        }
        Ok(())
    }
}
