//! Plots latency against rate.

use std::path::Path;

use plotters::prelude::*;

use crate::Result;
use crate::measure::Outcome;

/// Okabe and Ito's palette, which suits color-blind readers.
const COLORS: [RGBColor; 3] = [RGBColor(0, 114, 178), RGBColor(0, 158, 115), RGBColor(213, 94, 0)];
const MIN_MILLISECONDS: f64 = 0.1;

/// Writes an SVG file with the p50 and p99 latency of each named sweep.
pub(crate) fn draw(path: &Path, sweeps: &[(&str, Vec<Outcome>)]) -> Result<()> {
    let all = || sweeps.iter().flat_map(|(_, outcomes)| outcomes);
    let right = 1.05 * all().map(|outcome| outcome.events_per_second).fold(1.0, f64::max);
    let top = 2.0 * all().map(|outcome| outcome.latency_ms(99.0)).fold(10.0, f64::max);
    let root = SVGBackend::new(path, (900, 500)).into_drawing_area();
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(75)
        .build_cartesian_2d(0.0..right, (MIN_MILLISECONDS..top).log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(("sans-serif", 15))
        .x_label_formatter(&|rate| format!("{rate:.0}"))
        .x_desc("events per second")
        .y_desc("milliseconds from send to poll")
        .draw()?;
    for ((name, outcomes), color) in sweeps.iter().zip(COLORS) {
        for (percentile, style) in [(99.0, color.stroke_width(3)), (50.0, color.stroke_width(1))] {
            let points = outcomes
                .iter()
                .map(|outcome| (outcome.events_per_second, outcome.latency_ms(percentile).max(MIN_MILLISECONDS)));
            let legend = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
            chart.draw_series(LineSeries::new(points, style))?.label(format!("{name}, p{percentile}")).legend(legend);
        }
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font(("sans-serif", 15))
        .background_style(WHITE.mix(0.85))
        .draw()?;
    Ok(root.present()?)
}
