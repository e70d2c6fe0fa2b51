//! Draws the bar chart of the benchmark page as SVG.

use std::fmt::Write as _;

use anyhow::Result;

use super::results::{RATE, Results};
use super::workloads::{Target, named};

/// The chart has its own background, because a page's theme can differ from the browser's. The
/// colours of the brokers are distinguishable with colour blindness.
const START: &str = r#"<svg xmlns="http://www.w3.org/2000/svg" width="780" height="290" viewBox="0 0 780 290">
<style>
text { font: 14px sans-serif; fill: #1f2328 } .title { font-weight: bold } .card { fill: #f6f8fa }
.broker0 { fill: #2b8ad6 } .broker1 { fill: #e68200 }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } .card { fill: #21262d } }
</style>
<rect class="card" width="780" height="290" rx="8"/>
<text class="title" x="20" y="32">Messages per second</text>
<text x="240" y="32">Longer is better. Each pair of bars has its own scale.</text>
<text class="title" x="240" y="72">Classic queue, one node</text>
<text class="title" x="510" y="72">Quorum queue, three nodes</text>"#;
/// The target and the left edge of each column.
const COLUMNS: [(Target, u32); 2] = [(Target::Classic, 240), (Target::Quorum, 510)];
const LONGEST_BAR: f64 = 185.0;

/// Compares the brokers' rates in the headline workloads.
pub(super) fn draw(results: &Results) -> Result<String> {
    let mut svg = format!("{START}\n");
    let mut bar = |broker: usize, x: u32, y: usize, width: f64, label: &str| {
        let (label_x, label_y) = (f64::from(x) + width + 6.0, y + 14);
        let label = label.replace('&', "&amp;").replace('<', "&lt;");
        writeln!(
            svg,
            "<rect class=\"broker{broker}\" x=\"{x}\" y=\"{y}\" width=\"{width:.0}\" height=\"18\"/>\
             <text x=\"{label_x:.0}\" y=\"{label_y}\">{label}</text>"
        )
    };
    for (broker, (name, x)) in results.brokers.iter().zip([20, 190]).enumerate() {
        bar(broker, x, 258, 18.0, name)?;
    }
    let rows = [("pipelined-1KiB", 86), ("workers-50", 142), ("large-1MiB", 198)];
    for (name, y) in rows {
        for (target, x) in COLUMNS {
            let rates = results.medians(named(name), target, &RATE);
            let fastest = rates.iter().flatten().copied().fold(1.0, f64::max);
            for (broker, rate) in rates.into_iter().enumerate() {
                let width = rate.unwrap_or_default() / fastest * LONGEST_BAR;
                bar(broker, x, y + 21 * broker, width, &RATE.format(rate))?;
            }
        }
    }
    for (name, y) in rows {
        writeln!(svg, r#"<text x="20" y="{}">{}</text>"#, y + 24, named(name).title)?;
    }
    Ok(svg + "</svg>\n")
}
