//! Draws the screen of `top`: a graph and a table for the topics, and the same for the groups.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Stylize as _};
use ratatui::symbols::Marker;
use ratatui::text::Line;
use ratatui::widgets::{Axis, Block, Chart, Dataset, GraphType, Row, Table};

use super::sampler::{Entry, Sample};
use crate::output::{Cell, format_duration, format_time};

/// The number of sampling intervals that a graph spans.
const INTERVALS: u32 = 60;
/// The colors of the lines in a graph. Only the first rows of a table are plotted, one per color.
const COLORS: [Color; 6] = [Color::Cyan, Color::Yellow, Color::Green, Color::Magenta, Color::Blue, Color::Red];
const MIN_COLUMN_WIDTH: u16 = 10;

pub(super) struct Screen {
    /// The time that a graph spans.
    span: Duration,
    status: Line<'static>,
    topics: Panel,
    groups: Panel,
}

impl Screen {
    pub(super) fn new(interval: Duration) -> Self {
        Self { span: interval * INTERVALS, status: Line::default(), topics: Panel::default(), groups: Panel::default() }
    }

    pub(super) fn push(&mut self, sample: Sample) {
        self.status = match sample.errors.first() {
            Some(error) => Line::from(format!("error: {error}")).red(),
            None => Line::from(format!("{}  {}  press q to quit", sample.title, format_time(sample.time))),
        };
        self.topics.push(sample.topics);
        self.groups.push(sample.groups);
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let layout = Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Fill(1)]);
        let [status, topics, groups] = layout.areas(frame.area());
        frame.render_widget(&self.status, status);
        self.topics.draw(frame, topics, " Topics: records per second ", self.span);
        self.groups.draw(frame, groups, " Groups: lag in records ", self.span);
    }
}

/// The latest entries for topics or groups, and their history.
#[derive(Default)]
struct Panel {
    entries: Vec<Entry>,
    series: BTreeMap<String, Series>,
}

/// The recent values of one topic or group.
#[derive(Default)]
struct Series {
    /// The values, newest first.
    values: VecDeque<f64>,
    /// The color, which an entry keeps for as long as it is in the graph.
    color: Option<Color>,
}

impl Series {
    /// Returns the points of the line. The newest value is at x = 0, and older ones are to its left.
    fn points(&self) -> Vec<(f64, f64)> {
        (0..).zip(&self.values).map(|(age, value)| (-f64::from(age), *value)).collect()
    }
}

impl Panel {
    fn push(&mut self, entries: Vec<Entry>) {
        let mut previous = std::mem::take(&mut self.series);
        for (rank, entry) in entries.iter().enumerate() {
            let mut series = previous.remove(&entry.name).unwrap_or_default();
            if let Some(value) = entry.value {
                series.values.push_front(value);
            }
            series.values.truncate(INTERVALS as usize + 1);
            if rank >= COLORS.len() {
                series.color = None;
            }
            self.series.insert(entry.name.clone(), series);
        }
        self.entries = entries;
        self.assign_colors();
    }

    /// Gives an unused color to each entry that has just entered the graph.
    fn assign_colors(&mut self) {
        let used_colors: Vec<Color> = self.series.values().filter_map(|series| series.color).collect();
        let mut free_colors = COLORS.into_iter().filter(|color| !used_colors.contains(color));
        for entry in self.entries.iter().take(COLORS.len()) {
            if let Some(series) = self.series.get_mut(&entry.name)
                && series.color.is_none()
            {
                series.color = free_colors.next();
            }
        }
    }

    fn draw(&self, frame: &mut Frame<'_>, area: Rect, title: &str, span: Duration) {
        let block = Block::bordered().title(title.bold());
        let inner = block.inner(area);
        // The table has a header, and leaves at least half of the panel to the graph.
        let full_table_height = u16::try_from(self.entries.len() + 1).unwrap_or(u16::MAX);
        let table_height = full_table_height.min(inner.height / 2);
        let visible_rows = usize::from(table_height.saturating_sub(1));
        let hidden = self.entries.len().saturating_sub(visible_rows);
        let footer = if hidden > 0 { format!(" {hidden} more ") } else { String::new() };
        frame.render_widget(block.title_bottom(footer), area);
        if self.entries.is_empty() {
            frame.render_widget("none", inner);
            return;
        }
        let [graph, table] = Layout::vertical([Constraint::Fill(1), Constraint::Length(table_height)]).areas(inner);
        self.draw_graph(frame, graph, span);
        frame.render_widget(self.table(table.width), table);
    }

    fn draw_graph(&self, frame: &mut Frame<'_>, area: Rect, span: Duration) {
        let mut lines = Vec::new();
        let mut max: f64 = 1.0;
        for series in self.series.values() {
            let Some(color) = series.color else { continue };
            lines.push((color, series.points()));
            for value in &series.values {
                max = max.max(*value);
            }
        }
        let max = max.ceil();
        let datasets = lines.iter().map(|(color, points)| {
            Dataset::default().marker(Marker::Braille).graph_type(GraphType::Line).fg(*color).data(points)
        });
        let time_labels = [format!("-{}", format_duration(span)), "now".to_owned()];
        let chart = Chart::new(datasets.collect())
            .x_axis(Axis::default().bounds([-f64::from(INTERVALS), 0.0]).labels(time_labels))
            .y_axis(Axis::default().bounds([0.0, max]).labels(["0".to_owned(), format!("{max:.0}")]));
        frame.render_widget(chart, area);
    }

    /// Returns a table with as many columns as fit in `width`.
    fn table(&self, width: u16) -> Table<'_> {
        let headers = self.headers_that_fit(width);
        // The column with the names takes the remaining space.
        let mut widths = vec![Constraint::Min(MIN_COLUMN_WIDTH)];
        for header in headers.iter().skip(1) {
            widths.push(Constraint::Length(column_width(header)));
        }
        let mut rows = Vec::new();
        for entry in &self.entries {
            let color = self.series.get(&entry.name).and_then(|series| series.color).unwrap_or_default();
            let cells = entry.row.iter().take(widths.len()).map(|(_, cell)| cell.to_string());
            rows.push(aligned_row(cells).fg(color));
        }
        Table::new(rows, widths).header(aligned_row(headers).bold())
    }

    fn headers_that_fit(&self, width: u16) -> Vec<String> {
        let Some(entry) = self.entries.first() else { return Vec::new() };
        let mut headers = Vec::new();
        let mut used_width = 0;
        for (name, _) in &entry.row {
            let header = Cell::header(name);
            // A space follows each column, but the space after the last one need not fit.
            used_width += column_width(&header) + 1;
            if used_width > width.saturating_add(1) {
                break;
            }
            headers.push(header);
        }
        headers
    }
}

fn column_width(header: &str) -> u16 {
    u16::try_from(header.len()).unwrap_or(0).max(MIN_COLUMN_WIDTH)
}

/// Aligns the first cell, which has the name, to the left. The others have numbers, and are aligned to the right.
fn aligned_row(cells: impl IntoIterator<Item = String>) -> Row<'static> {
    let mut lines = Vec::new();
    for (column, text) in cells.into_iter().enumerate() {
        let alignment = if column == 0 { Alignment::Left } else { Alignment::Right };
        lines.push(Line::from(text).alignment(alignment));
    }
    Row::new(lines)
}
