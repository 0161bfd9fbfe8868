//! Request and response types for log searches, exchanged between the API server and nodes.
//!
//! Lines are totally ordered by [`Position`]. Each node returns one bounded [`Page`]. The server merges these
//! pages and resumes from the end of the merged page, so nodes keep no search state.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    Invalid,
    pattern::{self, Budget, Regex},
};

/// Maximum lines per page, chosen so that a browser can render a page quickly.
pub const PAGE_LINES_MAX: usize = 5_000;
/// Maximum JSON size of a page's lines. A single line may exceed it.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a compiled `grep` expression. It fits `.{1000}`.
const PATTERN_BYTES_MAX: usize = 2 << 20;
/// Maximum length of a `grep` expression whose literals are searched for separately, which is faster.
const PREFILTER_BYTES_MAX: usize = 256;
/// Size in bytes of a log line serialized as JSON, excluding its string values.
const LINE_OVERHEAD_BYTES: usize = 192;

/// A log query. An empty string filter matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Search {
    /// Namespace of the pods.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// The workload that owns the pods, such as `deployment/web`.
    pub workload: String,
    /// A label selector for the pods.
    pub selector: String,
    /// Name of the container.
    pub container: String,
    /// A regular expression in Go's syntax that lines must match.
    pub grep: String,
    /// Return only lines after this position.
    pub after: Option<Position>,
    /// Return only lines logged before this time.
    pub until: Option<Timestamp>,
    /// Maximum number of lines to return.
    pub lines: usize,
    /// Whether to return the newest matching lines instead of the oldest.
    pub newest: bool,
    /// Whether the client is following the logs. If so, the newest lines are deferred to the next page,
    /// because older lines may not have been written to disk yet.
    pub follow: bool,
}

impl Search {
    /// Compiles `grep`.
    pub fn pattern(&self) -> Result<Regex, Invalid> {
        let mut budget = Budget::new(PATTERN_BYTES_MAX, usize::MAX);
        pattern::compile_with(&self.grep, &mut budget, self.grep.len() <= PREFILTER_BYTES_MAX)
    }
}

/// The sort key of a log line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// See [`Line::time`].
    pub time: Timestamp,
    /// See [`Line::id`].
    pub id: String,
}

impl Position {
    /// Returns the position just before all lines with this timestamp.
    pub fn before(time: Timestamp) -> Self {
        Self { time, id: String::new() }
    }
}

/// A container log line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The timestamp, from the node's clock.
    pub time: Timestamp,
    /// A unique ID that increases within a log file.
    pub id: String,
    /// The node name, set by the server.
    pub node: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// Name of the container.
    pub container: String,
    /// The container's restart count when it wrote the line.
    pub restart: u32,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its terminator. It may contain any characters, including terminal escapes.
    pub text: String,
    /// Whether the pod is no longer on its node.
    pub deleted: bool,
}

impl Line {
    /// Returns the line's sort key.
    pub fn position(&self) -> Position {
        Position { time: self.time, id: self.id.clone() }
    }

    /// Returns an upper bound on the line's JSON size.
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

/// A node's response to a [`Search`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchResponse {
    /// The matching lines, oldest first.
    pub lines: Vec<Line>,
    /// Whether more lines matched than fit in the page.
    pub more: bool,
    /// The end of the searched time range: only lines older than this were considered.
    pub horizon: Timestamp,
    /// Whether a matching pod is currently on the node.
    pub live: bool,
}

/// One item in the server's response stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Item {
    /// A matching log line.
    Line(Line),
    /// A node could not be searched, so its lines are missing.
    Unanswered {
        /// The node name.
        node: String,
        /// The error message.
        reason: String,
    },
    /// Older matching lines were omitted.
    Truncated,
    /// All lines that exist so far have been sent.
    Current,
    /// The search failed. This is the last item.
    Error {
        /// The error message.
        message: String,
    },
}

/// Collects a contiguous run of the oldest or newest lines, bounded in count and size.
#[derive(Debug)]
pub struct Page {
    lines: BTreeMap<Position, Line>,
    bytes: usize,
    lines_max: usize,
    newest: bool,
    edge: Option<Position>,
}

impl Page {
    /// Creates an empty page for `lines_max` lines, capped at [`PAGE_LINES_MAX`].
    pub fn new(lines_max: usize, newest: bool) -> Self {
        let lines_max = lines_max.min(PAGE_LINES_MAX);
        Self { lines: BTreeMap::new(), bytes: 0, lines_max, newest, edge: None }
    }

    /// Adds a line and evicts lines that exceed the limits.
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

    /// Truncates the page at `edge`, the position from which lines are missing. Lines at or beyond that
    /// position are removed so that the page has no gaps.
    pub fn cut(&mut self, edge: Position) {
        if self.edge.as_ref().is_some_and(|known| self.is_beyond(&edge, known)) {
            return;
        }
        let newest = self.newest;
        self.lines.retain(|position, _| if newest { *position > edge } else { *position < edge });
        self.bytes = self.lines.values().map(Line::bytes).sum();
        self.edge = Some(edge);
    }

    /// The position of the nearest log line that was left out of this page, if any. Lines at or beyond that
    /// position are not added.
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

    /// Pushes lines given as `(timestamp in seconds, length)`, and returns the timestamps of the lines that
    /// the page retains.
    fn kept(mut page: Page, lines: &[(i64, usize)]) -> Vec<i64> {
        for (second, bytes) in lines {
            let time = Timestamp::from_second(*second).unwrap();
            page.push(Line { time, text: "x".repeat(*bytes), ..Line::default() });
        }
        page.into_lines().iter().map(|line| line.time.as_second()).collect()
    }

    #[test]
    fn a_page_keeps_contiguous_oldest_or_newest_lines() {
        let short = [(3, 1), (1, 1), (4, 1), (2, 1)];
        assert_eq!(kept(Page::new(2, false), &short), [1, 2]);
        assert_eq!(kept(Page::new(2, true), &short), [3, 4]);
        assert!(kept(Page::new(0, true), &short).is_empty());
        let long = [(1, PAGE_BYTES_MAX / 2), (2, PAGE_BYTES_MAX), (3, 1)];
        assert_eq!(kept(Page::new(9, false), &long), [1]);
    }

    #[test]
    fn lines_beyond_the_cutoff_are_excluded() {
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

    #[test]
    fn a_pattern_that_ignores_case_has_few_wide_classes() {
        let compiles = |grep: String| Search { grep, ..Search::default() }.pattern().is_ok();
        assert!(compiles(format!("(?i)größe{}", "[a-f]".repeat(99))));
        assert!(!compiles(format!("(?i){}", r"\p{Any}".repeat(8))));
    }

    #[test]
    fn long_repetitions_are_accepted() {
        for grep in [r"\w{32}", r"(?i)\b\w{256}", r"\S{64}", ".{1000}"] {
            let pattern = Search { grep: grep.into(), ..Search::default() }.pattern().expect(grep);
            assert!(pattern.is_match(&"a".repeat(1000)), "{grep}");
        }
    }
}
