//! Formats and parses the names of the files that are named after an offset.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::types::Offset;

/// The number of digits in the offset of a file name.
const DIGITS: usize = 20;

/// The name of a log, index or producer snapshot file: an offset padded to 20 digits, and a suffix.
///
/// ```
/// use taffrail::{Offset, segment::SegmentFileName};
///
/// let name = SegmentFileName::parse("00000000000000000100.index").expect("the name is valid");
/// assert_eq!(name.to_string(), "00000000000000000100.index");
/// assert_eq!((name.offset, name.suffix), (Offset(100), ".index"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SegmentFileName<'a> {
    /// The base offset of the segment, or the offset of the snapshot.
    pub offset: Offset,
    /// Everything after the digits, such as `.log` or `.index.swap`.
    pub suffix: &'a str,
}

impl<'a> SegmentFileName<'a> {
    /// Creates a name. `suffix` includes its leading dot.
    pub(crate) const fn new(offset: Offset, suffix: &'a str) -> Self {
        Self { offset, suffix }
    }

    /// Returns the name of a segment's `.log` file.
    pub(crate) const fn log(base_offset: Offset) -> Self {
        Self::new(base_offset, ".log")
    }

    /// Parses a name. Returns `None` unless it starts with exactly 20 digits, whose value is at most [`Offset::MAX`].
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (digits, suffix) = split_digits(name)?;
        let offset = Offset::from_i64(digits.parse().ok()?)?;
        Some(Self { offset, suffix })
    }

    /// Returns the path of the file with this name in `directory`.
    pub(crate) fn path_in(self, directory: &Path) -> PathBuf {
        directory.join(self.to_string())
    }

    /// Returns the offset in `name`, if the name is valid and has exactly this suffix.
    pub(crate) fn parse_offset(name: &'a str, suffix: &str) -> Option<Offset> {
        let parsed = Self::parse(name)?;
        if parsed.suffix == suffix { Some(parsed.offset) } else { None }
    }

    /// Returns the number in the first 20 bytes of a name that ends in `suffix`. Anything may come between the two,
    /// such as the epoch in the name of a Kafka metadata snapshot.
    pub(crate) fn parse_leading_offset(name: &str, suffix: &str) -> Option<Offset> {
        let stem = name.strip_suffix(suffix)?;
        let digits = stem.get(..DIGITS)?;
        digits.parse().ok().map(Offset)
    }

    /// Returns `true` if `name` has the form of a `.log` file's name, even if its offset is out of range.
    pub(crate) fn resembles_log(name: &str) -> bool {
        matches!(split_digits(name), Some((_, ".log")))
    }
}

impl fmt::Display for SegmentFileName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$}{}", self.offset.0, self.suffix)
    }
}

/// Splits `name` after its leading digits, if there are exactly 20.
fn split_digits(name: &str) -> Option<(&str, &str)> {
    let bytes = name.as_bytes();
    let mut count = 0;
    while count < bytes.len() && bytes[count].is_ascii_digit() {
        count += 1;
    }
    if count == DIGITS { Some(name.split_at(DIGITS)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::{Offset, SegmentFileName};

    #[test]
    fn only_twenty_digits_in_range_are_an_offset() {
        let largest = SegmentFileName::log(Offset::MAX).to_string();
        assert_eq!(SegmentFileName::parse_offset(&largest, ".log"), Some(Offset::MAX));
        assert_eq!(SegmentFileName::parse_offset(&largest, ".log.swap"), None);
        for name in ["1.log", "+0000000000000000001.log", "000000000000000000001.log", "09223372036854775808.log"] {
            assert_eq!(SegmentFileName::parse(name), None, "{name}");
        }
    }
}
