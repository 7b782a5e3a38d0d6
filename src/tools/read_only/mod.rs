//! Reads a log directory that another process may have open.

mod lag;
pub(crate) mod log;
pub(crate) mod stored_log;
