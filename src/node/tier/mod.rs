//! Uploads the partitions that a node leads, maintains the bucket's catalog, and restores a log from the bucket.

mod attach;
pub(crate) mod catalog;
mod inspection;
pub(crate) mod manager;
pub(crate) mod restart;
pub(crate) mod restore;
mod startup;
pub(crate) mod upload;
