//! Prints the `tracing` events of the library and the server to stderr.
//!
//! An event passes the level filter and the [`RepeatLimit`], is formatted, and waits in a [`Queue`]. Only the queue's
//! thread writes to stderr, which may be a pipe that nobody reads.

mod queue;
mod repeat_limit;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::error::Error;
use std::panic::{self, PanicHookInfo};
use std::sync::Arc;
use std::{fmt, thread};

use tracing::Level;
use tracing::field::Field;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};

use self::queue::Queue;
use self::repeat_limit::RepeatLimit;
use crate::Result;
use crate::output::{Output, describe_error, escape};

#[derive(Debug, clap::Args)]
pub(super) struct LoggingArguments {
    /// The least severe events to print to stderr: error, warn, info or debug
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: Level,
}

impl LoggingArguments {
    /// Starts to print the events and panics of all threads.
    pub(super) fn start(&self, out: Output) -> Result<Logger> {
        let limit = RepeatLimit::default();
        let queue = Queue::start(limit.clone())?;
        let format = tracing_subscriber::fmt::layer().with_target(out.json).with_writer(Arc::clone(&queue));
        let format = if out.json {
            format.json().flatten_event(true).boxed()
        } else {
            format.fmt_fields(debug_fn(write_field)).boxed()
        };
        let limit = if self.log_level >= Level::DEBUG { None } else { Some(limit) };
        let filter = Targets::new().with_target("taffrail", self.log_level);
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(format).with(limit).with(filter))?;
        panic::set_hook(Box::new(report_panic));
        Ok(Logger { queue, out })
    }
}

/// Prints the remaining events when it is dropped.
pub(super) struct Logger {
    queue: Arc<Queue>,
    out: Output,
}

impl Logger {
    /// Prints the error that ends the process. A direct write to a blocked stderr would keep the process alive.
    pub(super) fn report_fatal_error(&self, error: &(dyn Error + 'static)) {
        let description = describe_error(error);
        if self.out.json {
            tracing::error!("{description}");
        } else {
            self.queue.push(format!("error: {description}\n").into_bytes());
        }
    }
}

impl Drop for Logger {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Writes a field as text. Values are escaped, because they can contain names that clients have chosen.
fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let value = escape(format!("{value:?}").as_bytes());
    match field.name() {
        "message" => writer.write_str(&value),
        name => write!(writer, " {name}={value}"),
    }
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        tracing::error!(%backtrace, "thread {name} {panic}");
    } else {
        tracing::error!("thread {name} {panic}");
    }
}
