//! Prints the nodes' `tracing` events, interleaved with the simulator's own `SIM_TRACE` output.

use std::fmt;

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Metadata, Subscriber};

/// If `SIM_TRACE` is set, prints the events of this thread until the guard is dropped.
pub(crate) fn print() -> Option<DefaultGuard> {
    std::env::var_os("SIM_TRACE").map(|_| tracing::subscriber::set_default(Printer))
}

struct Printer;

impl Subscriber for Printer {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Vec::new();
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| fields.push(format!("{value:?}")));
        eprintln!("     {} {}", event.metadata().level(), fields.join(", "));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
