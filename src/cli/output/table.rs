//! Rows of values that can be printed as a table or as JSON.

use std::fmt;
use std::time::Duration;

use bytesize::ByteSize;
use comfy_table::{CellAlignment, Table, presets};
use serde_json::Value;
use taffrail::{NodeId, Offset};

use super::{escape, format_duration};

/// Cells with their JSON field names. The headers of a table are derived from the names.
pub(crate) type Row = Vec<(&'static str, Cell)>;

/// One value in a row. A table shows sizes and durations with their units, and JSON shows them as plain numbers.
#[derive(Clone, Debug)]
pub(crate) enum Cell {
    Text(String),
    Number(u64),
    /// A size. The field name ends in `_bytes`.
    Bytes(u64),
    /// A duration, in milliseconds in JSON. The field name ends in `_ms`.
    Duration(Duration),
    /// A number per second.
    Rate(f64),
    /// Node ids, which are an array in JSON.
    Nodes(Vec<NodeId>),
    /// An unknown, absent or unlimited value.
    Null,
}

impl Cell {
    pub(crate) fn text(text: &impl ToString) -> Self {
        Self::Text(text.to_string())
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Number(count as u64)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self, Self::Text(_) | Self::Nodes(_))
    }

    fn to_json(&self) -> Value {
        match self {
            Self::Text(text) => text.as_str().into(),
            Self::Number(number) | Self::Bytes(number) => (*number).into(),
            Self::Duration(duration) => u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).into(),
            Self::Rate(rate) => (*rate).into(),
            Self::Nodes(nodes) => nodes.iter().map(|node| node.0).collect(),
            Self::Null => Value::Null,
        }
    }

    /// Returns the column header for the field `name`. It omits the unit, because each cell shows its own.
    pub(crate) fn header(name: &str) -> String {
        let name = name.strip_suffix("_ms").or(name.strip_suffix("_bytes")).unwrap_or(name);
        name.replace("_per_second", "/s").replace('_', " ").to_uppercase()
    }
}

impl From<Offset> for Cell {
    fn from(offset: Offset) -> Self {
        Self::Number(offset.0)
    }
}

impl From<NodeId> for Cell {
    fn from(node: NodeId) -> Self {
        Self::Number(node.0.into())
    }
}

impl From<Duration> for Cell {
    fn from(duration: Duration) -> Self {
        Self::Duration(duration)
    }
}

impl<T: Into<Self>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Self {
        match value {
            Some(value) => value.into(),
            None => Self::Null,
        }
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(&escape(text.as_bytes())),
            Self::Number(number) => write!(f, "{number}"),
            Self::Bytes(bytes) => write!(f, "{}", ByteSize(*bytes)),
            Self::Duration(duration) => f.write_str(&format_duration(*duration)),
            Self::Rate(rate) => write!(f, "{rate:.1}"),
            Self::Nodes(nodes) => {
                let ids: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
                f.write_str(&ids.join(","))
            }
            Self::Null => f.write_str("-"),
        }
    }
}

pub(crate) fn json_object(row: &Row) -> Value {
    row.iter().map(|(name, cell)| (*name, cell.to_json())).collect()
}

/// Formats rows that have the same fields. Columns without text are aligned to the right.
pub(super) fn format(rows: &[Row]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if let Some(first_row) = rows.first() {
        table.set_header(first_row.iter().map(|(name, _)| Cell::header(name)));
    }
    for row in rows {
        table.add_row(row.iter().map(|(_, cell)| cell.to_string()));
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        let has_text = rows.iter().map(|row| &row[index]).any(|(_, cell)| cell.is_text());
        if !has_text {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}
