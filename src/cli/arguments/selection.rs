//! The arguments that select partitions, and positions within them.

use std::ops::Range;
use std::str::FromStr;

use jiff::civil::{self, Time};
use jiff::fmt::temporal::Pieces;
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::{Offset, Timestamp, TopicPartition};

use crate::Result;
use crate::arguments::quantity::{parse_duration, parse_integer};

/// The help text for [`Position`].
pub(crate) const POSITION_HELP: &str = "\
A POSITION is one of:
  earliest, latest       the start or end of the log
  2000                   an offset
  2024-05-01T12:00:00Z   the first record at or after this time; it is in UTC unless it ends in an offset such as
                         +01:00, and a date stands for its midnight
  90m, 2h, 7d            the same for that long ago
  @1714564800000         the same for a timestamp in milliseconds";

/// The years from 2010 to 2099, in seconds since the Unix epoch.
const PLAUSIBLE_SECONDS: Range<u64> = 1_262_304_000..4_102_444_800;

/// A topic or one of its partitions, written as `TOPIC` or `TOPIC:PARTITION`.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    pub(crate) topic: String,
    pub(crate) partition: Option<u32>,
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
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
    type Err = Box<dyn std::error::Error + Send + Sync>;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("earliest") {
            Ok(Self::Earliest)
        } else if text.eq_ignore_ascii_case("latest") {
            Ok(Self::Latest)
        } else if text.eq_ignore_ascii_case("now") {
            Ok(Self::Time(SystemClock.wall()))
        } else if let Some(millis) = text.strip_prefix('@') {
            parse_timestamp(millis).map(Self::Time)
        } else if !text.starts_with(|first: char| first.is_ascii_digit()) {
            Err("expected earliest, latest, an offset, a time such as 2024-05-01T12:00Z, or an age such as 2h".into())
        } else if text.contains(['-', '/', ':']) || text.matches('.').count() == 2 {
            // This includes `01/05/2024` and `1.5.2024`, so that their error shows the right form of a date.
            parse_date_time(text).map(Self::Time)
        } else if text.contains(char::is_alphabetic) {
            parse_age(text).map(Self::Time)
        } else {
            Ok(Self::Offset(Offset(parse_integer(text)?)))
        }
    }
}

fn parse_timestamp(text: &str) -> Result<Timestamp> {
    check_millis(parse_integer(text)?, "@")
}

/// Refuses a timestamp that looks like seconds. The error suggests the value in milliseconds, after `prefix`.
pub(crate) fn check_millis(millis: i64, prefix: &str) -> Result<Timestamp> {
    if millis.try_into().is_ok_and(|seconds| PLAUSIBLE_SECONDS.contains(&seconds)) {
        let message = format!("a timestamp is in milliseconds, but this looks like seconds; write {prefix}{millis}000");
        return Err(message.into());
    }
    Ok(Timestamp(millis))
}

fn parse_age(text: &str) -> Result<Timestamp> {
    let duration = match text.rsplit_once(' ') {
        Some((duration, word)) if word.eq_ignore_ascii_case("ago") => duration,
        _ => text,
    };
    let age = parse_duration(duration)?;
    let age_millis = i64::try_from(age.as_millis()).map_err(|_| "the age is too large")?;
    Ok(Timestamp(SystemClock.wall().0.saturating_sub(age_millis)))
}

fn parse_date_time(text: &str) -> Result<Timestamp> {
    const EXPECTED: &str = "expected YYYY-MM-DD, or a time such as 2024-05-01T12:00:00+01:00";

    // Many programs print a space before the zone, which ISO 8601 does not allow.
    let text = text.to_ascii_uppercase().replace(" UTC", "Z").replace(" +", "+").replace(" -", "-");
    let pieces = Pieces::parse(&text).map_err(|error| format!("{EXPECTED}: {error}"))?;
    let offset_seconds = match pieces.to_numeric_offset() {
        Some(offset) => offset.seconds(),
        None if pieces.time_zone_annotation().is_some() => return Err(EXPECTED.into()),
        None => 0,
    };
    // A `jiff::Timestamp` cannot hold the last day of 9999, which `consume` can print.
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let local_millis = local.duration_since(civil::date(1970, 1, 1).into()).as_millis();
    Ok(Timestamp(i64::try_from(local_millis)? - i64::from(offset_seconds) * 1000))
}

/// Detects a Unix time that was given as an offset. Returns that time if `offset`, read as seconds, milliseconds,
/// microseconds or nanoseconds, is within [`PLAUSIBLE_SECONDS`].
pub(crate) fn as_plausible_time(offset: Offset) -> Option<Timestamp> {
    let mut units_per_second = [1, 1_000, 1_000_000, 1_000_000_000].into_iter();
    let units = units_per_second.find(|units| PLAUSIBLE_SECONDS.contains(&(offset.0 / units)))?;
    let millis = u128::from(offset.0) * 1000 / u128::from(units);
    millis.try_into().ok().map(Timestamp)
}

/// Describes an offset that is greater than the `end` of its partition.
pub(crate) fn beyond_end(offset: Offset, partition: &TopicPartition, end: Offset) -> String {
    let advice = match as_plausible_time(offset) {
        Some(Timestamp(millis)) => format!("if it is a time, use the position @{millis}"),
        None => "check the offset, or write a time as 2024-05-01T12:00Z, or as @ and its milliseconds".to_owned(),
    };
    format!("offset {offset} is beyond the end of {partition}, which is at offset {end}; {advice}")
}
