//! Tests of clusters with background threads, real files and the system clock.

mod kill;
mod tcp;
mod threads;
mod workload;
