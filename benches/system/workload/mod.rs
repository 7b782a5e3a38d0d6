//! The main workload: one producer sends keyed events of 1 KiB to many partitions, and consumer groups read them.
//!
//! Settings have their defaults, and a cluster has three replicas. Latency runs from the time at which an event should
//! have been sent, so a stall counts against every event that it delays. CPU time includes all nodes and clients.

pub(crate) mod driver;
mod raw;
pub(crate) mod recorder;
pub(crate) mod rounds;
pub(crate) mod scenario;
pub(crate) mod steady;
pub(crate) mod sustained;

use crate::deployment::Setup;

const EVENT_BYTES: usize = 1024;

#[derive(clap::Args)]
pub(crate) struct Layouts {
    #[arg(long = "setup", value_delimiter = ',', default_value = "standalone,cluster,tcp,tls")]
    setups: Vec<Setup>,
    #[arg(long, value_delimiter = ',', default_value = "1,200,1000")]
    partitions: Vec<u32>,
}
