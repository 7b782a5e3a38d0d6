//! The commands that bring a log back after damage, or the loss of its disks or of its objects.

pub(crate) mod attach;
pub(crate) mod repair;
pub(crate) mod restore;
