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

pub(super) struct Screen {
    title: String,
    /// The time that a graph spans.
    span: Duration,
    status: Line<'static>,
    topics: Panel,
    groups: Panel,
}

impl Screen {
    pub(super) fn new(title: String, interval: Duration) -> Self {
        let (topics, groups) = (Panel::default(), Panel::default());
        Self { title, span: interval * INTERVALS, status: Line::default(), topics, groups }
    }

    pub(super) fn push(&mut self, sample: Sample) {
        self.status = match sample.errors.first() {
            Some(error) => Line::from(format!("error: {error}")).red(),
            None => Line::from(format!("{}  {}  press q to quit", self.title, format_time(sample.time))),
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

impl Panel {
    fn push(&mut self, entries: Vec<Entry>) {
        let mut previous = std::mem::take(&mut self.series);
        for (rank, entry) in entries.iter().enumerate() {
            let mut series = previous.remove(&entry.name).unwrap_or_default();
            if let Some(value) = entry.value {
                series.values.push_front(value);
            }
            series.values.truncate(INTERVALS as usize + 1);
            series.color = series.color.filter(|_| rank < COLORS.len());
            self.series.insert(entry.name.clone(), series);
        }
        let is_free = |color: &Color| self.series.values().all(|series| series.color != Some(*color));
        let mut free_colors = COLORS.into_iter().filter(is_free).collect::<Vec<_>>().into_iter();
        for entry in entries.iter().take(COLORS.len()) {
            if let Some(series) = self.series.get_mut(&entry.name) {
                series.color = series.color.or_else(|| free_colors.next());
            }
        }
        self.entries = entries;
    }

    fn draw(&self, frame: &mut Frame<'_>, area: Rect, title: &str, span: Duration) {
        let block = Block::bordered().title(title.bold());
        let inner = block.inner(area);
        // The table has a header, and leaves at least half of the panel to the graph.
        let table_height = u16::try_from(self.entries.len() + 1).unwrap_or(u16::MAX).min(inner.height / 2);
        let hidden = self.entries.len().saturating_sub(table_height.saturating_sub(1).into());
        let footer = if hidden > 0 { format!(" {hidden} more ") } else { String::new() };
        frame.render_widget(block.title_bottom(footer), area);
        if self.entries.is_empty() {
            return frame.render_widget("none", inner);
        }
        let [graph, table] = Layout::vertical([Constraint::Fill(1), Constraint::Length(table_height)]).areas(inner);
        self.draw_graph(frame, graph, span);
        frame.render_widget(self.table(table.width), table);
    }

    fn draw_graph(&self, frame: &mut Frame<'_>, area: Rect, span: Duration) {
        let points = |series: &Series| (0..).map(|age| -f64::from(age)).zip(series.values.iter().copied()).collect();
        let lines: Vec<(Color, Vec<_>)> =
            self.series.values().filter_map(|series| Some((series.color?, points(series)))).collect();
        let max = lines.iter().flat_map(|(_, points)| points).fold(1.0, |max, (_, value)| value.max(max)).ceil();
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
        // The first column has the name, and the others have numbers.
        let align = |(column, text): (usize, String)| {
            Line::from(text).alignment(if column == 0 { Alignment::Left } else { Alignment::Right })
        };
        let fields = self.entries.first().into_iter().flat_map(|entry| &entry.row);
        let column_width = |header: &String| u16::try_from(header.len()).unwrap_or(0).max(10);
        let mut used_width = 0;
        let fits = |header: &String| {
            used_width += column_width(header) + 1;
            used_width <= width.saturating_add(1)
        };
        let headers: Vec<_> = fields.map(|(name, _)| Cell::header(name)).take_while(fits).collect();
        let number_width = |header| Constraint::Length(column_width(header));
        let widths: Vec<_> =
            [Constraint::Min(10)].into_iter().chain(headers.iter().skip(1).map(number_width)).collect();
        let rows = self.entries.iter().map(|entry| {
            let color = self.series.get(&entry.name).and_then(|series| series.color).unwrap_or_default();
            Row::new(entry.row.iter().take(widths.len()).map(|(_, cell)| cell.to_string()).enumerate().map(align))
                .fg(color)
        });
        Table::new(rows, &widths).header(Row::new(headers.into_iter().enumerate().map(align)).bold())
    }
}
