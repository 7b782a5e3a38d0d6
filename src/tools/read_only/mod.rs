//! Reads a log directory that another process may have open.

pub(crate) mod freshness;
mod lag;
pub(crate) mod log;
pub(crate) mod stored_log;
