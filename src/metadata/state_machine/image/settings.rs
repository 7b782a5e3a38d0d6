//! The settings that are not part of a topic's configuration, such as a client's quota or a user's credentials.
//!
//! A setting is text under the key `name/entity`. The controller does not interpret it, so a build without the feature
//! that uses a setting still stores and replicates it.

use std::fmt;

use crate::error::{Error, Result};
use crate::metadata::state_machine::SettingChange;
use crate::protocol::stored_struct;
use crate::util::collections::SortedMap;

/// The size limit of a key, and that of a value.
const MAX_TEXT_BYTES: usize = 1024;
/// The size limit of all keys and values together.
const MAX_TOTAL_BYTES: usize = 2 << 20;

stored_struct! {
    /// The settings of all entities. Values can be secret, so `Debug` omits them.
    #[derive(Clone, Default, PartialEq, Eq)]
    pub(crate) struct Settings {
        entries: SortedMap<String, String>,
    }
}

impl Settings {
    pub(crate) fn get(&self, name: SettingName, entity: &str) -> Option<&str> {
        self.entries.get(&name.key(entity)).map(String::as_str)
    }

    /// Returns the entities that have the setting `name` in ascending order, each with its value.
    pub(crate) fn entities(&self, name: SettingName) -> impl Iterator<Item = (&str, &str)> {
        self.entities_below(name, "")
    }

    /// Like [`Self::entities`], for those that start with `prefix`. Returns each without the prefix.
    pub(crate) fn entities_below<'a>(
        &'a self,
        name: SettingName,
        prefix: &str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let prefix = name.key(prefix);
        self.entries.range(prefix.clone()..).map_while(move |(key, value)| {
            let entity = key.strip_prefix(&prefix)?;
            Some((entity, value.as_str()))
        })
    }

    /// Returns every key with its value.
    pub(crate) const fn entries(&self) -> &SortedMap<String, String> {
        &self.entries
    }

    /// Returns `true` if applying `change` would have no effect.
    pub(crate) fn reflects(&self, change: &SettingChange) -> bool {
        self.entries.get(&change.key) == change.value.as_ref()
    }

    pub(crate) fn apply(&mut self, change: &SettingChange) {
        match &change.value {
            Some(value) => self.entries.insert(change.key.clone(), value.clone()),
            None => self.entries.remove(&change.key),
        };
    }

    pub(crate) fn check_size(&self) -> Result<()> {
        let invalid = |reason: &str| Err(Error::InvalidConfig { setting: "entity", reason: reason.to_owned() });
        let mut total_bytes = 0;
        for (key, value) in &self.entries {
            if key.len() > MAX_TEXT_BYTES || value.len() > MAX_TEXT_BYTES {
                return invalid("its name or a value is too long");
            }
            total_bytes += key.len() + value.len();
        }
        if total_bytes > MAX_TOTAL_BYTES {
            return invalid("the settings of all users, clients and nodes would exceed 2 MiB; delete unused ones");
        }
        Ok(())
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} settings", self.entries.len())
    }
}

/// The name of a setting. It must not contain `/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SettingName(pub(crate) &'static str);

impl SettingName {
    fn key(self, entity: &str) -> String {
        format!("{}/{entity}", self.0)
    }
}

impl SettingChange {
    pub(crate) fn new(name: SettingName, entity: &str, value: Option<String>) -> Self {
        Self { key: name.key(entity), value }
    }
}
