//! Validates and normalizes the value of a topic setting, as Kafka's `ConfigDef` does.

use std::ops::RangeInclusive;

use self::KafkaType::{Boolean, CleanupPolicies, GzipLevel, Int, Long, OneOf, Ratio, Replicas};
use super::{ParseResult, parse_bool};

/// The values that Kafka accepts for a setting.
pub(crate) enum KafkaType {
    Boolean,
    Int(RangeInclusive<i64>),
    Long(RangeInclusive<i64>),
    GzipLevel,
    Ratio,
    OneOf(&'static [&'static str]),
    CleanupPolicies,
    /// `*`, or a list of `partition:node`.
    Replicas,
}

impl KafkaType {
    /// Returns the `config_type` for `DescribeConfigs`.
    pub(crate) const fn type_code(&self) -> i8 {
        match self {
            Boolean => 1,
            OneOf(_) => 2,
            Int(_) | GzipLevel => 3,
            Long(_) => 5,
            Ratio => 6,
            CleanupPolicies | Replicas => 7,
        }
    }

    pub(crate) const fn is_list(&self) -> bool {
        matches!(self, CleanupPolicies | Replicas)
    }

    /// Validates a value, and returns it as Kafka describes it: ` +5` becomes `5`, and `TRUE` becomes `true`.
    pub(crate) fn normalize(&self, value: &str) -> ParseResult<String> {
        let value = trim(value);
        match self {
            Boolean => Ok(parse_bool(value)?.to_string()),
            Int(range) | Long(range) => normalize_number(value, range),
            GzipLevel if value.parse() == Ok(-1) => Ok("-1".to_owned()),
            GzipLevel => normalize_number(value, &(1..=9)),
            Ratio => normalize_ratio(value),
            OneOf(names) if names.contains(&value) => Ok(value.to_owned()),
            OneOf(names) => Err(format!("expected one of {names:?}, got {value:?}")),
            CleanupPolicies => normalize_policies(value),
            Replicas => normalize_replicas(value),
        }
    }
}

pub(crate) fn split_list(list: &str) -> Vec<&str> {
    if list.is_empty() { Vec::new() } else { list.split(',').map(trim).collect() }
}

/// Removes the same characters as Java's `String.trim`.
fn trim(text: &str) -> &str {
    text.trim_matches(|character| character <= ' ')
}

fn normalize_number(value: &str, range: &RangeInclusive<i64>) -> ParseResult<String> {
    match value.parse::<i64>() {
        Ok(number) if range.contains(&number) => Ok(number.to_string()),
        _ => Err(format!("expected a number between {} and {}, got {value:?}", range.start(), range.end())),
    }
}

/// Parses and formats a decimal number as Java does. Kafka's range check lets `NaN` pass.
fn normalize_ratio(value: &str) -> ParseResult<String> {
    if value == "NaN" {
        return Ok(value.to_owned());
    }
    let digits = value.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(value);
    let ratio = match digits.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => ratio,
        _ => return Err(format!("expected a number between 0 and 1, got {value:?}")),
    };
    // Java uses scientific notation below 0.001, with at least one digit after the point, as in `1.0E-4`.
    if ratio == 0.0 || ratio >= 0.001 {
        return Ok(format!("{ratio:?}"));
    }
    let scientific = format!("{ratio:E}");
    if scientific.contains('.') { Ok(scientific) } else { Ok(format!("{ratio:.1E}")) }
}

fn normalize_policies(value: &str) -> ParseResult<String> {
    let mut policies = Vec::new();
    for policy in split_list(value) {
        if !matches!(policy, "compact" | "delete") {
            return Err(format!("expected a list of \"compact\" and \"delete\", got {value:?}"));
        }
        if !policies.contains(&policy) {
            policies.push(policy);
        }
    }
    Ok(policies.join(","))
}

fn normalize_replicas(value: &str) -> ParseResult<String> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_valid = |replica: &&str| match replica.split_once(':') {
        Some((partition, node)) => is_number(partition) && is_number(node),
        None => replica.is_empty(),
    };
    let replicas = split_list(value);
    if value != "*" && !replicas.iter().all(is_valid) {
        return Err(format!("expected \"*\" or a list of partition:broker, got {value:?}"));
    }
    Ok(replicas.join(","))
}
