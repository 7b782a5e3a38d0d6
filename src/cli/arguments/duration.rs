//! The syntax of every option that takes a duration.

use std::time::Duration;

use crate::Result;

/// `humantime` panics on some durations near `Duration::MAX`, all of which have more digits than this.
const MAX_DIGITS: usize = 15;

/// Parses a duration such as `90m` or `1h 30m`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration> {
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    if digits > MAX_DIGITS {
        return Err(format!("expected a duration with at most {MAX_DIGITS} digits, such as 90m").into());
    }
    Ok(humantime::parse_duration(text)?)
}
