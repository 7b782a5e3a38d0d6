//! Formats the numbers of a capacity plan, which can exceed 64 bits. Units are decimal.

/// Formats a duration in seconds, adding the equivalent in minutes or hours if it is a minute or longer.
pub(super) fn format_duration(seconds: u128) -> String {
    let text = format!("{} s", format_count(seconds));
    match seconds {
        0..60 => text,
        60..3600 => format!("{text} = {} min", format_tenths(seconds * 10 / 60)),
        _ => format!("{text} = {} h", format_tenths(seconds * 10 / 3600)),
    }
}

/// Formats a size whose exact value is positive. If integer division rounded it down to zero, returns "less than 1 B".
pub(super) fn format_nonzero_bytes(number: u128) -> String {
    if number > 0 { format_bytes(number) } else { "less than 1 B".to_owned() }
}

/// Formats a count with thousands separators, or in billions if it is that large.
pub(super) fn format_count(number: u128) -> String {
    const BILLION: u128 = 1_000_000_000;
    if number >= BILLION {
        return format!("{} billion", format_tenths(number * 10 / BILLION));
    }
    with_commas(number)
}

/// Formats a size with three significant digits.
pub(super) fn format_bytes(number: u128) -> String {
    let Some((unit, name)) = largest_unit(number) else { return format!("{number} B") };
    let digits = match number / unit {
        0..10 => format_hundredths((number * 100 + unit / 2) / unit),
        10..100 => format_tenths((number * 10 + unit / 2) / unit),
        _ => with_commas((number + unit / 2) / unit),
    };
    format!("{digits} {name}")
}

/// Formats a size with one decimal place, for the plan's "per day" line.
pub(super) fn format_daily_bytes(number: u128) -> String {
    let Some((unit, name)) = largest_unit(number) else { return format!("{number} B") };
    format!("{} {name}", format_tenths((number * 10 + unit / 2) / unit))
}

/// Returns the size in bytes and the name of the largest unit that does not exceed `number`, or `None` below 1 KB.
fn largest_unit(number: u128) -> Option<(u128, &'static str)> {
    const UNITS: [(u128, &str); 5] = [
        (1_000_000_000_000_000, "PB"),
        (1_000_000_000_000, "TB"),
        (1_000_000_000, "GB"),
        (1_000_000, "MB"),
        (1000, "KB"),
    ];
    UNITS.into_iter().find(|(unit, _)| number >= *unit)
}

fn with_commas(number: u128) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats `number / 10`, omitting a zero fraction.
fn format_tenths(number: u128) -> String {
    if number.is_multiple_of(10) {
        with_commas(number / 10)
    } else {
        format!("{}.{}", with_commas(number / 10), number % 10)
    }
}

/// Formats `number / 100`, omitting trailing zeros in the fraction.
fn format_hundredths(number: u128) -> String {
    if number.is_multiple_of(10) { format_tenths(number / 10) } else { format!("{}.{:02}", number / 100, number % 100) }
}
