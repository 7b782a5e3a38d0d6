//! Input as people save or type it must act like clean input, or be refused with its cause.

mod arguments;
mod records;

use crate::{Run, Workspace};

/// Returns `text` as various editors and shells save it.
pub(crate) fn saved_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let windows = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{windows}");
    vec![
        ("CRLF", windows.clone().into()),
        ("CRLF without the last LF", windows.trim_end_matches('\n').into()),
        ("no last newline", text.trim_end().into()),
        ("blank lines", format!("\n{text}\n \t\n\n").into()),
        ("UTF-8 with a mark", marked.clone().into()),
        ("joined files with marks", format!("\u{feff}{}", text.replace('\n', "\n\u{feff}")).into()),
        ("UTF-16LE", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16BE", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

impl Workspace {
    /// Runs `line` with one more argument, which may have spaces.
    pub(crate) fn run_with_value(&self, line: &str, value: &str) -> Run {
        Run::of(self.command(line).arg(value), b"")
    }
}

impl Run {
    #[track_caller]
    pub(crate) fn refused(&self, cause: &str) {
        assert!(matches!(self.code, Some(1 | 2)) && self.stderr.contains(cause), "expected {cause:?}: {self:?}");
    }
}
