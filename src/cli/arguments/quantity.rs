//! The syntax of every option that takes a number, a duration or a size.

use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;

use crate::Result;

/// `humantime` panics on some durations near `Duration::MAX`, all of which have more digits than this.
const MAX_DIGITS: usize = 15;

/// Returns whether `text` is one of the ways to say that there is no limit.
pub(crate) fn is_unlimited(text: &str) -> bool {
    ["unlimited", "forever", "never", "infinite", "-1"].iter().any(|word| word.eq_ignore_ascii_case(text.trim()))
}

pub(crate) fn parse_integer<T: FromStr<Err = ParseIntError>>(text: &str) -> Result<T> {
    check_separators(text)?;
    Ok(text.trim().parse()?)
}

/// Parses a duration such as `90m` or `1h 30m`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration> {
    let text = text.trim();
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    if digits > MAX_DIGITS {
        return Err(format!("expected a duration with at most {MAX_DIGITS} digits, such as 90m").into());
    }
    if !text.starts_with(|first: char| first.is_ascii_digit()) {
        return Err("expected a duration such as 90m or 7d".into());
    }
    check_separators(text)?;
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        let (minutes, months) = (text.replace('M', "m"), text.replace('M', "months"));
        return Err(format!("the unit M is ambiguous; write {minutes} for minutes, or {months}").into());
    }
    Ok(humantime::parse_duration(&text.to_lowercase())?)
}

/// Parses a size such as `500MiB` to bytes.
pub(crate) fn parse_size(text: &str) -> Result<u64> {
    const EXPECTED: &str = "expected a size such as 500MiB or 2GB";

    let text = text.trim();
    if !text.starts_with(|first: char| first.is_ascii_digit()) {
        return Err(EXPECTED.into());
    }
    check_separators(text)?;
    let number = text.trim_end_matches(char::is_alphabetic).trim_end();
    match text[number.len()..].trim_start() {
        "m" => Err(format!("m means minutes in a duration; for a size, write {number}MiB or {number}MB").into()),
        "" if number.contains('.') => Err("a size with a fraction needs a unit, as in 1.5GiB".into()),
        _ => Ok(text.parse::<ByteSize>().map_err(|_| EXPECTED)?.as_u64()),
    }
}

/// Refuses numbers such as `1,500` and `1.500`, which are 1500 in some countries and 1.5 in others.
fn check_separators(text: &str) -> Result<()> {
    let is_digit = |character: char| character.is_ascii_digit();
    for (index, separator) in text.match_indices([',', '.', '\'', '_', ' ', '\u{a0}', '\u{202f}']) {
        let before = text[..index].rsplit(|character| !is_digit(character)).next().unwrap_or_default();
        let after = text[index + separator.len()..].split(|character| !is_digit(character)).next().unwrap_or_default();
        // A point cannot separate thousands in `1.5` or `0.500`.
        let is_decimal_point = separator == "." && (after.len() != 3 || before == "0");
        if !before.is_empty() && !after.is_empty() && !is_decimal_point {
            return Err(format!(
                "the {separator:?} could separate thousands or start a fraction; write a number such as 1500 or 1.5"
            )
            .into());
        }
    }
    Ok(())
}
