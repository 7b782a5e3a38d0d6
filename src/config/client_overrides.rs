//! The settings that Kafka clients have set on a topic.

/// The settings that Kafka clients have set on a topic, each as `name=value`.
///
/// The other fields of `TopicConfig` hold the values in effect. They cannot express that a default was set
/// explicitly, or that `min.insync.replicas` exceeds the replication factor. They take precedence if the application
/// changes them later.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ClientOverrides(pub(super) Vec<String>);

impl ClientOverrides {
    /// The longest value that still fits in a stored string if each of its characters is escaped.
    #[cfg(feature = "wire")]
    pub(crate) const MAX_VALUE_BYTES: usize = 32_700;

    pub(crate) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        for entry in &self.0 {
            if let Some((key, value)) = entry.split_once('=')
                && key == name
            {
                return Some(value);
            }
        }
        None
    }

    #[cfg(feature = "wire")]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|entry| entry.split_once('='))
    }

    #[cfg(feature = "wire")]
    pub(crate) fn push(&mut self, name: &str, value: &str) {
        self.0.push(format!("{name}={value}"));
    }
}
