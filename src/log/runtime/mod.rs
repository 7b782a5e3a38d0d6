//! Threads, timers and futures.

pub(crate) mod background_errors;
pub(crate) mod backoff;
pub(crate) mod client_tasks;
pub(crate) mod client_thread;
pub(crate) mod completion;
pub(crate) mod environment;
pub(crate) mod executor;
pub(crate) mod next_deadline;
pub(crate) mod scheduled_task;
pub(crate) mod scheduler;
pub(crate) mod spinner;
pub(crate) mod thread_wait;
