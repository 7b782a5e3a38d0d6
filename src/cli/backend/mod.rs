//! The log that a command works on: a directory, or a running server. A command's logic uses only [`Backend`], and so
//! exists once for both.

mod directory;
mod interface;
pub(crate) mod location;
pub(crate) mod outcome;
mod server;
mod session;
mod writers;

pub(crate) use interface::{Access, Backend, Details, Reset, Segment, Status, Tier, Topic};
pub(crate) use location::Location;
