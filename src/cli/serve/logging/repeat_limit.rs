//! Limits how many events each place in the code can print in an interval, and summarizes the omitted ones.
//!
//! Each place has its own limit, so that an event that occurs for every partition or client does not hide the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::output::plural;

pub(super) const INTERVAL: Duration = Duration::from_secs(10);
const MAX_EVENTS_PER_INTERVAL: u64 = 20;

/// The events of the current interval, by their level and the place in the code that emitted them.
#[derive(Clone, Default)]
pub(super) struct RepeatLimit(Arc<Mutex<BTreeMap<(Level, &'static str), Repeats>>>);

#[derive(Default)]
struct Repeats {
    count: u64,
    last_message: String,
}

impl RepeatLimit {
    /// Logs a summary of each kind of event that has exceeded the limit, and starts the next interval.
    pub(super) fn end_interval(&self) {
        let kinds = mem::take(&mut *self.0.lock());
        for ((level, _), Repeats { count, last_message }) in kinds {
            if count <= MAX_EVENTS_PER_INTERVAL {
                continue;
            }
            let omitted = plural(count - MAX_EVENTS_PER_INTERVAL, "event");
            let summary = format!("omitted {omitted} like this: {last_message}");
            match level {
                Level::ERROR => tracing::error!("{summary}"),
                Level::WARN => tracing::warn!("{summary}"),
                _ => tracing::info!("{summary}"),
            }
        }
    }
}

impl<S: Subscriber> Layer<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let is_summary = metadata.target() == module_path!();
        // The library limits audit events for each user. A shared limit would let one user hide another's events.
        let is_audit = metadata.target() == "taffrail::audit";
        if is_summary || is_audit {
            return true;
        }
        let mut message = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
            "message" => message = format!("{value:?}"),
            "error" => message = format!("{message}: {value:?}"),
            _ => {}
        });
        let mut kinds = self.0.lock();
        // An event's name is its file and line.
        let repeats = kinds.entry((*metadata.level(), metadata.name())).or_default();
        repeats.count += 1;
        repeats.last_message = message;
        repeats.count <= MAX_EVENTS_PER_INTERVAL
    }
}
