//! The crash and fault model of `MemoryStorage`, and what other programs can do to a log on the real file system.

mod creation_times;
mod dangling_links;
#[cfg(unix)]
mod file_modes;
mod foreign_files;
#[cfg(target_os = "linux")]
mod linked_copies;
mod locks;
mod memory_crash;
mod memory_faults;
mod removed_files;
#[cfg(target_os = "linux")]
mod renumbered_inodes;
#[cfg(target_os = "linux")]
mod unreadable_pages;
#[cfg(unix)]
mod untrusted_directories;
mod windows_rules;
mod writeback;
