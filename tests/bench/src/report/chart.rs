//! An SVG bar chart of a benchmark's ratios, with their ranges.

use std::fmt::{self, Write as _};

use crate::results::{Metric, Spread};

const WIDTH_PX: usize = 750;
const ROW_PX: usize = 22;
/// The position of ratio 0. The labels are to its left.
const ORIGIN_PX: f64 = 350.0;
const PLOT_PX: f64 = 340.0;
/// The ratio at which bars are cut off, so that one outlier does not flatten the others.
const RATIO_MAX: f64 = 4.0;
/// The chart has its own background, because the theme of the page can differ from that of the system.
const STYLE: &str = "svg{color:#1f2328;font:13px sans-serif}.background{fill:#fff}\
    text{fill:currentColor}path{stroke:currentColor}.ahead{fill:#4c94e0}.behind{fill:#e07b39}\
    @media(prefers-color-scheme:dark){svg{color:#e6edf3}.background{fill:#161b22}}";

/// Returns the path of a benchmark's chart, relative to the page.
pub(super) fn path(benchmark: &str) -> String {
    format!("images/performance-{benchmark}.svg")
}

pub(super) fn draw(metrics: &[Metric]) -> Result<String, fmt::Error> {
    let bars: Vec<_> = metrics.iter().filter_map(|metric| Some((metric, metric.ratio()?))).collect();
    let end = bars.iter().map(|(_, ratio)| ratio.max).fold(1.0, f64::max).min(RATIO_MAX);
    let x = |ratio: f64| (ORIGIN_PX + PLOT_PX * ratio.clamp(0.0, end) / end).round();
    let (mut svg, height) = (String::new(), ROW_PX * (bars.len() + 2));
    let (labels, peer, values) = (ORIGIN_PX - 8.0, x(1.0), x(end) + 12.0);
    writeln!(
        svg,
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH_PX}" viewBox="0 0 {WIDTH_PX} {height}">"#
    )?;
    writeln!(svg, r#"<style>{STYLE}</style><rect class="background" width="100%" height="100%" rx="6"/>"#)?;
    writeln!(svg, r#"<g font-weight="bold"><text x="{peer}" y="20" text-anchor="middle">Peer = 1</text>"#)?;
    writeln!(svg, r#"<text x="{labels}" y="20" text-anchor="end">Kontiki (shorter is better)</text></g>"#)?;
    for (row, (metric, Spread { median, min, max, .. })) in bars.into_iter().enumerate() {
        // Otherwise a short bar would read as a low rate.
        let remark = if metric.higher_is_better { " (inverse rate)" } else { "" };
        let what = metric.what.replace('&', "&amp;").replace('<', "&lt;") + remark;
        let (class, width) = (if median > 1.0 { "behind" } else { "ahead" }, x(median) - ORIGIN_PX);
        write!(svg, r#"<g transform="translate(0 {})">"#, ROW_PX * (row + 2))?;
        write!(svg, r#"<text x="{labels}" y="4" text-anchor="end">{what}</text>"#)?;
        write!(svg, r#"<rect class="{class}" x="{ORIGIN_PX}" y="-7" width="{width}" height="14"/>"#)?;
        write!(svg, r#"<path d="M{} -3v6m0 -3H{}m0 -3v6"/>"#, x(min), x(max))?;
        writeln!(svg, r#"<text x="{values}" y="4">{median:.2}</text></g>"#)?;
    }
    writeln!(svg, r#"<path d="M{peer} 28V{}" stroke-dasharray="3"/></svg>"#, height - 10)?;
    Ok(svg)
}
