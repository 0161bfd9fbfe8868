//! Counts passed, failed and skipped tests.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use crate::machine::is_ci;

/// The test results of one or more steps of `cargo xtask verify`.
#[derive(Default, PartialEq)]
pub struct Summary {
    passed: usize,
    failed: Vec<String>,
    /// Maps each skipped test to the reason.
    skipped: BTreeMap<String, String>,
}

impl Summary {
    /// Parses nextest's `libtest-json` events and the lines written by `test_support::skip`. Both are needed
    /// because nextest reports a test that skips itself as passed.
    pub fn from_nextest(events: &str, skips: &str) -> Self {
        let mut summary = Self::default();
        let skips: Vec<_> = skips.lines().filter_map(|line| line.split_once('\t')).collect();
        for event in events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            // PACKAGE::BINARY$TEST
            let Some((binary, test)) = event["name"].as_str().and_then(|name| name.split_once('$')) else {
                continue;
            };
            let name = format!("{} {test}", binary.split("::").next().unwrap_or(binary));
            match (event["event"].as_str(), skips.iter().find(|(skipped, _)| *skipped == name)) {
                (Some("started"), _) => {}
                (Some("ignored"), _) => _ = summary.skipped.insert(name, "runs only on demand".to_owned()),
                (Some("ok"), Some((_, lacking))) => summary.skip(&name, lacking),
                (Some("ok"), None) => summary.passed += 1,
                _ => summary.failed.push(name),
            }
        }
        summary
    }

    /// Records that a test was skipped because of a missing prerequisite.
    pub fn skip(&mut self, name: &str, lacking: &str) {
        self.skipped.insert(name.to_owned(), format!("the machine lacks {lacking}"));
    }

    /// Records a step as skipped because its tool is missing. Returns an error in CI instead.
    pub fn skip_for_tool(&mut self, name: &str, tool: &str) -> anyhow::Result<bool> {
        anyhow::ensure!(!is_ci(), "{tool} is missing, and CI=true forbids skipping");
        self.skip(name, tool);
        Ok(true)
    }

    /// Adds a step's results. A failed step always counts as a failure, even if none of its tests failed.
    pub fn add_step(&mut self, name: &str, passed: bool, step: Self) {
        if !passed && !step.has_failures() {
            self.failed.push(name.to_owned());
        } else if step == Self::default() {
            self.passed += 1;
        }
        self.passed += step.passed;
        self.failed.extend(step.failed);
        self.skipped.extend(step.skipped);
    }

    /// Whether anything failed.
    pub fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, reason) in &self.skipped {
            writeln!(f, "skipped: {name}: {reason}")?;
        }
        for name in &self.failed {
            writeln!(f, "FAILED: {name}")?;
        }
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed.len(), self.skipped.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_is_not_a_pass_and_hides_no_failure() {
        let events = r#"{"type":"suite","event":"ok"}
            {"type":"test","event":"started","name":"e2e::e2e$a"}
            {"type":"test","event":"ok","name":"e2e::e2e$a"}
            {"type":"test","event":"ok","name":"e2e::e2e$b"}
            {"type":"test","event":"failed","name":"e2e::e2e$c"}"#;
        let summary = Summary::from_nextest(events, "e2e b\thelm\ne2e c\tIPv6\n");
        let expected = "skipped: e2e b: the machine lacks helm\nFAILED: e2e c\n1 passed, 1 failed, 1 skipped";
        assert_eq!(summary.to_string(), expected);
    }

    #[test]
    fn an_interrupted_step_fails_the_run() {
        let mut total = Summary::default();
        total.add_step("tests", false, Summary { passed: 7, ..Summary::default() });
        assert_eq!(total.to_string(), "FAILED: tests\n7 passed, 1 failed, 0 skipped");
    }
}
