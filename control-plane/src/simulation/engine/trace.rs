//! A run's event trace: a hash that must be identical for the same seed, and the last lines for debugging.

use std::collections::VecDeque;
use std::fmt::Write;

use super::limits::TRACE_TAIL;

/// An FNV-1a hash of all trace lines, plus the most recent lines.
pub struct Trace {
    hash: u64,
    lines: u64,
    tail: VecDeque<String>,
    /// Whether each line is printed when it is recorded.
    verbose: bool,
}

impl Trace {
    /// An empty trace.
    pub fn new(verbose: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: 0, tail: VecDeque::new(), verbose }
    }

    /// Records an event. It must not contain machine-dependent text, such as a path.
    pub fn note(&mut self, at_ms: u64, event: std::fmt::Arguments<'_>) {
        let mut line = format!("{at_ms:>6} ");
        write!(line, "{event}").expect("writing to a string");
        for byte in line.as_bytes() {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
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
        (self.hash, self.lines)
    }

    /// The last lines.
    pub fn tail(&self) -> String {
        self.tail.iter().map(|line| format!("{line}\n")).collect()
    }
}
