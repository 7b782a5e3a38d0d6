//! Prints results to stdout, and notes, errors and progress bars to stderr.

mod errors;
pub(crate) mod record_json;
mod table;

use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;
use taffrail::clock::{Clock as _, SystemClock};

pub(crate) use errors::{describe_error, report_error};
pub(crate) use table::{Cell, Row, json_object};

/// The JSON field that says how old an answer is.
pub(crate) const STALENESS_FIELD: &str = "staleness_ms";

/// Prints a command's result as text or as JSON.
///
/// A closed pipe is ignored, so that the command finishes its work and exits with its own status. Commands that stream
/// their output write to stdout directly, and stop at a closed pipe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    /// Prints a line, unless the output is JSON.
    pub(crate) fn text(self, line: impl Display) -> io::Result<()> {
        if self.json { Ok(()) } else { print_line(line) }
    }

    /// Prints a line, which goes to stderr if the output is JSON.
    pub(crate) fn text_or_note(self, line: impl Display) -> io::Result<()> {
        if self.json {
            note(line);
            return Ok(());
        }
        print_line(line)
    }

    /// Prints a value on one line, if the output is JSON.
    pub(crate) fn json(self, value: &Value) -> io::Result<()> {
        if self.json { print_line(value) } else { Ok(()) }
    }

    /// Prints rows as a table, or as one JSON object each.
    pub(crate) fn rows(self, rows: &[Row]) -> io::Result<()> {
        if self.json {
            for row in rows {
                print_line(json_object(row))?;
            }
        } else if !rows.is_empty() {
            print_line(table::format(rows))?;
        }
        Ok(())
    }

    /// Like [`Self::rows`], and adds the age of the answer to each JSON object. A table omits the age, because
    /// opening the log has already printed a note about it.
    pub(crate) fn rows_with_staleness(self, mut rows: Vec<Row>, staleness: Duration) -> io::Result<()> {
        if self.json {
            for row in &mut rows {
                row.push((STALENESS_FIELD, Cell::Duration(staleness)));
            }
        }
        self.rows(&rows)
    }
}

/// Prints a line to stdout, and ignores a closed pipe.
pub(crate) fn print_line(line: impl Display) -> io::Result<()> {
    match writeln!(io::stdout(), "{line}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Prints a line to stderr. Unlike `eprintln!`, this does not panic if stderr is closed.
pub(crate) fn note(line: impl Display) {
    // There is nowhere to report this error.
    let _ = writeln!(io::stderr(), "{line}");
}

pub(crate) fn note_dry_run() {
    note("dry run: nothing was changed; add --write to apply this");
}

pub(crate) fn exit_code(is_success: bool) -> ExitCode {
    if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns a progress bar that counts bytes. It is hidden unless stderr is a terminal, and disappears when dropped.
pub(crate) fn progress_bar(action: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} [{wide_bar}] {bytes} of {total_bytes}, {eta} left");
    let style = style.expect("the template is valid").progress_chars("=> ");
    ProgressBar::new(0).with_style(style).with_message(action).with_finish(ProgressFinish::AndClear)
}

/// Formats a count with a noun that has a regular plural.
pub(crate) fn plural(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" {
        ""
    } else if noun.ends_with("ch") {
        "es"
    } else {
        "s"
    };
    format!("{count} {noun}{suffix}")
}

/// Returns the time that has passed since `timestamp`, or zero if that is in the future.
pub(crate) fn time_since(timestamp: taffrail::Timestamp) -> Duration {
    let millis = SystemClock.wall().0.saturating_sub(timestamp.0);
    Duration::from_millis(millis.try_into().unwrap_or(0))
}

/// Formats a duration with its two largest units, such as `6d 23h`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = minutes / 60;
    let days = hours / 24;
    if days > 0 {
        format_two_units(days, 'd', hours % 24, 'h')
    } else if hours > 0 {
        format_two_units(hours, 'h', minutes % 60, 'm')
    } else if minutes > 0 {
        format_two_units(minutes, 'm', seconds % 60, 's')
    } else if seconds > 0 || duration.is_zero() {
        format!("{seconds}s")
    } else {
        format!("{}ms", duration.as_millis())
    }
}

fn format_two_units(major: u64, major_unit: char, minor: u64, minor_unit: char) -> String {
    if minor == 0 { format!("{major}{major_unit}") } else { format!("{major}{major_unit} {minor}{minor_unit}") }
}

/// Formats a timestamp as RFC 3339 in UTC, such as `2024-05-01T12:00:00.000Z`. If its year is not between 1970 and
/// 9999, returns the number of milliseconds after an `@`, because a position without it is an offset.
pub(crate) fn format_time(timestamp: taffrail::Timestamp) -> String {
    const YEAR_10000_MILLIS: i64 = 253_402_300_800_000;
    if !(0..YEAR_10000_MILLIS).contains(&timestamp.0) {
        return format!("@{timestamp}");
    }
    let time = std::time::UNIX_EPOCH + Duration::from_millis(timestamp.0.unsigned_abs());
    humantime::format_rfc3339_millis(time).to_string()
}

/// Escapes backslashes, control characters and invalid UTF-8, so that the text fits on one line and cannot control a
/// terminal.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            // Bidirectional overrides and isolates can make a terminal show text in a misleading order.
            let is_bidirectional = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character == '\\' || character.is_control() || is_bidirectional {
                let mut buffer = [0; 4];
                let encoded = character.encode_utf8(&mut buffer);
                push_escaped(&mut text, encoded.as_bytes());
            } else {
                text.push(character);
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }
    text
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    // Writing to a `String` cannot fail.
    let _ = write!(text, "{}", bytes.escape_ascii());
}
