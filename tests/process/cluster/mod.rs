//! Tests of clusters with background threads, real files and the system clock.

mod faulty_node;
mod kill;
mod repair;
mod tcp;
mod threads;
mod workload;
