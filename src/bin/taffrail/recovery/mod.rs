//! The commands that bring a log back after the loss of its disks or of its objects.

pub(crate) mod attach;
pub(crate) mod restore;
