//! What the runtime does for producers and consumers: their threads, their tasks and the order of their calls.

pub(crate) mod call_order;
pub(crate) mod client_gauges;
pub(crate) mod client_tasks;
pub(crate) mod client_thread;
pub(crate) mod turn;
#[cfg(feature = "async")]
pub(crate) mod yield_point;
