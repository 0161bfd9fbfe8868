//! Encodes metrics in the Prometheus text format, like etcd, or in OpenMetrics if the client prefers it.
//! Series names are the same in both formats.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! This crate is for values collected at scrape time that must have the same names, types and timestamps as
//! in etcd and the kubelet. The prometheus-client crate writes only OpenMetrics and does not support sample
//! timestamps.
//!
//! ```
//! use kontiki_prometheus_text::{Format, Kind, Page};
//!
//! let mut page = Page::new(Format::Plain);
//! page.family("backups_total", Kind::Counter, "Backups made.").value(&[("result", "ok")], 3.0);
//! assert!(page.end().ends_with("backups_total{result=\"ok\"} 3\n"));
//! ```

use std::fmt::Write;

/// The exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Prometheus' text format 0.0.4.
    Plain,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

/// The type of a metric family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that can go up and down.
    Gauge,
    /// A monotonically increasing value.
    Counter,
    /// Observations counted in buckets.
    Histogram,
}

/// Label names and values that identify a series within a family.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

impl Format {
    /// Selects the format from an `Accept` header, which may be empty.
    pub fn wanted(accept: &str) -> Self {
        let quality = |wanted: &str| {
            let ranges = accept.split(',').map(|range| range.split(';').map(str::trim));
            let found = ranges.filter_map(|mut range| {
                let is_it = range.next().is_some_and(|kind| kind.eq_ignore_ascii_case(wanted));
                let quality = range.find_map(|parameter| parameter.strip_prefix("q="));
                is_it.then(|| quality.map_or(1.0, |quality| quality.parse().unwrap_or(0.0)))
            });
            found.fold(0.0_f32, f32::max)
        };
        let open = quality("application/openmetrics-text");
        if open > 0.0 && open >= quality("text/plain") { Self::OpenMetrics } else { Self::Plain }
    }

    /// The `Content-Type` header value for this format.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Plain => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// A metrics page under construction.
pub struct Page {
    format: Format,
    text: String,
}

/// Writes the series of one metric family.
pub struct Family<'a> {
    page: &'a mut Page,
    name: &'a str,
}

impl Page {
    /// Creates an empty page.
    pub fn new(format: Format) -> Self {
        Self { format, text: String::with_capacity(64 << 10) }
    }

    /// Starts a metric family. `name` is the series name, including any `_total` suffix.
    pub fn family<'a>(&'a mut self, name: &'a str, kind: Kind, help: &str) -> Family<'a> {
        let (title, kind) = match (kind, self.format) {
            (Kind::Gauge, Format::Plain) => (name, plain_type(name, "gauge")),
            (Kind::Gauge, Format::OpenMetrics) => (name, "gauge"),
            (Kind::Histogram, _) => (name, "histogram"),
            (Kind::Counter, Format::Plain) => (name, plain_type(name, "counter")),
            // OpenMetrics requires the `_total` suffix on a counter's series but not on its family. Some etcd
            // counters lack the suffix.
            (Kind::Counter, Format::OpenMetrics) => match name.strip_suffix("_total") {
                Some(title) => (title, "counter"),
                None => (name, "unknown"),
            },
        };
        self.text += &format!("# HELP {title} {help}\n# TYPE {title} {kind}\n");
        Family { page: self, name }
    }

    /// Finishes the page and returns its text.
    pub fn end(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text += "# EOF\n";
        }
        self.text
    }

    fn series(&mut self, name: &str, ending: &str, labels: Labels<'_>, le: Option<&str>, value: f64) {
        self.text += name;
        self.text += ending;
        let mut before = '{';
        for (label, value) in labels.iter().copied().chain(le.map(|le| ("le", le))) {
            self.text.push(before);
            self.text += label;
            self.text += "=\"";
            for letter in value.chars() {
                match letter {
                    '\\' => self.text += "\\\\",
                    '"' => self.text += "\\\"",
                    '\n' => self.text += "\\n",
                    other => self.text.push(other),
                }
            }
            self.text.push('"');
            before = ',';
        }
        if before == ',' {
            self.text.push('}');
        }
        writeln!(self.text, " {value}").expect("writing to a String cannot fail");
    }

    fn bound(&self, bound: f64) -> String {
        match self.format {
            _ if bound.is_infinite() => "+Inf".to_owned(),
            Format::Plain => format!("{bound}"),
            // `Debug` formatting always includes a decimal point.
            Format::OpenMetrics => format!("{bound:?}"),
        }
    }
}

impl Family<'_> {
    /// Adds a series.
    pub fn value(&mut self, labels: Labels<'_>, value: f64) {
        self.page.series(self.name, "", labels, None, value);
    }

    /// Adds a series with a timestamp in milliseconds since the Unix epoch.
    pub fn value_at(&mut self, labels: Labels<'_>, value: f64, unix_ms: i64) {
        self.value(labels, value);
        let text = &mut self.page.text;
        text.pop();
        let written = match self.page.format {
            Format::Plain => writeln!(text, " {unix_ms}"),
            Format::OpenMetrics => writeln!(text, " {}", unix_ms as f64 / 1e3),
        };
        written.expect("writing to a String cannot fail");
    }

    /// Adds a histogram's series. `buckets` contains (upper bound, non-cumulative count) pairs. The last
    /// bound is infinite.
    pub fn histogram(&mut self, labels: Labels<'_>, buckets: &[(f64, u64)], sum: f64) {
        let mut count = 0_u64;
        for (bound, more) in buckets {
            count += more;
            let bound = self.page.bound(*bound);
            self.page.series(self.name, "_bucket", labels, Some(&bound), count as f64);
        }
        self.page.series(self.name, "_sum", labels, None, sum);
        self.page.series(self.name, "_count", labels, None, count as f64);
    }
}

/// Converts families in OpenMetrics to the Prometheus text format, and leaves families in that format as they
/// are. The series must have no timestamps or exemplars.
pub fn to_plain(text: &str) -> String {
    let (mut plain, mut help) = (String::with_capacity(text.len()), "");
    for line in text.lines() {
        let header = |prefix: &str| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if let Some((_, found)) = header("# HELP ") {
            help = found;
        } else if let Some((name, kind)) = header("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" if !name.ends_with("_total") => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", plain_type(name, kind)),
            };
            plain += &format!("# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n");
        } else if !line.starts_with('#') {
            plain.extend([line, "\n"]);
        }
    }
    plain
}

/// `promtool check metrics` requires the suffix `_total` on counters and rejects it on other types. Some
/// upstream names break this rule. Dashboards query those names, so they are kept and declared as untyped.
fn plain_type<'a>(name: &str, kind: &'a str) -> &'a str {
    if name.ends_with("_total") == (kind == "counter") { kind } else { "untyped" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_accept_header_selects_the_format() {
        for (accept, expect) in [
            ("", Format::Plain),
            ("*/*", Format::Plain),
            ("text/plain;version=0.0.4", Format::Plain),
            ("application/openmetrics-text", Format::OpenMetrics),
            ("application/openmetrics-text; version=1.0.0; q=0", Format::Plain),
            (
                "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1",
                Format::OpenMetrics,
            ),
            (
                "text/plain;version=0.0.4;q=0.5, application/openmetrics-text;version=1.0.0;q=0.4",
                Format::Plain,
            ),
        ] {
            assert_eq!(Format::wanted(accept), expect, "{accept}");
        }
    }

    fn page(format: Format) -> String {
        let mut page = Page::new(format);
        page.family("puts_total", Kind::Counter, "Puts").value(&[], 3.0);
        page.family("checks", Kind::Counter, "Checks").value(&[("to", "a\"\\\n"), ("b", "")], 0.5);
        let buckets = [(0.5, 1), (1.0, 2), (f64::INFINITY, 1)];
        page.family("took_seconds", Kind::Histogram, "Time").histogram(&[("to", "x")], &buckets, 7.25);
        page.family("used", Kind::Gauge, "Used").value_at(&[], 2.0, 1500);
        page.end()
    }

    #[test]
    fn both_formats_name_the_same_series() {
        let plain = r#"# HELP puts_total Puts
# TYPE puts_total counter
puts_total 3
# HELP checks Checks
# TYPE checks untyped
checks{to="a\"\\\n",b=""} 0.5
# HELP took_seconds Time
# TYPE took_seconds histogram
took_seconds_bucket{to="x",le="0.5"} 1
took_seconds_bucket{to="x",le="1"} 3
took_seconds_bucket{to="x",le="+Inf"} 4
took_seconds_sum{to="x"} 7.25
took_seconds_count{to="x"} 4
# HELP used Used
# TYPE used gauge
used 2 1500
"#;
        assert_eq!(page(Format::Plain), plain);
        let open = plain
            .replace("HELP puts_total", "HELP puts")
            .replace("TYPE puts_total", "TYPE puts")
            .replace("used 2 1500", "used 2 1.5")
            .replace("checks untyped", "checks unknown")
            .replace(r#"le="1""#, r#"le="1.0""#);
        assert_eq!(page(Format::OpenMetrics), open + "# EOF\n");
    }

    #[test]
    fn converted_headers_name_their_series() {
        let family = |name: &str, kind: &str, series: &str| {
            format!("# HELP {name} Some help.\n# TYPE {name} {kind}\n{series} 1\n")
        };
        for (name, kind, series, plain_name, plain_kind) in [
            ("a", "counter", "a_total", "a_total", "counter"),
            ("a", "unknown", "a", "a", "untyped"),
            ("a", "info", "a_info", "a_info", "gauge"),
            ("a", "gauge", "a", "a", "gauge"),
            ("a_total", "gauge", "a_total", "a_total", "untyped"),
            ("a", "histogram", "a_sum", "a", "histogram"),
        ] {
            let plain = family(plain_name, plain_kind, series);
            assert_eq!(to_plain(&(family(name, kind, series) + "# EOF\n")), plain);
            assert_eq!(to_plain(&plain), plain);
        }
    }
}
