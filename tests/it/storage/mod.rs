//! The crash and fault model of `MemoryStorage`.

mod memory_crash;
mod memory_faults;
