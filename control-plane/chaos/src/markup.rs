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
section { display: grid; grid-template-columns: repeat(auto-fit, minmax(30rem, 1fr)); gap: 1.5rem; align-items: start }
caption { text-align: left; font-weight: bold; padding: .3rem 0 }
summary { cursor: pointer } details pre { margin: .2rem 0; padding: .4rem; background: #8882 }
.fault { background: #f903; font-weight: bold }
.verdict { background: #8883; font-weight: bold }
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

/// Renders each step of a failed run beside the same step of a fault-free run, if there is one.
pub fn html(report: &Report, events: &[Event], fault_free: &[Event], log: &[String]) -> String {
    let mut steps = String::new();
    for own in events.chunk_by(|a, b| a.step == b.step) {
        let usual: Vec<_> = fault_free.iter().filter(|event| event.step == own[0].step).cloned().collect();
        let title = if own[0].step == 0 { "Startup".to_owned() } else { format!("Step {}", own[0].step) };
        let [own, usual] =
            [("This run", own), ("Without faults", &usual)].map(|(title, run)| table(title, run));
        steps += &format!("<h2>{title}</h2><section>{own}{usual}</section>\n");
    }
    let replay =
        report.replay.as_ref().map(|command| format!("<h2>Replay</h2><pre>{}</pre>", escape(command)));
    let [check, detail, log] = [&report.check, &report.detail, &log.join("\n")].map(|text| escape(text));
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Failed check: {check}</title>\
         <style>{STYLE}</style>\n<h1>Failed check: {check}</h1><pre>{detail}</pre>\n\
         {steps}{}<h2>Log</h2><pre>{log}</pre></html>\n",
        replay.unwrap_or_default()
    )
}

/// Renders events with a column for each client and one for the cluster. A request expands to its body.
fn table(title: &str, events: &[Event]) -> String {
    if events.is_empty() {
        return String::new();
    }
    let lanes: BTreeSet<_> = events.iter().filter_map(lane).collect();
    let header: String = lanes.iter().rev().map(|name| format!("<th>{}</th>", escape(name))).collect();
    let row = |event: &Event| {
        let text = match (escape(&event.text), escape(&event.body)) {
            (text, body) if body.is_empty() => text,
            (text, body) => format!("<details><summary>{text}</summary><pre>{body}</pre></details>"),
        };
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
    format!("<table><caption>{title}</caption><tr><th>time</th>{header}</tr>\n{rows}</table>")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_junit_report_lists_what_is_masked() {
        assert!(junit(&[], "App <a>").contains("<system-out>App &lt;a&gt;</system-out>\n</testsuite>"));
        assert!(!junit(&[], "").contains("system-out"));
    }
}
