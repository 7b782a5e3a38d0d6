//! The user guide. This module contains only documentation.
//!
#![doc = include_str!("rustdoc_links.md")]
#![doc = include_str!("README.md")]
#![allow(rustdoc::redundant_explicit_links, reason = "a definition must override the one at the end of the page")]

// Each link has two definitions. The one at the end of the page names a file, for repository browsers. The one in
// `rustdoc_links.md` names an item, and takes precedence here because it comes first. `tests/tidy.rs` checks both.

// Lets the pages link to API items by their short names.
use crate::cluster::{Cluster, transport};
use crate::{config::*, consumer::*, lag::*, partition::*, producer::*, storage::*, types::*, *};

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("tutorial.md"))]
pub mod tutorial {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("concepts.md"))]
pub mod concepts {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("write_ahead_logs.md"))]
pub mod write_ahead_logs {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("async_services.md"))]
pub mod async_services {}

#[cfg(any(not(doctest), feature = "tls"))]
#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("deployment.md"))]
pub mod deployment {}

#[cfg(any(not(doctest), feature = "tiering"))]
#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("tiered_storage.md"))]
pub mod tiered_storage {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("transports.md"))]
pub mod transports {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("segments.md"))]
pub mod segments {}

#[cfg(any(not(doctest), all(feature = "tls", feature = "wire")))]
#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("kafka_clients.md"))]
pub mod kafka_clients {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("limits.md"))]
pub mod limits {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("operations.md"))]
pub mod operations {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("monitoring.md"))]
pub mod monitoring {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("tuning.md"))]
pub mod tuning {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("scaling.md"))]
pub mod scaling {}

#[cfg(any(not(doctest), feature = "tools"))]
#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("backups.md"))]
pub mod backups {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("runbook.md"))]
pub mod runbook {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("moving_to_kafka.md"))]
pub mod moving_to_kafka {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("configuration.md"))]
pub mod configuration {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("durability.md"))]
pub mod durability {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("clusters.md"))]
pub mod clusters {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("cli.md"))]
pub mod cli {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("compatibility.md"))]
pub mod compatibility {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("file_formats.md"))]
pub mod file_formats {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("performance.md"))]
pub mod performance {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("architecture.md"))]
pub mod architecture {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("testing.md"))]
pub mod testing {}

#[doc = concat!(include_str!("rustdoc_links.md"), "\n", include_str!("glossary.md"))]
pub mod glossary {}
