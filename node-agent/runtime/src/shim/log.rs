//! Writes a container's log file in the CRI log format.
//!
//! ```text
//! 2026-01-02T03:04:05.000000006Z stdout F a complete line
//! 2026-01-02T03:04:05.000000007Z stderr P part of a line longer than 16 KiB
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::limits::LOG_LINE_BYTES_MAX;

/// The output stream of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Standard output, or all output from a terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A container log file. It never blocks output: data that cannot be written, for example on a full disk, is
/// dropped.
#[derive(Debug)]
pub struct Log {
    path: PathBuf,
    file: File,
    unfinished: [Vec<u8>; 2],
    failing: bool,
}

impl Log {
    /// Opens the file for appending, creating it and its directory.
    pub fn open(path: PathBuf) -> Result<Self> {
        let file = open(&path)?;
        Ok(Self { path, file, unfinished: [Vec::new(), Vec::new()], failing: false })
    }

    /// Reopens the path after log rotation.
    pub fn reopen(&mut self) -> Result<()> {
        self.file = open(&self.path)?;
        Ok(())
    }

    /// Adds output; lines are written when they are complete or too long.
    pub fn add(&mut self, source: Source, bytes: &[u8], now: &str) {
        let mut text = Vec::with_capacity(bytes.len() + 64);
        let unfinished = &mut self.unfinished[source as usize];
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (line, complete) = piece.strip_suffix(b"\n").map_or((piece, false), |line| (line, true));
            unfinished.extend_from_slice(line);
            if complete {
                unfinished.pop_if(|last| *last == b'\r');
            }
            while unfinished.len() > LOG_LINE_BYTES_MAX {
                let rest = unfinished.split_off(LOG_LINE_BYTES_MAX);
                format(&mut text, now, source, 'P', unfinished);
                *unfinished = rest;
            }
            if complete {
                format(&mut text, now, source, 'F', unfinished);
                unfinished.clear();
            }
        }
        self.write(&text);
    }

    /// Flushes an unterminated last line as a partial entry, so that readers do not add a newline.
    pub fn finish(&mut self, source: Source, now: &str) {
        let line = std::mem::take(&mut self.unfinished[source as usize]);
        if !line.is_empty() {
            let mut text = Vec::new();
            format(&mut text, now, source, 'P', &line);
            self.write(&text);
        }
    }

    fn write(&mut self, text: &[u8]) {
        if text.is_empty() {
            return;
        }
        match self.end_torn_record().and_then(|()| self.file.write_all(text)) {
            Ok(()) => self.failing = false,
            Err(error) if !self.failing => {
                self.failing = true;
                tracing::warn!(path = %self.path.display(), %error, "losing container output");
            }
            Err(_) => {}
        }
    }

    /// Terminates a record that a failed write left incomplete, so that the next one does not continue it.
    fn end_torn_record(&mut self) -> io::Result<()> {
        let mut last = [b'\n'];
        if self.failing
            && let Some(offset) = self.file.metadata()?.len().checked_sub(1)
        {
            self.file.read_exact_at(&mut last, offset)?;
        }
        if last[0] == b'\n' { Ok(()) } else { self.file.write_all(b"\n") }
    }
}

fn open(path: &PathBuf) -> Result<File> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(Error::file("creating", parent))?;
    }
    File::options()
        .create(true)
        .read(true)
        .append(true)
        .mode(0o640)
        .open(path)
        .map_err(Error::file("opening log", path))
}

fn format(text: &mut Vec<u8>, now: &str, source: Source, tag: char, line: &[u8]) {
    let source = match source {
        Source::Stdout => "stdout",
        Source::Stderr => "stderr",
    };
    // Writing to memory cannot fail.
    let _ = write!(text, "{now} {source} {tag} ");
    text.extend_from_slice(line);
    text.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pieces: &[&[u8]], expect: &str) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pod/0.log");
        let mut log = Log::open(path.clone()).unwrap();
        for piece in pieces {
            log.add(Source::Stdout, piece, "T");
        }
        log.finish(Source::Stdout, "T");
        assert_eq!(std::fs::read_to_string(path).unwrap(), expect);
    }

    #[test]
    fn lines_are_written_when_they_are_complete() {
        check(&[b"one\ntw", b"o\n"], "T stdout F one\nT stdout F two\n");
        check(&[b"\n\n"], "T stdout F \nT stdout F \n");
        check(&[b"a\r\nb\r", b"\nc\rd\n"], "T stdout F a\nT stdout F b\nT stdout F c\rd\n");
        check(&[b"no end"], "T stdout P no end\n");
    }

    #[test]
    fn long_lines_are_split() {
        let long = vec![b'x'; LOG_LINE_BYTES_MAX + 1];
        let first = "x".repeat(LOG_LINE_BYTES_MAX);
        check(&[&long, b"y\n"], &format!("T stdout P {first}\nT stdout F xy\n"));
    }

    #[test]
    fn a_record_does_not_continue_one_that_was_written_in_part() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        let mut log = Log::open(path.clone()).unwrap();
        log.write(b"T stdout F cu");
        for line in [b"a\n", b"b\n"] {
            log.failing = true;
            log.add(Source::Stdout, line, "T");
        }
        assert_eq!(std::fs::read_to_string(path).unwrap(), "T stdout F cu\nT stdout F a\nT stdout F b\n");
    }

    #[test]
    fn a_rotated_file_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("0.log");
        let mut log = Log::open(path.clone()).unwrap();
        log.add(Source::Stderr, b"a\n", "T");
        std::fs::rename(&path, directory.path().join("0.log.1")).unwrap();
        log.reopen().unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o7, 0);
        log.add(Source::Stderr, b"b\n", "T");
        assert_eq!(std::fs::read_to_string(path).unwrap(), "T stderr F b\n");
    }
}
