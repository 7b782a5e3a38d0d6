//! The example programs, compiled as modules.
#![expect(dead_code, reason = "some of the examples' `main` functions are not called")]

#[path = "../../examples/custom_replication.rs"]
pub(crate) mod custom_replication;
#[path = "../../examples/exactly_once.rs"]
pub(crate) mod exactly_once;
#[path = "../../examples/fan_out.rs"]
pub(crate) mod fan_out;
#[path = "../../examples/kafka_segment.rs"]
pub(crate) mod kafka_segment;
#[path = "../../examples/latest_state.rs"]
pub(crate) mod latest_state;
#[path = "../../examples/quickstart.rs"]
pub(crate) mod quickstart;
#[path = "../../examples/tokio_transport.rs"]
pub(crate) mod tokio_transport;
#[path = "../../examples/worker_pool.rs"]
pub(crate) mod worker_pool;
