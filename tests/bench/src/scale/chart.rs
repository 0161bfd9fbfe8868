//! An SVG chart of cost by cluster size, with one log-log panel per metric.

use std::fmt::{self, Write as _};

use super::report::{Figure, Measured};
use crate::samples::number;

const PANELS: [(Figure, &str); 3] = [
    (Figure::PodCpu, "CPU per pod until Ready, ms"),
    (Figure::Memory, "Memory of the control plane, MB"),
    (Figure::Idle, "CPU when idle, cores"),
];
/// For each series: whether it is Kontiki, its name and its color.
const SIDES: [(bool, &str, &str); 2] = [
    (true, "Kontiki", "#0b6bcb"),
    (false, "kube-apiserver, controller manager, scheduler and etcd", "#c2570c"),
];
/// Width of a panel, and the corners of its plot, in pixels.
const WIDTH: f64 = 320.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 285.0;
const TOP: f64 = 45.0;
const BOTTOM: f64 = 235.0;

/// Renders the chart.
pub(super) fn draw(clusters: &[Measured]) -> Result<String, fmt::Error> {
    let (mut svg, width) = (String::new(), WIDTH * PANELS.len() as f64);
    writeln!(
        svg,
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} 310" font-family="sans-serif" font-size="12">"#
    )?;
    writeln!(svg, r#"<rect width="100%" height="100%" fill="white"/>"#)?;
    for (at, (figure, title)) in PANELS.into_iter().enumerate() {
        writeln!(svg, r#"<g transform="translate({})" text-anchor="middle">"#, WIDTH * at as f64)?;
        panel(&mut svg, clusters, figure, title)?;
        writeln!(svg, "</g>")?;
    }
    for (at, (_, name, colour)) in SIDES.into_iter().enumerate() {
        writeln!(
            svg,
            r#"<text x="{}" y="298" fill="{colour}">&#9679; {name}</text>"#,
            LEFT + 100.0 * at as f64
        )?;
    }
    writeln!(svg, "</svg>")?;
    Ok(svg)
}

fn panel(svg: &mut String, clusters: &[Measured], figure: Figure, title: &str) -> fmt::Result {
    let value = |cluster: &Measured| cluster.figures.get(&figure).copied().filter(|value| *value > 0.0);
    let (min, max) = ends(clusters.iter().filter_map(value));
    let (min, max) = (min.floor(), max.floor() + 1.0);
    let (fewest, largest) = ends(clusters.iter().map(|cluster| cluster.nodes as f64));
    let x = |nodes: usize| {
        LEFT + (RIGHT - LEFT) * ((nodes as f64).log10() - fewest) / (largest - fewest).max(0.1)
    };
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * (value.log10() - min) / (max - min);
    let middle = f64::midpoint(LEFT, RIGHT);
    writeln!(svg, r#"<text x="{middle}" y="22" font-weight="bold">{title}</text>"#)?;
    writeln!(svg, r#"<text x="{middle}" y="272">nodes, with 30 pods each</text>"#)?;
    for power in min as i32..=max as i32 {
        let (tick, at) = (10_f64.powi(power), y(10_f64.powi(power)));
        writeln!(svg, r##"<path d="M{} {at:.1}H{}" stroke="#ddd"/>"##, LEFT - 15.0, RIGHT + 15.0)?;
        writeln!(svg, r#"<text x="{}" y="{:.1}" text-anchor="end">{tick}</text>"#, LEFT - 20.0, at + 4.0)?;
    }
    for cluster in clusters.iter().filter(|cluster| cluster.is_ours) {
        writeln!(svg, r#"<text x="{:.1}" y="253">{}</text>"#, x(cluster.nodes), cluster.nodes)?;
    }
    for (is_ours, _, colour) in SIDES {
        let side = clusters.iter().filter(|cluster| cluster.is_ours == is_ours);
        let mut line = String::new();
        for (nodes, value) in side.filter_map(|cluster| Some((cluster.nodes, value(cluster)?))) {
            let (x, y) = (x(nodes), y(value));
            write!(line, "{x:.1},{y:.1} ")?;
            writeln!(svg, r#"<circle cx="{x:.1}" cy="{y:.1}" r="3.5" fill="{colour}"/>"#)?;
            writeln!(svg, r#"<text x="{x:.1}" y="{:.1}" fill="{colour}">{}</text>"#, y - 9.0, number(value))?;
        }
        writeln!(svg, r#"<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2"/>"#)?;
    }
    Ok(())
}

/// Returns the base-10 logarithms of the minimum and maximum, or zeros if there are no values.
fn ends(values: impl Iterator<Item = f64> + Clone) -> (f64, f64) {
    let end = |pick: fn(f64, f64) -> f64| values.clone().reduce(pick).map_or(0.0, f64::log10);
    (end(f64::min), end(f64::max))
}
