//! Draws the results as SVG bar charts.

use std::path::Path;

use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use support::plot::{Area, canvas};

use crate::report::{RowResult, format_rate, machine};
use crate::stores::TAFFRAIL;

const WIDTH: u32 = 1100;
const HEADER_HEIGHT: u32 = 104;
const BATCH_KEY: &str = "100 × 1024 B means batches of 100 records of that size.";
const OPTION_KEY: &str = "A * marks an option of taffrail that is off by default.";
const CAVEAT: &str =
    "These are short runs on one machine, so a small difference is a tie. All reads are served from memory.";
/// The vertical distance between the centers of adjacent bars, in pixels.
const BAR_PITCH: u32 = 22;
/// Fits a title and six bars.
const PANEL_HEIGHT: u32 = 44 + 6 * BAR_PITCH;
const TAFFRAIL_COLOR: RGBColor = RGBColor(0x1f, 0x6f, 0xb5);
const PEER_COLOR: RGBColor = RGBColor(0xb4, 0xba, 0xc1);
/// The color of a bar for which taffrail is slower than the fastest other library.
const LOSS_COLOR: RGBColor = RGBColor(0xd9, 0x6b, 0x1e);
const TEXT_COLOR: RGBColor = RGBColor(0x24, 0x29, 0x2f);

/// The rows of `summary.svg`: four kinds of writes and four of reads, which need no change to taffrail's defaults.
const SUMMARY_ROWS: [&str; 8] = [
    "durable 1 KiB batch 1",
    "durable 1 KiB batch 100",
    "durable 32 threads",
    "durable 200 logs",
    "iterate 100 B",
    "iterate 1 KiB",
    "reverse 100 B batch 1",
    "get 1 KiB",
];

/// Writes `summary.svg`, `peers.svg`, `writes.svg` and `reads.svg`.
///
/// Skips a plot if none of its rows were run.
pub fn write_all(directory: &Path, results: &[RowResult]) -> Result<()> {
    let summary: Vec<_> = results.iter().filter(|result| SUMMARY_ROWS.contains(&result.row.name)).collect();
    let title = "taffrail with its default settings, against the fastest other library in each row";
    write_ratios(&directory.join("summary.svg"), title, &summary)?;

    let all: Vec<_> = results.iter().collect();
    write_ratios(&directory.join("peers.svg"), "taffrail against the fastest other library in each row", &all)?;

    let (writes, reads): (Vec<_>, Vec<_>) = results.iter().partition(|result| result.row.is_write());
    write_panels(&directory.join("writes.svg"), "Write rates of taffrail and other embedded logs", &writes)?;
    write_panels(&directory.join("reads.svg"), "Read rates of taffrail and other embedded logs", &reads)
}

/// Draws taffrail's rate relative to the best peer in each row, on a logarithmic axis.
fn write_ratios(path: &Path, title: &str, results: &[&RowResult]) -> Result<()> {
    const AXIS_X: i32 = 750;
    const PIXELS_PER_DOUBLING: f64 = 75.0;
    if results.is_empty() {
        return Ok(());
    }
    let bars_height = u32::try_from(results.len())? * BAR_PITCH;
    let subtitle = format!("Ratio of median records per second; above 1×, taffrail is faster. {}", machine());
    let area = create(path, bars_height + 36, title, &subtitle, &key(results))?;
    let x_of = |ratio: f64| AXIS_X + (ratio.clamp(0.125, 8.0).log2() * PIXELS_PER_DOUBLING) as i32;
    let bottom = i32::try_from(bars_height)? + 4;
    for tick in [0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0] {
        let color = if tick == 1.0 { TEXT_COLOR.to_rgba() } else { PEER_COLOR.mix(0.4) };
        area.draw(&PathElement::new([(x_of(tick), 0), (x_of(tick), bottom)], color))?;
        draw_text(&area, &format!("{tick}×"), (x_of(tick), bottom + 14), HPos::Center)?;
    }
    for (result, y) in results.iter().zip(bar_centers(12)) {
        let ratio = result.ratio();
        let end = x_of(result.ratio());
        let color = if ratio < 1.0 { LOSS_COLOR } else { TAFFRAIL_COLOR };
        draw_text(&area, &result.row.description(), (20, y), HPos::Left)?;
        area.draw(&Rectangle::new([(AXIS_X.min(end), y - 8), (AXIS_X.max(end), y + 8)], color.filled()))?;
        let label = format!("{ratio:.2}× {}", result.best_peer().library);
        draw_text(&area, &label, (end.max(AXIS_X) + 8, y), HPos::Left)?;
    }
    Ok(area.present()?)
}

/// Draws one panel per row, in two columns.
fn write_panels(path: &Path, title: &str, results: &[&RowResult]) -> Result<()> {
    if results.is_empty() {
        return Ok(());
    }
    let lines = results.len().div_ceil(2);
    let subtitle = format!("Median records per second; lines span the slowest and fastest run. {}", machine());
    let area = create(path, u32::try_from(lines)? * PANEL_HEIGHT, title, &subtitle, &key(results))?;
    for (panel, result) in area.split_evenly((lines, 2)).iter().zip(results) {
        draw_panel(panel, result)?;
    }
    Ok(area.present()?)
}

fn draw_panel(panel: &Area<'_>, result: &RowResult) -> Result<()> {
    const AXIS_X: i32 = 140;
    const MAX_BAR_PIXELS: f64 = 330.0;
    let mut outcomes: Vec<_> =
        result.outcomes.iter().filter(|outcome| outcome.is_peer() || outcome.library == TAFFRAIL.name).collect();
    outcomes.sort_by(|a, b| b.rate().total_cmp(&a.rate()));
    let max_rate = outcomes.iter().map(|outcome| outcome.max_rate).fold(0.0, f64::max);
    let x_of = |rate: f64| AXIS_X + (rate / max_rate * MAX_BAR_PIXELS).ceil() as i32;
    panel.draw_text(
        &result.row.description(),
        &("sans-serif", 15, FontStyle::Bold, &TEXT_COLOR).into_text_style(panel),
        (20, 6),
    )?;
    for (outcome, y) in outcomes.into_iter().zip(bar_centers(40)) {
        let color = if outcome.is_peer() { PEER_COLOR } else { TAFFRAIL_COLOR };
        draw_text(panel, outcome.library, (AXIS_X - 8, y), HPos::Right)?;
        panel.draw(&Rectangle::new([(AXIS_X, y - 8), (x_of(outcome.rate()), y + 8)], color.filled()))?;
        panel.draw(&PathElement::new([(x_of(outcome.min_rate), y), (x_of(outcome.max_rate), y)], TEXT_COLOR))?;
        draw_text(panel, &format_rate(outcome.rate()), (x_of(outcome.max_rate) + 6, y), HPos::Left)?;
    }
    Ok(())
}

/// Explains the notation that the descriptions of these rows use.
fn key(results: &[&RowResult]) -> String {
    let has_option = results.iter().any(|result| result.row.description().contains('*'));
    if has_option { format!("{BATCH_KEY} {OPTION_KEY}") } else { BATCH_KEY.to_owned() }
}

/// Starts a plot, and returns the area of the given height below its titles.
fn create<'a>(path: &'a Path, height: u32, title: &str, subtitle: &str, key: &str) -> Result<Area<'a>> {
    let area = canvas(path, (WIDTH, HEADER_HEIGHT + height))?;
    area.draw_text(title, &("sans-serif", 21, FontStyle::Bold, &TEXT_COLOR).into_text_style(&area), (20, 12))?;
    for (line, y) in [(subtitle, 44), (key, 64), (CAVEAT, 84)] {
        draw_text(&area, line, (20, y), HPos::Left)?;
    }
    Ok(area.margin(HEADER_HEIGHT, 0, 0, 0))
}

fn bar_centers(first: i32) -> impl Iterator<Item = i32> {
    (first..).step_by(BAR_PITCH as usize)
}

fn draw_text(area: &Area<'_>, text: &str, position: (i32, i32), anchor: HPos) -> Result<()> {
    let style = ("sans-serif", 16, &TEXT_COLOR).into_text_style(area).pos(Pos::new(anchor, VPos::Center));
    Ok(area.draw_text(text, &style, position)?)
}
