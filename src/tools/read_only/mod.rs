//! Reads a log directory that another process may have open.

pub(crate) mod log;
pub(crate) mod stored_log;
