//! Operator-facing events, emitted through `tracing` if that feature is enabled.
//!
//! Use these for recovery, truncation, corruption, failed syncs and alerts, never per record. A message is formatted
//! only if a subscriber is interested in it. The field `source` is the caller's location, by which a subscriber can
//! recognize the same event for many partitions.

use std::fmt::{self, Display};
use std::panic::Location;
use std::path::Path;

/// Logs that records are lost or unavailable, or that the node or its disk has failed.
#[track_caller]
pub(crate) fn error<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Error, Location::caller(), path, &|f| message().fmt(f));
}

/// Logs corruption or a failed operation.
#[track_caller]
pub(crate) fn warn<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Warn, Location::caller(), path, &|f| message().fmt(f));
}

/// Logs a notable event, such as a recovery or a truncation.
#[track_caller]
pub(crate) fn info<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Info, Location::caller(), path, &|f| message().fmt(f));
}

/// Logs routine work, which a healthy log does all the time.
#[track_caller]
pub(crate) fn debug<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Debug, Location::caller(), path, &|f| message().fmt(f));
}

#[derive(Clone, Copy)]
enum Level {
    Debug,
    Info,
    Warn,
    Error,
}

/// Emits an event. The macros of `tracing` expand to much code, so all messages share this function.
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
fn emit(
    level: Level,
    source: &Location<'_>,
    path: &Path,
    write_message: &dyn Fn(&mut fmt::Formatter<'_>) -> fmt::Result,
) {
    #[cfg(feature = "tracing")]
    match level {
        Level::Debug => tracing::debug!(path = %path.display(), %source, "{}", fmt::from_fn(write_message)),
        Level::Info => tracing::info!(path = %path.display(), %source, "{}", fmt::from_fn(write_message)),
        Level::Warn => tracing::warn!(path = %path.display(), %source, "{}", fmt::from_fn(write_message)),
        Level::Error => tracing::error!(path = %path.display(), %source, "{}", fmt::from_fn(write_message)),
    }
}

/// Logs that a connection of `node` has failed with `error`, or has been established if there is no error. `subject`
/// describes the connection.
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
#[track_caller]
pub(crate) fn connection<M: Display>(node: crate::types::NodeId, error: Option<&str>, subject: impl FnOnce() -> M) {
    #[cfg(feature = "tracing")]
    let source = Location::caller();
    #[cfg(feature = "tracing")]
    if let Some(error) = error {
        tracing::warn!(%node, %source, "{} failed: {error}", subject());
    } else {
        tracing::info!(%node, %source, "{} established", subject());
    }
}

/// Events about the requests of Kafka clients. They have their own target, and the caller limits their rate.
#[cfg(feature = "wire")]
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
pub(crate) mod audit {
    pub(crate) fn change(message: &str) {
        #[cfg(feature = "tracing")]
        tracing::info!(target: "taffrail::audit", "{message}");
    }

    pub(crate) fn denial(message: &str) {
        #[cfg(feature = "tracing")]
        tracing::warn!(target: "taffrail::audit", "{message}");
    }
}
