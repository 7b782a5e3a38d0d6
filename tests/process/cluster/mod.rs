//! Tests of clusters with background threads, real files and the system clock.

mod faulty_node;
mod repair;
mod stalled_disk;
mod stalled_peers;
mod threads;
mod workload;
