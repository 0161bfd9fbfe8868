//! Formats compile errors like upstream, with the source line and a position marker.

use std::fmt::Write;

use crate::limits::{ISSUES_MAX, QUOTED_LINE_MAX};

/// An error message and its source offset in code points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Issue {
    pub at: u32,
    pub message: String,
}

impl Issue {
    pub fn new(at: u32, message: impl Into<String>) -> Self {
        Self { at, message: message.into() }
    }
}

/// The source text of an expression.
pub(crate) struct Source<'t>(pub &'t str);

impl Source<'_> {
    /// Formats all errors in source order.
    pub fn show(&self, mut issues: Vec<Issue>) -> String {
        issues.sort_by_key(|issue| issue.at);
        let total = issues.len();
        let mut display: Vec<String> =
            issues.iter().take(ISSUES_MAX).map(|issue| self.show_one(issue)).collect();
        if total > ISSUES_MAX {
            display.push(format!("{} more errors were truncated", total - ISSUES_MAX));
        }
        display.join("\n")
    }

    fn show_one(&self, issue: &Issue) -> String {
        let (line, column, text) = self.locate(issue.at as usize);
        let mut display = format!("ERROR: <input>:{line}:{}: {}", column + 1, issue.message);
        if text.chars().count() > QUOTED_LINE_MAX {
            return display;
        }
        let text = text.replace('\t', " ");
        let _ = write!(display, "\n | {text}\n | ");
        let mut characters = text.chars();
        for _ in 0..column {
            match characters.next() {
                Some(c) => display.push(if c.is_ascii() { '.' } else { '\u{ff0e}' }),
                None => break,
            }
        }
        display.push(if characters.next().is_none_or(|c| c.is_ascii()) { '^' } else { '\u{ff3e}' });
        display
    }

    /// Returns the 1-based line, the 0-based column, and the text of the line.
    fn locate(&self, at: usize) -> (usize, usize, &str) {
        let mut before = 0;
        let mut last = (1, 0, "");
        for (index, line) in self.0.split('\n').enumerate() {
            let length = line.chars().count();
            last = (index + 1, at.saturating_sub(before), line);
            if at <= before + length {
                break;
            }
            before += length + 1;
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_points_at_its_line_and_column() {
        let source = Source("a &&\n  b");
        let display = source.show(vec![Issue::new(7, "what")]);
        assert_eq!(display, "ERROR: <input>:2:3: what\n |   b\n | ..^");
    }

    #[test]
    fn wide_characters_get_wide_dots() {
        let display = Source("'é' == x").show(vec![Issue::new(7, "what")]);
        assert_eq!(display, "ERROR: <input>:1:8: what\n | 'é' == x\n | .\u{ff0e}.....^");
    }
}
