//! Operator-facing events, emitted through `tracing` if that feature is enabled.
//!
//! Use these for recovery, truncation, corruption, failed syncs and alerts, never per record. A message is formatted
//! only if a subscriber is interested in it.

use std::fmt::{self, Display};
use std::path::Path;

/// Logs data loss, corruption or a failed operation.
pub(crate) fn warn<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Warn, path, &|f| message().fmt(f));
}

/// Logs a notable event, such as a recovery or a truncation.
pub(crate) fn info<M: Display>(path: &Path, message: impl Fn() -> M) {
    emit(Level::Info, path, &|f| message().fmt(f));
}

#[derive(Clone, Copy)]
enum Level {
    Info,
    Warn,
}

/// Emits an event. The macros of `tracing` expand to much code, so all messages share this function.
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
fn emit(level: Level, path: &Path, write_message: &dyn Fn(&mut fmt::Formatter<'_>) -> fmt::Result) {
    #[cfg(feature = "tracing")]
    match level {
        Level::Info => tracing::info!(path = %path.display(), "{}", fmt::from_fn(write_message)),
        Level::Warn => tracing::warn!(path = %path.display(), "{}", fmt::from_fn(write_message)),
    }
}

/// Logs that a connection of `node` has failed with `error`, or has been established if there is no error. `subject`
/// describes the connection.
#[cfg(feature = "tcp")]
#[cfg_attr(
    not(feature = "tracing"),
    expect(unused_variables, reason = "only used when the `tracing` feature is enabled")
)]
pub(crate) fn connection<M: Display>(node: crate::types::NodeId, error: Option<&str>, subject: impl FnOnce() -> M) {
    #[cfg(feature = "tracing")]
    if let Some(error) = error {
        tracing::warn!(%node, "{} failed: {error}", subject());
    } else {
        tracing::info!(%node, "{} established", subject());
    }
}
