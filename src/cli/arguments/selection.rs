//! The arguments that select partitions, and positions within them.

use std::str::FromStr;
use std::time::UNIX_EPOCH;

use taffrail::clock::{Clock as _, SystemClock};
use taffrail::{Offset, Timestamp};

use crate::Result;
use crate::arguments::duration::parse_duration;

/// The help text for [`Position`].
pub(crate) const POSITION_HELP: &str = "\
A POSITION is one of:
  earliest, latest       the start or end of the log
  2000                   an offset
  2024-05-01T12:00:00Z   the first record at or after this time in UTC; a date stands for its midnight
  90m, 2h, 7d            the same for that long ago
  @1714564800000         the same for a timestamp in milliseconds";

/// A topic or one of its partitions, written as `TOPIC` or `TOPIC:PARTITION`.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    pub(crate) topic: String,
    pub(crate) partition: Option<u32>,
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((topic, index)) = text.split_once(':') else {
            return Ok(Self { topic: text.to_owned(), partition: None });
        };
        let index = index.parse().map_err(|_| format!("the partition must be a number, got {index:?}"))?;
        Ok(Self { topic: topic.to_owned(), partition: Some(index) })
    }
}

/// A position in a partition. [`POSITION_HELP`] describes the syntax.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Position {
    Earliest,
    /// The last stable offset.
    Latest,
    Offset(Offset),
    /// The first record at or after this time, or the last stable offset if there is none.
    Time(Timestamp),
}

impl FromStr for Position {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let position = match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ if text.bytes().all(|byte| byte.is_ascii_digit()) => {
                text.parse().ok().map(|offset| Self::Offset(Offset(offset)))
            }
            _ => parse_time(text).map(Self::Time),
        };
        position.ok_or_else(|| "expected earliest, latest, an offset, a UTC time, or an age such as 2h".to_owned())
    }
}

fn parse_time(text: &str) -> Option<Timestamp> {
    if let Some(millis) = text.strip_prefix('@') {
        return millis.parse().ok().map(Timestamp);
    }
    if let Ok(age) = parse_duration(text) {
        let age_millis = i64::try_from(age.as_millis()).ok()?;
        return SystemClock.wall().0.checked_sub(age_millis).map(Timestamp);
    }
    // `humantime` would ignore the time zone in `12:00:00.000+02:00`, and any text after the `Z` in `12:00:00Z`.
    if let Some(zone_start) = text.find(['+', 'Z'])
        && !matches!(&text[zone_start..], "Z" | "+00:00")
    {
        return None;
    }
    let time = match humantime::parse_rfc3339_weak(text) {
        Ok(time) => time,
        // A date stands for its midnight.
        Err(_) => humantime::parse_rfc3339(&format!("{text}T00:00:00Z")).ok()?,
    };
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    let millis = i64::try_from(since_epoch.as_millis()).ok()?;
    Some(Timestamp(millis))
}
