//! The format of container log files.
//!
//! Each line is `<RFC 3339 time> <stdout|stderr> <F|P> <content>`, where `P` marks a partial line. With
//! cri-dockerd, each line is a JSON object instead.

use std::borrow::Cow;

use serde::Deserialize;

/// A line of a log file.
pub(crate) struct Record<'a> {
    pub(crate) time: Cow<'a, str>,
    pub(crate) stream: Cow<'a, [u8]>,
    /// The container's output. It ends with a newline unless the next record continues it.
    pub(crate) content: Cow<'a, [u8]>,
}

/// A line in the format of Docker's `json-file` driver.
#[derive(Deserialize)]
struct DockerRecord {
    time: String,
    stream: String,
    log: String,
}

/// Parses the lines of a log, and skips those that are malformed.
pub(crate) fn records(lines: &[u8]) -> impl Iterator<Item = Record<'_>> {
    lines.split_inclusive(|byte| *byte == b'\n').filter_map(|line| parse(line).or_else(|| parse_docker(line)))
}

fn parse(line: &[u8]) -> Option<Record<'_>> {
    let mut fields = line.splitn(4, |byte| *byte == b' ');
    let time = str::from_utf8(fields.next()?).ok().filter(|time| !time.starts_with('{'))?;
    let stream = fields.next().filter(|stream| matches!(*stream, b"stdout" | b"stderr"))?;
    let is_partial = fields.next()?.split(|byte| *byte == b':').next() == Some(b"P");
    let content = fields.next()?;
    let content = content.strip_suffix(b"\n").filter(|_| is_partial).unwrap_or(content);
    Some(Record { time: time.into(), stream: stream.into(), content: content.into() })
}

fn parse_docker(line: &[u8]) -> Option<Record<'_>> {
    let DockerRecord { time, stream, log } = api::json::from_slice(line).ok()?;
    Some(Record { time: time.into(), stream: stream.into_bytes().into(), content: log.into_bytes().into() })
}
