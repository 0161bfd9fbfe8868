//! What a server asks a node when logs are searched, and what the node answers.
//!
//! All lines have one order, by [`Position`]. A node answers with one bounded [`Page`] of them, the server merges the pages of all nodes
//! into another, and asks again from where that ends. So a node remembers nothing of a search.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Lines of a page: what a browser shows without effort.
pub const PAGE_LINES_MAX: usize = 5_000;
/// JSON of the lines of a page, unless it has only one.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Size of a compiled `grep` expression.
const PATTERN_BYTES_MAX: usize = 1 << 20;
/// JSON of a line without its strings.
const LINE_OVERHEAD_BYTES: usize = 192;

/// Which lines are wanted. An empty string matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Search {
    /// Namespace of the pods.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// An owner of the pods, such as `deployment/web`.
    pub workload: String,
    /// A label selector for the pods.
    pub selector: String,
    /// Name of the container.
    pub container: String,
    /// A regular expression.
    pub grep: String,
    /// Only lines after this position.
    pub after: Option<Position>,
    /// Only lines before this time.
    pub until: Option<Timestamp>,
    /// Lines of the page at most.
    pub lines: usize,
    /// Whether the page has the newest lines instead of the oldest.
    pub newest: bool,
    /// Whether the search will be continued. The newest lines are then left to the next page: older ones may still be on their way to the disk.
    pub follow: bool,
}

impl Search {
    /// Compiles `grep`.
    pub fn pattern(&self) -> Result<regex::Regex, regex::Error> {
        regex::RegexBuilder::new(&self.grep).size_limit(PATTERN_BYTES_MAX).build()
    }
}

/// The place of a line among all lines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// As [`Line::time`].
    pub time: Timestamp,
    /// As [`Line::id`].
    pub id: String,
}

impl Position {
    /// The position before all lines of this time.
    pub fn before(time: Timestamp) -> Self {
        Self { time, id: String::new() }
    }
}

/// A line that a container wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// When, by the clock of its node.
    pub time: Timestamp,
    /// Unique, and ascending within a log file.
    pub id: String,
    /// Name of the node. The server fills it in.
    pub node: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// Name of the container.
    pub container: String,
    /// Restarts of the container before the run that wrote the line.
    pub restart: u32,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its end. It may contain anything, terminal escapes too.
    pub text: String,
    /// Whether the pod is no longer on its node.
    pub deleted: bool,
}

impl Line {
    /// Its place among all lines.
    pub fn position(&self) -> Position {
        Position { time: self.time, id: self.id.clone() }
    }

    /// An upper bound of its size in JSON.
    fn bytes(&self) -> usize {
        let strings =
            [&self.id, &self.node, &self.namespace, &self.pod, &self.container, &self.stream, &self.text];
        let escaped = |byte: u8| match byte {
            0..0x20 => 6,
            b'"' | b'\\' => 2,
            _ => 1,
        };
        LINE_OVERHEAD_BYTES + strings.iter().flat_map(|text| text.bytes()).map(escaped).sum::<usize>()
    }
}

/// The answer of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Oldest first.
    pub lines: Vec<Line>,
    /// Whether there are lines that did not fit.
    pub more: bool,
    /// The search covered what is older than this.
    pub horizon: Timestamp,
    /// Whether a pod that matches is on the node now.
    pub live: bool,
}

/// One line of the server's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Item {
    /// A line that matches.
    Line(Line),
    /// The lines of this node are missing.
    Unanswered {
        /// Its name.
        node: String,
        /// What went wrong.
        reason: String,
    },
    /// There are older lines than those that follow.
    Truncated,
    /// All lines that exist so far have been sent.
    Current,
    /// The search has failed. Nothing follows.
    Error {
        /// Why.
        message: String,
    },
}

/// The oldest or the newest of the lines that are pushed, without a gap, within a bound of lines and bytes.
#[derive(Debug)]
pub struct Page {
    lines: BTreeMap<Position, Line>,
    bytes: usize,
    lines_max: usize,
    newest: bool,
    edge: Option<Position>,
}

impl Page {
    /// An empty page for so many lines, at most [`PAGE_LINES_MAX`].
    pub fn new(lines_max: usize, newest: bool) -> Self {
        let lines_max = lines_max.min(PAGE_LINES_MAX);
        Self { lines: BTreeMap::new(), bytes: 0, lines_max, newest, edge: None }
    }

    /// Adds a line, and drops what no longer fits.
    pub fn push(&mut self, line: Line) {
        let position = line.position();
        if self.edge.as_ref().is_some_and(|edge| self.is_beyond(&position, edge)) {
            return;
        }
        self.bytes += line.bytes();
        if let Some(same) = self.lines.insert(position, line) {
            self.bytes -= same.bytes();
        }
        while self.lines.len() > self.lines_max || (self.bytes > PAGE_BYTES_MAX && self.lines.len() > 1) {
            let dropped = if self.newest { self.lines.pop_first() } else { self.lines.pop_last() };
            let Some((position, line)) = dropped else { break };
            self.bytes -= line.bytes();
            self.edge = Some(position);
        }
    }

    /// Says that lines are missing from this position on. It and what is beyond it leave the page, which has no gap.
    pub fn cut(&mut self, edge: Position) {
        if self.edge.as_ref().is_some_and(|known| self.is_beyond(&edge, known)) {
            return;
        }
        let newest = self.newest;
        self.lines.retain(|position, _| if newest { *position > edge } else { *position < edge });
        self.bytes = self.lines.values().map(Line::bytes).sum();
        self.edge = Some(edge);
    }

    /// The nearest line that did not fit, if any. Nothing beyond it gets into the page.
    pub fn edge(&self) -> Option<&Position> {
        self.edge.as_ref()
    }

    /// The lines, oldest first.
    pub fn into_lines(self) -> Vec<Line> {
        self.lines.into_values().collect()
    }

    fn is_beyond(&self, position: &Position, edge: &Position) -> bool {
        if self.newest { position <= edge } else { position >= edge }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of the lines that stay of these, each a second and a length.
    fn kept(mut page: Page, lines: &[(i64, usize)]) -> Vec<i64> {
        for (second, bytes) in lines {
            let time = Timestamp::from_second(*second).unwrap();
            page.push(Line { time, text: "x".repeat(*bytes), ..Line::default() });
        }
        page.into_lines().iter().map(|line| line.time.as_second()).collect()
    }

    #[test]
    fn a_page_keeps_one_end_without_a_gap() {
        let short = [(3, 1), (1, 1), (4, 1), (2, 1)];
        assert_eq!(kept(Page::new(2, false), &short), [1, 2]);
        assert_eq!(kept(Page::new(2, true), &short), [3, 4]);
        assert!(kept(Page::new(0, true), &short).is_empty());
        let long = [(1, PAGE_BYTES_MAX / 2), (2, PAGE_BYTES_MAX), (3, 1)];
        assert_eq!(kept(Page::new(9, false), &long), [1]);
    }

    #[test]
    fn nothing_beyond_a_cut_gets_in() {
        for (newest, expected) in [(false, vec![1]), (true, vec![3])] {
            let mut page = Page::new(9, newest);
            page.cut(Position::before(Timestamp::from_second(2).unwrap()));
            assert_eq!(kept(page, &[(1, 1), (2, 1), (3, 1)]), expected);
        }
    }

    #[test]
    fn the_size_of_a_line_is_not_underestimated() {
        let line =
            Line { time: Timestamp::MAX, restart: u32::MAX, text: "\u{1}\"é".repeat(99), ..Line::default() };
        assert!(serde_json::to_vec(&Item::Line(line.clone())).unwrap().len() < line.bytes());
    }
}
