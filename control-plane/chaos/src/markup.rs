//! Renders results as JUnit XML and as a self-contained HTML timeline.

use std::collections::BTreeSet;

use crate::{Event, Report, Topic};

const STYLE: &str = "
:root { color-scheme: light dark; font: 14px/1.5 system-ui, sans-serif }
body { margin: 2rem }
pre, td { font: 13px/1.5 ui-monospace, monospace; white-space: pre-wrap; overflow-wrap: anywhere }
table { border-collapse: collapse; table-layout: fixed; width: 100% }
th { position: sticky; top: 0; background: Canvas; text-align: left; border-bottom: 2px solid #8886 }
th, td { padding: .15rem .6rem; border-right: 1px solid #8884; vertical-align: top }
tr > :first-child { width: 5rem; text-align: right }
.fault { background: #f903; font-weight: bold }
.verdict { background: #f003; font-weight: bold }
";

/// The result of a JUnit test case.
pub enum TestResult {
    /// The plan ran and passed.
    Passed,
    /// The plan tested nothing, for this reason.
    Skipped(&'static str),
    /// The report of a confirmed failure.
    Failure(String),
    /// The report of an inconclusive run.
    Error(String),
}

/// Renders named test cases as one test suite, with `notes` as its output.
pub fn junit(cases: &[(String, TestResult)], notes: &str) -> String {
    let (mut body, [mut skipped, mut failures, mut errors]) = (String::new(), [0; 3]);
    for (name, result) in cases {
        let element = |tag: &str, text: &str, count: &mut usize| {
            *count += 1;
            let message = escape(text.lines().next().unwrap_or_default());
            format!("<{tag} message=\"{message}\">{}</{tag}>", escape(text))
        };
        let content = match result {
            TestResult::Passed => String::new(),
            TestResult::Skipped(why) => element("skipped", why, &mut skipped),
            TestResult::Failure(report) => element("failure", report, &mut failures),
            TestResult::Error(report) => element("error", report, &mut errors),
        };
        body += &format!("  <testcase classname=\"chaos\" name=\"{}\">{content}</testcase>\n", escape(name));
    }
    if !notes.is_empty() {
        body += &format!("  <system-out>{}</system-out>\n", escape(notes));
    }
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuite name=\"kontiki chaos\" tests=\"{}\" \
         failures=\"{failures}\" errors=\"{errors}\" skipped=\"{skipped}\">\n{body}</testsuite>\n",
        cases.len()
    )
}

/// Renders all events of a failed run, with a column for each client and one for the cluster.
pub fn html(report: &Report, events: &[Event], log: &[String]) -> String {
    let lanes: BTreeSet<_> = events.iter().filter_map(lane).collect();
    let header: String = lanes.iter().rev().map(|name| format!("<th>{}</th>", escape(name))).collect();
    let row = |event: &Event| {
        let text = escape(&event.text);
        let cells = match lane(event) {
            Some(own) => lanes
                .iter()
                .rev()
                .map(|name| format!("<td>{}</td>", if *name == own { &text } else { "" }))
                .collect(),
            None => {
                let class = if event.topic == Topic::Fault { "fault" } else { "verdict" };
                format!("<td class=\"{class}\" colspan=\"{}\">{text}</td>", lanes.len().max(1))
            }
        };
        format!("<tr><td>{:.3} s</td>{cells}</tr>\n", event.at_ms as f64 / 1000.0)
    };
    let rows: String = events.iter().map(row).collect();
    let replay =
        report.replay.as_ref().map(|command| format!("<h2>Replay</h2><pre>{}</pre>", escape(command)));
    let [check, detail, log] = [&report.check, &report.detail, &log.join("\n")].map(|text| escape(text));
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Failed check: {check}</title>\
         <style>{STYLE}</style>\n<h1>Failed check: {check}</h1><pre>{detail}</pre>\n\
         <table><tr><th>time</th>{header}</tr>\n{rows}</table>\n{}<h2>Log</h2><pre>{log}</pre></html>\n",
        replay.unwrap_or_default()
    )
}

fn lane(event: &Event) -> Option<&str> {
    match &event.topic {
        Topic::Client(name) => Some(name),
        Topic::Store => Some("cluster"),
        Topic::Fault | Topic::Verdict => None,
    }
}

/// Escapes text for an element or an attribute. XML has no representation for most control characters.
fn escape(text: &str) -> String {
    let text = text.replace(|c: char| c.is_control() && c != '\n', " ");
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
