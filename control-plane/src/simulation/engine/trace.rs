//! A run's event trace: a hash that must be identical for the same seed, and the last lines for debugging.

use std::collections::VecDeque;
use std::fmt::Write;
use std::hash::Hasher as _;

use super::limits::TRACE_TAIL;

/// An FNV-1a hash of all trace lines, plus the most recent lines.
pub struct Trace {
    hasher: fnv::FnvHasher,
    lines: u64,
    tail: VecDeque<String>,
    /// Whether each line is printed when it is recorded.
    verbose: bool,
}

impl Trace {
    /// An empty trace.
    pub fn new(verbose: bool) -> Self {
        Self { hasher: fnv::FnvHasher::default(), lines: 0, tail: VecDeque::new(), verbose }
    }

    /// Records an event. It must not contain machine-dependent text, such as a path.
    pub fn note(&mut self, at_ms: u64, event: std::fmt::Arguments<'_>) {
        let mut line = format!("{at_ms:>6} ");
        write!(line, "{event}").expect("writing to a string");
        self.hasher.write(line.as_bytes());
        self.lines += 1;
        if self.verbose {
            println!("{line}");
        }
        self.tail.push_back(line);
        if self.tail.len() > TRACE_TAIL {
            self.tail.pop_front();
        }
    }

    /// Returns the hash and the number of recorded lines.
    pub fn digest(&self) -> (u64, u64) {
        (self.hasher.finish(), self.lines)
    }

    /// The last lines.
    pub fn tail(&self) -> String {
        self.tail.iter().map(|line| format!("{line}\n")).collect()
    }
}
