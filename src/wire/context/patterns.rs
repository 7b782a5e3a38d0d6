//! Matches the regular expressions of clients. That takes time in proportion to the size of the pattern times the
//! length of all names, so it happens in the client's own request, and never under a lock.

use regex_lite::Regex;

use crate::error::Result;
use crate::group::state_machine::compile_pattern_within;

/// The largest compiled size of a pattern, which is about 4,000 states.
const MAX_COMPILED_BYTES: usize = 128 << 10;
/// The largest product of the compiled size and the length of a name. It bounds the time of one match.
const MAX_MATCH_COST: usize = 1024 * MAX_COMPILED_BYTES;

/// Compiles a pattern that will be matched against `names`.
pub(super) fn compile(pattern: &str, names: &[&str]) -> Result<Regex> {
    let longest = names.iter().map(|name| name.len()).max().unwrap_or(0);
    compile_pattern_within(pattern, MAX_COMPILED_BYTES.min(MAX_MATCH_COST / longest.max(1)))
}

/// The latest result on a connection, which serves a member's heartbeats until the topics change.
pub(in crate::wire) struct CachedMatches {
    /// A hash of the pattern and the names.
    pub(super) input: u64,
    pub(super) matches: Vec<bool>,
}
