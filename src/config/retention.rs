//! Retention limits by age and size, and retention holds for consumer groups.

use std::time::Duration;

use super::invalid_setting;
use crate::error::Error;
use crate::util::collections::SortedSet;

/// The maximum size of the encoded list of held groups, which is stored as one string.
const MAX_GROUP_LIST_BYTES: usize = 32 << 10;
/// The upper limit for `max_held_bytes`. Like Kafka's size settings, it must fit in an `i64`.
const MAX_BYTES: u64 = i64::MAX.cast_unsigned();

/// Age and size limits for a partition. Segments are deleted when either limit is exceeded. Without limits, all records
/// are kept.
///
/// A limit of zero would delete every record, although other systems take it to mean no limit. It is therefore rejected
/// with [`Error::InvalidConfig`] when the configuration is used.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Retention, TopicConfig};
/// // Keep one day, and up to 50 GiB per partition that the billing group has not consumed.
/// let retention = Retention::forever().age(Duration::from_secs(86_400)).hold_for_groups(["billing"], 50 << 30);
/// let config = TopicConfig::new().retention(retention);
/// # let _ = config;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Retention {
    pub(crate) age: Option<Duration>,
    pub(crate) bytes: Option<u64>,
    /// The groups whose unconsumed records are retained, sorted and without duplicates.
    pub(crate) held_groups: Vec<String>,
    /// The maximum number of bytes per partition to retain for those groups.
    pub(crate) max_held_bytes: u64,
    /// Whether the caller has asked to remove the topic's hold, as [`Self::without_hold`] does. If this is `false` and
    /// the two fields above are empty, the topic keeps its existing hold.
    pub(super) removes_hold: bool,
}

impl Retention {
    /// Creates a retention without limits, which keeps all records.
    #[must_use]
    pub const fn forever() -> Self {
        Self { age: None, bytes: None, held_groups: Vec::new(), max_held_bytes: 0, removes_hold: false }
    }

    /// Sets the age limit (Kafka: `retention.ms`). Default: unlimited.
    ///
    /// A record's age counts from its append, whatever its timestamp is. The record stays for at least this long. It is
    /// gone after twice this time plus an hour, unless a hold, a pin or an open transaction keeps it.
    ///
    /// The time in which the log was closed counts once the [clock](crate::clock) has confirmed it.
    #[doc(alias = "retention.ms")]
    #[must_use]
    pub const fn age(mut self, age: Duration) -> Self {
        self.age = Some(age);
        self
    }

    /// Sets the size limit, in bytes per partition (Kafka: `retention.bytes`). Default: unlimited.
    ///
    /// The oldest segments are deleted as long as at least this many bytes remain.
    #[doc(alias = "retention.bytes")]
    #[must_use]
    pub const fn bytes(mut self, bytes: u64) -> Self {
        self.bytes = Some(bytes);
        self
    }

    /// Retains records that `groups` have not consumed, even beyond the age and size limits, up to `max_bytes` per
    /// partition. Default: no groups. Kafka has no equivalent.
    ///
    /// The segment that contains the groups' lowest committed offset is kept, along with all later segments, as long as
    /// their total size is at most `max_bytes`. If they grow larger, the age and size limits apply to the oldest of
    /// them again. The deletion of such a segment is reported by
    /// [`DeletionReason::HoldExceeded`](crate::partition::DeletionReason::HoldExceeded),
    /// `LagAlert::HoldExceeded` and a logged warning.
    ///
    /// The whole partition is retained, up to `max_bytes`, if a group does not exist or has no committed offset for the
    /// partition. The same applies while the group's offsets are unavailable. The offsets of these groups never
    /// expire.
    ///
    /// In a cluster, each partition's leader enforces the hold, using offsets that can be up to five seconds old.
    ///
    /// In a compacted topic, the hold keeps the tombstones that the groups have not consumed, but not the values that
    /// newer ones replace. `Log::delete_records` ignores the hold. A partition that is opened on its own, outside a log,
    /// has no groups and rejects this setting.
    ///
    /// This call always replaces the topic's hold. No groups together with a `max_bytes` of 0 therefore remove it, like
    /// [`Self::without_hold`]. To leave a topic's hold as it is, call neither method.
    ///
    /// With any other arguments, creating or reconfiguring the topic fails with [`Error::InvalidConfig`] if `groups` is
    /// empty, a name is empty, the names exceed 32 KiB in total, or `max_bytes` is 0 or above 2<sup>63</sup> - 1.
    #[must_use]
    pub fn hold_for_groups<G: Into<String>>(mut self, groups: impl IntoIterator<Item = G>, max_bytes: u64) -> Self {
        let groups: SortedSet<String> = groups.into_iter().map(Into::into).collect();
        self.held_groups = groups.into_iter().collect();
        self.max_held_bytes = max_bytes;
        self.removes_hold = self.is_hold_empty();
        self
    }

    /// Removes the hold that [`Self::hold_for_groups`] has set on a topic. The age and size limits of this value then
    /// replace the topic's, and also apply to the records that the groups have not consumed. To keep the topic's
    /// limits, start from the retention that describing the topic returns.
    #[must_use]
    pub fn without_hold(self) -> Self {
        self.hold_for_groups(Vec::<String>::new(), 0)
    }

    /// Returns the age limit, if there is one.
    #[must_use]
    pub const fn get_age(&self) -> Option<Duration> {
        self.age
    }

    /// Returns the size limit in bytes per partition, if there is one.
    #[must_use]
    pub const fn get_bytes(&self) -> Option<u64> {
        self.bytes
    }

    /// Returns the groups whose unconsumed records are retained, sorted by name.
    #[must_use]
    pub fn get_held_groups(&self) -> &[String] {
        &self.held_groups
    }

    /// Returns the most bytes per partition that are retained for those groups, or 0 without a hold.
    #[must_use]
    pub const fn get_max_held_bytes(&self) -> u64 {
        self.max_held_bytes
    }

    /// Returns whether this value replaces a topic's hold, even if only with an empty or invalid one.
    pub(super) const fn names_hold(&self) -> bool {
        self.removes_hold || !self.is_hold_empty()
    }

    const fn is_hold_empty(&self) -> bool {
        self.held_groups.is_empty() && self.max_held_bytes == 0
    }

    /// Returns the Kafka keys of the limits that are zero.
    pub(crate) fn zero_limits(&self) -> Vec<&'static str> {
        let mut keys = Vec::new();
        if self.age == Some(Duration::ZERO) {
            keys.push("retention.ms");
        }
        if self.bytes == Some(0) {
            keys.push("retention.bytes");
        }
        keys
    }

    pub(crate) fn zero_limit_error() -> Error {
        let reason = "a limit of zero would delete every record; leave the limit out to have none, or call \
                      `delete_records` to empty a partition";
        invalid_setting("retention", reason)
    }

    /// Validates the hold settings. The error is a human-readable reason.
    pub(super) fn validate(&self) -> std::result::Result<(), String> {
        if self.held_groups.iter().any(String::is_empty) {
            return Err("held group names must not be empty".to_owned());
        }
        if format_group_list(&self.held_groups).len() > MAX_GROUP_LIST_BYTES {
            return Err(format!("held group names must not exceed {MAX_GROUP_LIST_BYTES} bytes in total"));
        }
        let has_groups = !self.held_groups.is_empty();
        let has_byte_limit = self.max_held_bytes > 0;
        if has_groups != has_byte_limit {
            return Err("a hold requires at least one group and a non-zero byte limit".to_owned());
        }
        if self.max_held_bytes > MAX_BYTES {
            return Err(format!("the byte limit of a hold must be at most 2^63 - 1, got {}", self.max_held_bytes));
        }
        Ok(())
    }
}

/// Joins group names with commas, escaping commas and backslashes with a backslash.
pub(super) fn format_group_list(groups: &[String]) -> String {
    let escaped: Vec<_> = groups.iter().map(|name| name.replace('\\', r"\\").replace(',', r"\,")).collect();
    escaped.join(",")
}

/// Parses the output of [`format_group_list`].
pub(super) fn parse_group_list(text: &str) -> std::result::Result<Vec<String>, String> {
    let mut groups = SortedSet::new();
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let empty_name_error = || format!("{text:?} contains an empty group name");
    let mut name = String::new();
    let mut chars = text.chars();
    while let Some(character) = chars.next() {
        match character {
            '\\' => {
                let Some(escaped @ ('\\' | ',')) = chars.next() else {
                    return Err(format!(
                        "invalid escape in {text:?}: a backslash must be followed by a comma or a backslash"
                    ));
                };
                name.push(escaped);
            }
            ',' if name.is_empty() => return Err(empty_name_error()),
            ',' => {
                groups.insert(name);
                name = String::new();
            }
            _ => name.push(character),
        }
    }
    if name.is_empty() {
        return Err(empty_name_error());
    }
    groups.insert(name);
    Ok(groups.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_list_round_trips_with_escapes() {
        let names = ["a", "b,c", "d\\", "\\,", " e "].map(str::to_owned);
        let groups = Retention::forever().hold_for_groups(names, 1).held_groups;
        assert_eq!(format_group_list(&groups), r" e ,\\\,,a,b\,c,d\\");
        assert_eq!(parse_group_list(&format_group_list(&groups)), Ok(groups));
        assert_eq!(parse_group_list(""), Ok(Vec::new()));
        for text in [",", "a,", ",a", "a,,b", "a\\", "\\a"] {
            assert!(parse_group_list(text).is_err(), "{text}");
        }
    }

    #[test]
    fn hold_requires_groups_and_byte_limit() {
        let hold =
            |groups: &[&str], bytes| Retention::forever().hold_for_groups(groups.iter().copied(), bytes).validate();
        assert_eq!(hold(&["a"], 1), Ok(()));
        assert_eq!(hold(&[], 0), Ok(()));
        assert_eq!(Retention::forever().validate(), Ok(()));
        let long = "x".repeat(MAX_GROUP_LIST_BYTES + 1);
        assert_eq!(hold(&[&long[1..]], 1), Ok(()));
        assert!(hold(&[&long], 1).is_err());
        for (groups, bytes) in [(&["a"][..], 0), (&[], 1), (&["a", ""], 1), (&["a"], 1 << 63)] {
            assert!(hold(groups, bytes).is_err(), "{groups:?} {bytes}");
        }
    }
}
