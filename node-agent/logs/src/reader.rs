//! Reads logs in the CRI format, `TIME STREAM F|P TEXT`, where `P` marks a partial line that continues in the
//! next record.

use std::io;

use jiff::Timestamp;

use crate::{
    limits::{BLOCK_BYTES, LINE_BYTES_MAX},
    segment::Source,
};

/// A full or partial log line.
pub struct Record {
    pub time: Timestamp,
    pub stream: &'static str,
    pub text: Vec<u8>,
    /// Byte offset of the record in the log.
    pub offset: u64,
    is_partial: bool,
}

impl Record {
    /// Parses a record. Returns `None` if it is malformed, for example after a crash or on a full disk.
    pub fn parse(raw: &[u8], offset: u64) -> Option<Self> {
        let mut fields = raw.strip_suffix(b"\n").unwrap_or(raw).splitn(4, |byte| *byte == b' ');
        let time = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let stream = fields.next()?;
        let stream = ["stdout", "stderr"].into_iter().find(|known| known.as_bytes() == stream)?;
        let is_partial = fields.next()?.starts_with(b"P");
        Some(Self { time, stream, text: fields.next()?.to_vec(), offset, is_partial })
    }

    /// Returns the line's ID, derived from the file's ID and the offset.
    pub fn id(&self, file: &str) -> String {
        format!("{file}{:012x}", self.offset)
    }
}

/// A sequential log line reader.
pub struct Reader {
    source: Source,
    /// Whether to return an unterminated last line instead of waiting for it to be completed.
    is_final: bool,
    buffer: Vec<u8>,
    /// Bytes consumed from the buffer.
    used: usize,
    /// The log offset of `buffer[used]`.
    offset: u64,
    /// Lookahead: the start of the next line.
    ahead: Option<Record>,
}

impl Reader {
    /// Creates a reader at `offset`, which must be the start of a line.
    pub fn new(source: Source, offset: u64, is_final: bool) -> Self {
        Self { source, is_final, buffer: Vec::new(), used: 0, offset, ahead: None }
    }

    /// Returns the number of blocks in the log.
    pub fn blocks(&self) -> u64 {
        self.source.bytes().div_ceil(BLOCK_BYTES)
    }

    /// Returns the offset of the next line, from which reading can resume.
    pub fn offset(&self) -> u64 {
        self.ahead.as_ref().map_or(self.offset, |ahead| ahead.offset)
    }

    /// Seeks to the first line that starts in `block`.
    pub fn seek(&mut self, block: u64) -> io::Result<()> {
        self.buffer.clear();
        (self.used, self.offset, self.ahead) = (0, block * BLOCK_BYTES, None);
        if block > 0 {
            self.advance()?;
        }
        Ok(())
    }

    /// Finds the block from which to read all lines at or after `time`. Assumes ascending timestamps.
    pub fn block_before(&mut self, time: Timestamp) -> io::Result<u64> {
        let (mut low, mut high) = (0, self.blocks());
        while high - low > 1 {
            let middle = low.midpoint(high);
            self.seek(middle)?;
            if self.part()?.is_some_and(|part| part.time < time) { low = middle } else { high = middle }
        }
        Ok(low)
    }

    /// Reads the next line, joining partial records.
    pub fn line(&mut self) -> io::Result<Option<Record>> {
        let Some(mut line) = self.part()? else { return Ok(None) };
        while line.is_partial && line.text.len() < LINE_BYTES_MAX {
            match self.part()? {
                Some(part) if part.stream == line.stream => {
                    line.text.extend(part.text);
                    line.is_partial = part.is_partial;
                }
                None if !self.is_final => {
                    self.ahead = Some(line);
                    return Ok(None);
                }
                other => {
                    self.ahead = other;
                    break;
                }
            }
        }
        Ok(Some(line))
    }

    fn part(&mut self) -> io::Result<Option<Record>> {
        while self.ahead.is_none() {
            let offset = self.offset;
            let Some(raw) = self.advance()? else { break };
            self.ahead = Record::parse(raw, offset);
        }
        Ok(self.ahead.take())
    }

    /// Consumes and returns the bytes up to the next newline.
    fn advance(&mut self) -> io::Result<Option<&[u8]>> {
        let length = loop {
            let rest = &self.buffer[self.used..];
            if let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                break end + 1;
            }
            let length = rest.len();
            if length > LINE_BYTES_MAX {
                break length;
            }
            let more = self.source.read(self.offset + length as u64)?;
            match (more.is_empty(), self.is_final && length > 0) {
                (true, true) => break length,
                (true, false) => return Ok(None),
                (false, _) => {
                    self.buffer.drain(..std::mem::take(&mut self.used));
                    self.buffer.extend(more);
                }
            }
        };
        self.used += length;
        self.offset += length as u64;
        Ok(Some(&self.buffer[self.used - length..self.used]))
    }
}
