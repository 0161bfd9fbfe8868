//! The lines of a log in CRI's format, `TIME STREAM F|P TEXT`, where `P` marks a part that goes on in the next.

use std::io;

use jiff::Timestamp;

use crate::{
    limits::{BLOCK_BYTES, LINE_BYTES_MAX},
    segment::Source,
};

/// A line, or a part of one.
pub struct Record {
    pub time: Timestamp,
    pub stream: &'static str,
    pub text: Vec<u8>,
    /// Where it begins in the log.
    pub offset: u64,
    is_partial: bool,
}

impl Record {
    /// `None` for what a full disk or a crash has left of a line.
    pub fn parse(raw: &[u8], offset: u64) -> Option<Self> {
        let mut fields = raw.strip_suffix(b"\n").unwrap_or(raw).splitn(4, |byte| *byte == b' ');
        let time = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let stream = fields.next()?;
        let stream = ["stdout", "stderr"].into_iter().find(|known| known.as_bytes() == stream)?;
        let is_partial = fields.next()?.starts_with(b"P");
        Some(Self { time, stream, text: fields.next()?.to_vec(), offset, is_partial })
    }

    /// The id of the line, given that of its file.
    pub fn id(&self, file: &str) -> String {
        format!("{file}{:012x}", self.offset)
    }
}

/// Reads lines one after the other.
pub struct Reader {
    source: Source,
    /// Whether an unfinished last line is read. Otherwise it is left for when it has an end.
    is_final: bool,
    buffer: Vec<u8>,
    /// How much of the buffer was read.
    used: usize,
    /// The place of `buffer[used]` in the log.
    offset: u64,
    /// The beginning of the next line.
    ahead: Option<Record>,
}

impl Reader {
    /// Begins where a line begins.
    pub fn new(source: Source, offset: u64, is_final: bool) -> Self {
        Self { source, is_final, buffer: Vec::new(), used: 0, offset, ahead: None }
    }

    /// How many blocks the log has.
    pub fn blocks(&self) -> u64 {
        self.source.bytes().div_ceil(BLOCK_BYTES)
    }

    /// Where to begin in order to go on with the next line.
    pub fn offset(&self) -> u64 {
        self.ahead.as_ref().map_or(self.offset, |ahead| ahead.offset)
    }

    /// Goes to the first line that begins inside a block.
    pub fn seek(&mut self, block: u64) -> io::Result<()> {
        self.buffer.clear();
        (self.used, self.offset, self.ahead) = (0, block * BLOCK_BYTES, None);
        if block > 0 {
            self.advance()?;
        }
        Ok(())
    }

    /// The block to begin with so as to miss no line of this time or later, if the times ascend.
    pub fn block_before(&mut self, time: Timestamp) -> io::Result<u64> {
        let (mut low, mut high) = (0, self.blocks());
        while high - low > 1 {
            let middle = low.midpoint(high);
            self.seek(middle)?;
            if self.part()?.is_some_and(|part| part.time < time) { low = middle } else { high = middle }
        }
        Ok(low)
    }

    /// The next line, with its parts joined.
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

    /// The bytes up to the next end of a line.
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
