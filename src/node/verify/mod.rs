//! Verifies and repairs a log directory without starting a node.

mod metadata;
mod originals;
mod repair;
mod report;
mod scan;

pub(crate) use repair::repair;
pub use report::{LostSettings, Progress, RepairMode, RepairReport, VerifyReport};
pub(crate) use scan::Scanner;
