//! Operator-facing events, emitted through `tracing` if that feature is enabled.
//!
//! Use these for recovery, truncation, corruption, failed syncs and alerts, never per record.
//!
//! ```text
//! trace::warn!(self.env, topic = name, error = &error, "failed to delete {count} partitions");
//! ```
//!
//! The first argument is the event's [`Subject`], which supplies the fields that it knows. Each `name = value` after it
//! calls a setter of [`Fields`]. The rest is the message, which is formatted only if a subscriber is interested in it.
//! The subject and the fields are always evaluated, so keep events off the path of a healthy request. The event's
//! [`target`] follows from the caller's module.

use std::fmt::Display;
use std::path::Path;

use crate::types::{NodeId, TopicPartition};

/// Returns the target of the events that `module` emits.
///
/// Applications filter events by the public names that the guide lists. The private layers that make up a `Log`
/// therefore appear below `taffrail::log`. Every other module is its own target.
#[cfg(feature = "tracing")]
pub(crate) const fn target(module: &'static str) -> &'static str {
    match layer_of(module) {
        b"admin" => "taffrail::log::admin",
        b"controller" => "taffrail::log::controller",
        b"coordinator" => "taffrail::log::coordinator",
        b"directory" => "taffrail::log::directory",
        b"group" => "taffrail::log::group",
        b"metadata" => "taffrail::log::metadata",
        b"node" => "taffrail::log::node",
        b"runtime" => "taffrail::log::runtime",
        b"transaction" => "taffrail::log::transaction",
        _ => module,
    }
}

/// Returns the name that follows the crate's in the path of a module.
#[cfg(feature = "tracing")]
const fn layer_of(module: &str) -> &[u8] {
    let (_, path) = module.as_bytes().split_at(concat!(env!("CARGO_CRATE_NAME"), "::").len());
    let mut length = 0;
    while length < path.len() && path[length] != b':' {
        length += 1;
    }
    path.split_at(length).0
}

/// Logs that records are lost or unavailable, or that the node or its disk has failed.
macro_rules! error_event {
    ($($event:tt)+) => { $crate::util::trace::event!(ERROR, $crate::util::trace::target(module_path!()), $($event)+) };
}

/// Logs corruption or a failed operation.
macro_rules! warn_event {
    ($($event:tt)+) => { $crate::util::trace::event!(WARN, $crate::util::trace::target(module_path!()), $($event)+) };
}

/// Logs a notable event, such as a recovery or a truncation.
macro_rules! info_event {
    ($($event:tt)+) => { $crate::util::trace::event!(INFO, $crate::util::trace::target(module_path!()), $($event)+) };
}

/// Logs routine work, or the reason for a wait.
macro_rules! debug_event {
    ($($event:tt)+) => { $crate::util::trace::event!(DEBUG, $crate::util::trace::target(module_path!()), $($event)+) };
}

macro_rules! event {
    (
        $level:ident, $target:expr, $subject:expr,
        $($setter:ident = $value:expr,)* $message:literal $($arguments:tt)*
    ) => {{
        #[allow(unused_imports, reason = "the caller may have imported the trait")]
        use $crate::util::trace::Subject as _;
        // Unlike `let`, `match` keeps the temporaries alive that the fields borrow.
        match $subject.event_fields()$(.$setter($value))* {
            #[cfg(feature = "tracing")]
            fields => tracing::event!(
                target: $target,
                tracing::Level::$level,
                error = fields.error.map(tracing::field::display),
                node = fields.node,
                topic = fields.topic,
                partition = fields.index,
                group = fields.group,
                path = fields.path.map(std::path::Path::display).map(tracing::field::display),
                $message $($arguments)*
            ),
            #[cfg(not(feature = "tracing"))]
            _ => {
                // The arguments count as used, but are not evaluated.
                let _ = || format!($message $($arguments)*);
            }
        }
    }};
}

// A macro that is defined as `warn` cannot be imported, because the built-in attribute has the same name.
pub(crate) use {debug_event as debug, error_event as error, event, info_event as info, warn_event as warn};

/// What an event is about, such as a node, a partition or a file.
pub(crate) trait Subject {
    fn event_fields(&self) -> Fields<'_>;
}

impl Subject for Path {
    fn event_fields(&self) -> Fields<'_> {
        Fields::default().path(self)
    }
}

impl Subject for NodeId {
    fn event_fields(&self) -> Fields<'_> {
        Fields::default().node(*self)
    }
}

impl Subject for Fields<'_> {
    fn event_fields(&self) -> Fields<'_> {
        *self
    }
}

/// The fields of an event. Those that are `None` are omitted.
#[derive(Clone, Copy, Default)]
#[cfg_attr(not(feature = "tracing"), allow(dead_code, reason = "only read when the `tracing` feature is enabled"))]
pub(crate) struct Fields<'a> {
    pub(crate) error: Option<&'a dyn Display>,
    /// The node that emits the event.
    pub(crate) node: Option<u32>,
    pub(crate) topic: Option<&'a str>,
    /// The index of the partition.
    pub(crate) index: Option<u32>,
    pub(crate) group: Option<&'a str>,
    pub(crate) path: Option<&'a Path>,
}

impl<'a> Fields<'a> {
    /// Returns the fields of a file in a partition's directory, for code that knows only the file's path.
    pub(crate) fn of_partition_file(path: &'a Path) -> Self {
        let fields = match path.parent() {
            Some(directory) => Self::default().partition_dir(directory),
            None => Self::default(),
        };
        fields.path(path)
    }

    pub(crate) fn error(self, error: &'a dyn Display) -> Self {
        Self { error: Some(error), ..self }
    }

    pub(crate) fn node(self, node: impl Into<Option<NodeId>>) -> Self {
        Self { node: node.into().map(|node| node.0), ..self }
    }

    pub(crate) fn topic(self, topic: &'a str) -> Self {
        Self { topic: Some(topic), ..self }
    }

    pub(crate) fn index(self, index: u32) -> Self {
        Self { index: Some(index), ..self }
    }

    /// Sets the topic and the index.
    pub(crate) fn partition(self, name: impl Into<Option<&'a TopicPartition>>) -> Self {
        match name.into() {
            Some(name) => self.topic(&name.topic).index(name.partition),
            None => self,
        }
    }

    /// Sets the path. Also sets the topic and the index if the directory has a name such as `orders-0`.
    pub(crate) fn partition_dir(self, directory: &'a Path) -> Self {
        let name = directory.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some((topic, index)) = name.rsplit_once('-')
            && let Ok(index) = index.parse()
        {
            return self.path(directory).topic(topic).index(index);
        }
        self.path(directory)
    }

    pub(crate) fn group(self, group: impl Into<Option<&'a str>>) -> Self {
        Self { group: group.into(), ..self }
    }

    pub(crate) fn path(self, path: &'a Path) -> Self {
        Self { path: Some(path), ..self }
    }
}

/// Events about the requests of Kafka clients. They have their own target, and the caller limits their rate.
#[cfg(feature = "wire")]
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
pub(crate) mod audit {
    use super::Fields;

    pub(crate) fn change(fields: Fields<'_>, message: &str) {
        #[cfg(feature = "tracing")]
        tracing::info!(
            target: "taffrail::audit",
            error = fields.error.map(tracing::field::display),
            node = fields.node,
            topic = fields.topic,
            partition = fields.index,
            group = fields.group,
            "{message}"
        );
    }

    pub(crate) fn denial(fields: Fields<'_>, message: &str) {
        #[cfg(feature = "tracing")]
        tracing::warn!(
            target: "taffrail::audit",
            node = fields.node,
            topic = fields.topic,
            group = fields.group,
            "{message}"
        );
    }
}
