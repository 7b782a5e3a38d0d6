//! Plots the lag of each group over time.

use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;

use crate::Result;
use crate::report::Report;
use crate::workload::GROUPS;

const PANEL_SIZE: (u32, u32) = (900, 340);
/// Okabe and Ito's palette, which suits color-blind readers.
const COLORS: [RGBColor; GROUPS.len()] =
    [RGBColor(0, 114, 178), RGBColor(0, 158, 115), RGBColor(204, 121, 167), RGBColor(213, 94, 0)];

/// Writes an SVG file with one panel for each run.
pub(crate) fn draw(path: &Path, reports: &[Report]) -> Result<()> {
    let root = SVGBackend::new(path, (PANEL_SIZE.0, PANEL_SIZE.1 * u32::try_from(reports.len())?)).into_drawing_area();
    root.fill(&WHITE)?;
    for (panel, report) in root.split_evenly((reports.len(), 1)).iter().zip(reports) {
        draw_panel(panel, report)?;
    }
    Ok(root.present()?)
}

fn draw_panel(panel: &DrawingArea<SVGBackend<'_>, Shift>, report: &Report) -> Result<()> {
    let end = report.lag.last().map_or(1.0, |(time, _)| time.as_secs_f64());
    let top = 2.0 * report.lag.iter().flat_map(|(_, lags)| *lags).fold(10, u64::max) as f64;
    // A logarithmic axis shows both the backlog and its effect on the other groups.
    let mut chart = ChartBuilder::on(panel)
        .caption(report.title(), ("sans-serif", 20))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(75)
        .build_cartesian_2d(0.0..end, (1.0..top).log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(("sans-serif", 15))
        .x_label_formatter(&|seconds| format!("{seconds:.0}"))
        .y_label_formatter(&|events| format!("{events:.0}"))
        .x_desc("seconds")
        .y_desc("lag in events")
        .draw()?;
    let catch_up = &report.catch_up;
    for (name, from, to, color) in [
        ("stopped", catch_up.stopped_at, catch_up.resumed_at, BLACK.mix(0.07)),
        ("catching up", catch_up.resumed_at, catch_up.caught_up_at, RGBColor(240, 228, 66).mix(0.4)),
    ] {
        let band = Rectangle::new([(from.as_secs_f64(), 1.0), (to.as_secs_f64(), top)], color.filled());
        let legend = move |(x, y)| Rectangle::new([(x, y - 5), (x + 20, y + 5)], color.filled());
        chart.draw_series([band])?.label(name).legend(legend);
    }
    for (group, (name, color)) in GROUPS.into_iter().zip(COLORS).enumerate() {
        let points = report.lag.iter().map(|(time, lags)| (time.as_secs_f64(), lags[group].max(1) as f64));
        let legend = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color.stroke_width(2));
        chart.draw_series(LineSeries::new(points, color))?.label(name).legend(legend);
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font(("sans-serif", 15))
        .background_style(WHITE.mix(0.85))
        .draw()?;
    Ok(())
}
