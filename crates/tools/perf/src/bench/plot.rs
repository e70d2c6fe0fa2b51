//! Draws the SVG plots of the benchmark page. Results span orders of magnitude, so all value axes
//! are logarithmic.

use std::ops::Range;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

use super::results::{CONFIRM, CPU, LATENCY, Metric, RATE, Row};
use crate::report::format_thousands;

const WIDTH: u32 = 1000;
const FONT: (&str, u32) = ("sans-serif", 16);
const TITLE_FONT: (&str, u32) = ("sans-serif", 19);
/// One per broker; distinguishable with colour blindness.
const COLOURS: [RGBColor; 2] = [RGBColor(0, 114, 178), RGBColor(230, 130, 0)];
const GRID: RGBColor = RGBColor(225, 225, 225);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Plots the rate and the CPU time of each workload.
pub(super) fn overview(brokers: &[String], rows: &[&Row]) -> Result<String> {
    let count = i32::try_from(rows.len())?;
    let panels = [("Deliveries per second", RATE), ("CPU per delivery, µs", CPU)];
    figure(brokers, 130 + 28 * count.unsigned_abs(), 580, |panel, area| {
        let (title, metric) = &panels[panel];
        // The first workload is at the top, and there is an empty position at each end.
        let points = |broker: usize| {
            let value = move |row: &Row| positive(row, broker, metric);
            rows.iter().zip((1..=count).rev()).filter_map(move |(row, y)| Some((value(row)?, y)))
        };
        let range = decades((0..brokers.len()).flat_map(points).map(|(x, _)| x));
        let name = |y: &i32| {
            let row = usize::try_from(count - y).ok().and_then(|index| rows.get(index));
            row.map(|row| row.workload.name.clone()).unwrap_or_default()
        };
        let mut chart = ChartBuilder::on(area)
            .caption(title, TITLE_FONT)
            .margin_left(10)
            .margin_right(40)
            .x_label_area_size(35)
            .y_label_area_size(if panel == 0 { 170 } else { 0 })
            .build_cartesian_2d(range.log_scale(), 0..count + 1)?;
        chart
            .configure_mesh()
            .label_style(FONT)
            .bold_line_style(GRID)
            .light_line_style(TRANSPARENT)
            .x_labels(8)
            .x_label_formatter(&tick)
            .y_labels(rows.len() + 2)
            .y_label_formatter(&name)
            .draw()?;
        // The sizes differ so that equal results do not hide each other.
        for (broker, size) in [7, 5].into_iter().enumerate().take(brokers.len()) {
            let style = COLOURS[broker].filled();
            chart.draw_series(points(broker).map(|point| Circle::new(point, size, style)))?;
        }
        Ok(())
    })
}

/// Plots delivery and confirm latency against the offered rates that each broker sustained.
pub(super) fn sweep(brokers: &[String], rows: &[&Row]) -> Result<String> {
    let points = |broker: usize, metric: &Metric| -> Vec<(f64, f64)> {
        let point = |row: &&Row| {
            let rate = row.workload.offered_rate().filter(|_| !row.is_overloaded(broker))?;
            Some((rate.into(), positive(row, broker, metric)?))
        };
        rows.iter().filter_map(point).collect()
    };
    let panels = [("Publish to delivery", LATENCY), ("Publish to confirm", CONFIRM)];
    let mut all = Vec::new();
    for metric in panels.iter().flat_map(|(_, metrics)| metrics) {
        all.extend((0..brokers.len()).flat_map(|broker| points(broker, metric)));
    }
    figure(brokers, 420, WIDTH / 2, |panel, area| {
        let (title, [p50, p99]) = &panels[panel];
        let rates = decades(all.iter().map(|point| point.0));
        let latencies = decades(all.iter().map(|point| point.1));
        let mut chart = ChartBuilder::on(area)
            .caption(format!("{title}: p50 solid, p99 dashed"), TITLE_FONT)
            .margin(10)
            .margin_right(35)
            .x_label_area_size(50)
            .y_label_area_size(65)
            .build_cartesian_2d(rates.log_scale(), latencies.log_scale())?;
        chart
            .configure_mesh()
            .label_style(FONT)
            .bold_line_style(GRID)
            .light_line_style(TRANSPARENT)
            .x_desc("offered messages per second")
            .y_desc("milliseconds")
            .x_label_formatter(&tick)
            .y_label_formatter(&tick)
            .draw()?;
        for (broker, colour) in COLOURS.iter().enumerate().take(brokers.len()) {
            let (p50, p99) = (points(broker, p50), points(broker, p99));
            let markers = p50.iter().chain(&p99);
            chart.draw_series(markers.map(|point| Circle::new(*point, 4, colour.filled())))?;
            chart.draw_series(LineSeries::new(p50, colour.stroke_width(2)))?;
            chart.draw_series(DashedLineSeries::new(p99, 6, 5, colour.stroke_width(2)))?;
        }
        Ok(())
    })
}

/// Draws a legend above panels 0 and 1, which meet at the horizontal position `split`.
fn figure(
    brokers: &[String],
    height: u32,
    split: u32,
    draw_panel: impl Fn(usize, &Area<'_>) -> Result<()>,
) -> Result<String> {
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
        root.fill(&WHITE)?;
        let (legend, body) = root.split_vertically(40);
        for ((name, colour), x) in brokers.iter().zip(COLOURS).zip([350, 550]) {
            legend.draw(&Circle::new((x, 20), 6, colour.filled()))?;
            legend.draw(&Text::new(name.as_str(), (x + 14, 14), FONT))?;
        }
        let (left, right) = body.split_horizontally(split);
        draw_panel(0, &left)?;
        draw_panel(1, &right)?;
        root.present()?;
    }
    Ok(svg)
}

fn positive(row: &Row, broker: usize, metric: &Metric) -> Option<f64> {
    row.brokers[broker].median(metric).filter(|value| *value > 0.0)
}

/// The smallest range between powers of ten that contains all `values`.
fn decades(values: impl Iterator<Item = f64> + Clone) -> Range<f64> {
    let low = values.clone().reduce(f64::min).unwrap_or(1.0).log10().floor();
    let high = values.reduce(f64::max).unwrap_or(1.0).log10().ceil().max(low + 1.0);
    // The margin keeps rounding errors from dropping the outermost ticks.
    10_f64.powf(low) * 0.9..10_f64.powf(high) * 1.1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that plotters calls")]
fn tick(value: &f64) -> String {
    match *value {
        value if value >= 1e6 => format!("{:.0}M", value / 1e6),
        value if value >= 1e3 => format!("{:.0}k", value / 1e3),
        value if value >= 1.0 => format_thousands(value),
        value => ((value * 1e4).round() / 1e4).to_string(),
    }
}
