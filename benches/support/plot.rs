//! Draws SVG plots.

use std::ops::Range;
use std::path::Path;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

/// A part of a plot.
pub type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Okabe and Ito's palette, which suits color-blind readers.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(0, 158, 115), RGBColor(204, 121, 167), RGBColor(213, 94, 0)];
const BAND_COLORS: [RGBAColor; 2] = [RGBAColor(0, 0, 0, 0.07), RGBAColor(240, 228, 66, 0.4)];

/// Starts a plot. Its background is opaque, so that it is legible on a dark page.
pub fn canvas(path: &Path, size: (u32, u32)) -> Result<Area<'_>> {
    std::fs::create_dir_all(path.with_file_name(""))?;
    let area = SVGBackend::new(path, size).into_drawing_area();
    area.fill(&WHITE)?;
    Ok(area)
}

/// Writes a file with a title, the main caveat of the measurement, and the charts below each other.
pub fn write_charts(path: &Path, title: &str, caveat: &str, charts: &[LineChart]) -> Result<()> {
    const HEADER_HEIGHT: u32 = 60;
    let root = canvas(path, (1100, HEADER_HEIGHT + 400 * u32::try_from(charts.len())?))?;
    root.draw_text(title, &("sans-serif", 21, FontStyle::Bold).into_text_style(&root), (20, 12))?;
    root.draw_text(caveat, &("sans-serif", 16).into_text_style(&root), (20, 38))?;
    let body = root.margin(HEADER_HEIGHT, 0, 0, 0);
    for (panel, chart) in body.split_evenly((charts.len(), 1)).iter().zip(charts) {
        chart.draw(panel)?;
    }
    eprintln!("plot: {}", path.display());
    Ok(root.present()?)
}

/// A chart with a logarithmic vertical axis.
#[derive(Debug)]
pub struct LineChart {
    title: String,
    axes: [&'static str; 2],
    bottom: f64,
    lines: Vec<Line>,
    /// Up to two named ranges of the horizontal axis, which are shaded.
    pub bands: Vec<(&'static str, Range<f64>)>,
}

#[derive(Debug)]
struct Line {
    name: String,
    style: ShapeStyle,
    points: Vec<(f64, f64)>,
}

impl LineChart {
    /// Creates a chart with the names of its horizontal and vertical axes. Values below `bottom` are drawn there.
    #[must_use]
    pub fn new(title: &str, axes: [&'static str; 2], bottom: f64) -> Self {
        Self { title: title.to_owned(), axes, bottom, lines: Vec::new(), bands: Vec::new() }
    }

    /// Adds a line in one of four colors.
    pub fn add_line(&mut self, name: &str, color: usize, width: u32, points: impl Iterator<Item = (f64, f64)>) {
        let points = points.map(|(x, y)| (x, y.max(self.bottom))).collect();
        self.lines.push(Line { name: name.to_owned(), style: COLORS[color].stroke_width(width), points });
    }

    fn draw(&self, panel: &Area<'_>) -> Result<()> {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let right = 1.02 * points().map(|(x, _)| *x).fold(1.0, f64::max);
        let top = 2.0 * points().map(|(_, y)| *y).fold(10.0, f64::max);
        let (plot, legend) = panel.split_horizontally(820);
        let mut builder = ChartBuilder::on(&plot);
        builder.caption(&self.title, ("sans-serif", 20)).margin(12).x_label_area_size(40).y_label_area_size(75);
        let mut chart = builder.build_cartesian_2d(0.0..right, (self.bottom..top).log_scale())?;
        let label = |value: &f64| format!("{value:.1}").replace(".0", "");
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(("sans-serif", 15)).x_label_formatter(&label).y_label_formatter(&label);
        mesh.x_desc(self.axes[0]).y_desc(self.axes[1]).draw()?;
        let mut entries = Vec::new();
        for ((name, range), color) in self.bands.iter().zip(BAND_COLORS) {
            chart.draw_series([Rectangle::new([(range.start, self.bottom), (range.end, top)], color.filled())])?;
            entries.push((*name, color.stroke_width(10)));
        }
        for Line { name, style, points } in &self.lines {
            chart.draw_series(LineSeries::new(points.clone(), *style))?;
            entries.push((name, *style));
        }
        // The built-in legend would hide lines, because it must be inside the chart.
        for ((name, style), y) in entries.into_iter().zip((50..).step_by(20)) {
            legend.draw(&PathElement::new([(10, y), (30, y)], style))?;
            legend.draw_text(name, &("sans-serif", 15).into_text_style(&legend), (38, y - 5))?;
        }
        Ok(())
    }
}
