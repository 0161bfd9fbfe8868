//! Reads CRI container logs, which may grow and be rotated during the read.

use std::{io, os::unix::fs::MetadataExt, path::Path};

use bytes::Bytes;
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt, SeekFrom},
    sync::mpsc,
};

use super::{
    lookup::{Fault, Log},
    route::Query,
};
use crate::{
    cri::{
        Runtime, is_running,
        log::{Record, records},
    },
    gc::logs::rotated_files,
    limits,
};

/// When following a log, the number of times that the file is polled between checks of whether the container
/// is still running.
const POLLS_PER_STATUS_CHECK: u32 = 10;
/// Bytes read at a time.
const BLOCK_BYTES: usize = 64 << 10;

/// The options of a container log request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Whether to stream new lines as they are written.
    pub follow: bool,
    /// Whether to read the log of the previous container instance.
    pub previous: bool,
    /// Whether to prefix each line with its timestamp.
    pub timestamps: bool,
    /// Number of lines to return from the end of the log.
    pub tail_lines: Option<u64>,
    /// Omit lines older than this time.
    pub since: Option<Timestamp>,
    /// Maximum number of bytes to return.
    pub limit_bytes: Option<u64>,
    /// Return only this stream (`stdout` or `stderr`).
    pub stream: Option<&'static str>,
}

impl LogOptions {
    /// Parses the options from query parameters.
    pub fn parse(query: &Query, now: Timestamp) -> Result<Self, Fault> {
        let invalid =
            |name: &str, text: &str| Fault::new(StatusCode::BAD_REQUEST, format!("invalid {name}: {text:?}"));
        let number = |name: &str| match query.get(name).filter(|v| !v.is_empty()) {
            None => Ok(None),
            Some(text) => text.parse::<u64>().map(Some).map_err(|_| invalid(name, text)),
        };
        let since = match (number("sinceSeconds")?, query.get("sinceTime").filter(|v| !v.is_empty())) {
            (Some(seconds), _) => {
                let span = SignedDuration::from_secs(i64::try_from(seconds).unwrap_or(i64::MAX));
                Some(now.checked_sub(span).unwrap_or(Timestamp::MIN))
            }
            (None, Some(text)) => Some(text.parse().map_err(|_| invalid("sinceTime", text))?),
            (None, None) => None,
        };
        // Direct clients of the kubelet still send the old name.
        let tail_lines = match query.get("tail") {
            None | Some("") => number("tailLines")?,
            Some("all") => None,
            Some(_) => number("tail")?,
        };
        Ok(Self {
            follow: query.is_set(&["follow"]),
            previous: query.is_set(&["previous"]),
            timestamps: query.is_set(&["timestamps"]),
            tail_lines,
            limit_bytes: number("limitBytes")?,
            since,
            stream: match query.get("stream") {
                Some("Stdout") => Some("stdout"),
                Some("Stderr") => Some("stderr"),
                _ => None,
            },
        })
    }
}

/// Streams a log to `out`. In follow mode, continues until the container exits. Returns early if the client
/// disconnects.
pub async fn copy(
    log: &Log,
    options: &LogOptions,
    runtime: &dyn Runtime,
    out: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let mut file = File::open(&log.path).await?;
    let end = file.metadata().await?.len();
    let start = match options.tail_lines {
        Some(lines) => tail_start(&mut file, end, lines).await?,
        None => 0,
    };
    file.seek(SeekFrom::Start(start)).await?;
    // Without `follow`, stop at the size the log had when the request arrived.
    let mut file = file.take(if options.follow { u64::MAX } else { end - start });
    let mut writer = Writer::new(options);
    let mut pending = Vec::new();
    let (mut is_last_read, mut rotated) = (false, None::<File>);
    let mut polls = 0u32;
    loop {
        let read = read_block(&mut file, &mut pending).await?;
        if let Some(chunk) = writer.take_lines(&mut pending)
            && out.send(Ok(chunk)).await.is_err()
        {
            return Ok(());
        }
        if writer.is_full() {
            return Ok(());
        }
        if read > 0 {
            continue;
        }
        if !options.follow {
            // A crash or a full disk can leave the last line unfinished. `tailLines` counts only whole lines.
            if options.tail_lines.is_none()
                && let Some(chunk) = writer.format(&pending)
            {
                drop(out.send(Ok(chunk)).await);
            }
            return Ok(());
        }
        if let Some(next) = rotated.take() {
            *file.get_mut() = next;
            continue;
        }
        rotated = reopen_if_rotated(file.get_ref(), &log.path).await;
        if rotated.is_some() {
            // The old file may have grown since the last read.
            continue;
        }
        if is_last_read {
            return Ok(());
        }
        if polls.is_multiple_of(POLLS_PER_STATUS_CHECK) {
            // After the container exits, read once more to get its final output.
            is_last_read = !is_running(runtime, &log.container_id).await;
        }
        polls = polls.wrapping_add(1);
        tokio::select! {
            () = tokio::time::sleep(limits::LOG_POLL) => {}
            () = out.closed() => return Ok(()),
        }
    }
}

async fn read_block(file: &mut tokio::io::Take<File>, pending: &mut Vec<u8>) -> io::Result<usize> {
    let mut block = vec![0u8; BLOCK_BYTES];
    let read = file.read(&mut block).await?;
    pending.extend_from_slice(&block[..read]);
    // Bound the buffer by terminating overlong lines.
    if pending.len() > limits::LOG_LINE_BYTES_MAX + BLOCK_BYTES {
        pending.push(b'\n');
    }
    Ok(read)
}

/// Opens the file that follows `file` if it has been rotated. A slow client can be several rotations behind.
async fn reopen_if_rotated(file: &File, path: &Path) -> Option<File> {
    let (open, present) = (file.metadata().await.ok()?, tokio::fs::metadata(path).await.ok()?);
    if open.ino() == present.ino() {
        return None;
    }
    let current = path.to_owned();
    let successor = tokio::task::spawn_blocking(move || {
        let rotated = rotated_files(&current).unwrap_or_default();
        let own = rotated.iter().position(|file| file.metadata().is_ok_and(|file| file.ino() == open.ino()));
        let next = match own {
            Some(own) => rotated.into_iter().nth(own + 1),
            // The open file has been removed. If that was done by hand, older files remain.
            None => rotated
                .into_iter()
                .find(|file| file.metadata().is_ok_and(|file| file.modified().ok() > open.modified().ok())),
        };
        next.unwrap_or(current)
    });
    File::open(successor.await.ok()?).await.ok()
}

/// Returns the offset of the last `lines` whole lines before `end`.
async fn tail_start(file: &mut File, end: u64, lines: u64) -> io::Result<u64> {
    let (mut at, mut found) = (end, 0u64);
    let block_max = u64::try_from(BLOCK_BYTES).unwrap_or(u64::MAX);
    while at > 0 {
        let length = at.min(block_max);
        at -= length;
        file.seek(SeekFrom::Start(at)).await?;
        let mut block = vec![0u8; usize::try_from(length).unwrap_or(BLOCK_BYTES)];
        file.read_exact(&mut block).await?;
        for (offset, _) in block.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            if found == lines {
                return Ok(at + u64::try_from(offset).unwrap_or(0) + 1);
            }
            found += 1;
        }
    }
    Ok(0)
}

/// Filters and formats CRI log lines for the response.
struct Writer<'a> {
    options: &'a LogOptions,
    left: u64,
    line_begins: bool,
}

impl<'a> Writer<'a> {
    fn new(options: &'a LogOptions) -> Self {
        Self { options, left: options.limit_bytes.unwrap_or(u64::MAX), line_begins: true }
    }

    fn is_full(&self) -> bool {
        self.left == 0
    }

    /// Consumes the complete lines in `pending` and returns their formatted output.
    fn take_lines(&mut self, pending: &mut Vec<u8>) -> Option<Bytes> {
        let end = pending.iter().rposition(|byte| *byte == b'\n')? + 1;
        let chunk = self.format(&pending[..end]);
        pending.drain(..end);
        chunk
    }

    fn format(&mut self, lines: &[u8]) -> Option<Bytes> {
        let mut out = Vec::with_capacity(lines.len());
        for record in records(lines) {
            self.write(&record, &mut out);
        }
        let length = usize::try_from(self.left).unwrap_or(usize::MAX).min(out.len());
        out.truncate(length);
        self.left -= u64::try_from(length).unwrap_or(self.left);
        (!out.is_empty()).then(|| Bytes::from(out))
    }

    /// Appends a record, unless it is malformed or the options exclude it.
    fn write(&mut self, Record { time, stream, content }: &Record<'_>, out: &mut Vec<u8>) {
        let Ok(written) = time.parse::<Timestamp>() else { return };
        if self.options.stream.is_some_and(|wanted| *wanted.as_bytes() != **stream)
            || self.options.since.is_some_and(|since| written < since)
        {
            return;
        }
        if self.options.timestamps && self.line_begins {
            // The kubelet always prints nine digits, so that timestamps sort and align. It keeps the offset.
            let (clock, zone) = time.split_at(time.rfind(['Z', '+', '-']).unwrap_or(time.len()));
            let (seconds, fraction) = clock.split_once('.').unwrap_or((clock, ""));
            out.extend_from_slice(format!("{seconds}.{fraction:0<9}{zone} ").as_bytes());
        }
        out.extend_from_slice(content);
        self.line_begins = content.last().is_none_or(|byte| *byte == b'\n');
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::{Log, LogOptions, Query, Timestamp, copy};
    use crate::{cri::fake::Fake, sys::Clock};

    const LOG: &str = "2026-11-20T10:00:00.1Z stdout F one\n\
                       2026-11-20T10:00:01.1Z stderr P tw\n\
                       2026-11-20T10:00:01.2Z stderr F o\n\
                       2026-11-20T10:00:02.1Z stdout F three\n";

    async fn read(log: &str, query: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, log).unwrap();
        let options = LogOptions::parse(&Query::of(Some(query)), Timestamp::UNIX_EPOCH).unwrap();
        let fake = Fake::new(Clock::System, &[]);
        let (sender, mut receiver) = mpsc::channel(16);
        copy(&Log { path, container_id: "gone".into() }, &options, &fake, &sender).await.unwrap();
        drop(sender);
        let mut text = String::new();
        while let Some(chunk) = receiver.recv().await {
            text.push_str(std::str::from_utf8(&chunk.unwrap()).unwrap());
        }
        text
    }

    #[tokio::test]
    async fn later_lines_are_returned_only_with_follow() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let long = LOG.repeat(4 * super::BLOCK_BYTES / LOG.len());
        std::fs::write(&path, &long).unwrap();
        let options = LogOptions::parse(&Query::of(None), Timestamp::UNIX_EPOCH).unwrap();
        let (log, fake) =
            (Log { path: path.clone(), container_id: "gone".into() }, Fake::new(Clock::System, &[]));
        let (sender, mut receiver) = mpsc::channel(1);
        let copying = async move { copy(&log, &options, &fake, &sender).await.unwrap() };
        let reading = async {
            let mut last = receiver.recv().await;
            let mut file = std::fs::File::options().append(true).open(&path).unwrap();
            std::io::Write::write_all(&mut file, b"2026-11-20T10:00:03.1Z stdout F late\n").unwrap();
            while let Some(chunk) = receiver.recv().await {
                last = Some(chunk);
            }
            last.unwrap().unwrap()
        };
        assert!(tokio::join!(copying, reading).1.ends_with(b"three\n"));
    }

    #[tokio::test]
    async fn log_options_are_applied() {
        let table = [
            ("", "one\ntwo\nthree\n"),
            ("tailLines=1", "three\n"),
            ("tailLines=0", ""),
            ("tail=1", "three\n"),
            ("tail=all&tailLines=0", "one\ntwo\nthree\n"),
            ("tailLines=99", "one\ntwo\nthree\n"),
            ("limitBytes=5", "one\nt"),
            ("sinceTime=2026-11-20T10:00:01.5Z", "three\n"),
            ("stream=Stdout", "one\nthree\n"),
            (
                "timestamps=true",
                "2026-11-20T10:00:00.100000000Z one\n2026-11-20T10:00:01.100000000Z two\n\
                 2026-11-20T10:00:02.100000000Z three\n",
            ),
        ];
        for (query, expected) in table {
            assert_eq!(read(LOG, query).await, expected, "{query}");
        }
    }

    #[tokio::test]
    async fn unusual_lines_are_read_as_by_the_kubelet() {
        let unfinished = "2026-11-20T10:00:00Z stdout F one\n2026-11-20T10:00:01Z stdout F tw";
        let docker = r#"{"log":"a stdout F b\n","stream":"stdout","time":"2026-11-20T10:00:00Z"}"#;
        for (log, query, expected) in [
            (unfinished, "", "one\ntw"),
            (unfinished, "tailLines=1", "one\n"),
            ("the rest of a line\nnever stdout F a\n2026-11-20T10:00:00Z stdin F a\n", "", ""),
            (
                "2026-11-20T10:00:00-05:00 stdout F \n",
                "timestamps=true",
                "2026-11-20T10:00:00.000000000-05:00 \n",
            ),
            (docker, "", "a stdout F b\n"),
        ] {
            assert_eq!(read(log, query).await, expected, "{log} {query}");
        }
    }

    #[tokio::test]
    async fn a_followed_log_survives_rotation_and_ends_with_its_container() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, LOG).unwrap();
        let fake = Arc::new(Fake::new(Clock::System, &[]));
        let log = Log { path: path.clone(), container_id: "gone".into() };
        let options = LogOptions { follow: true, ..LogOptions::default() };
        let (sender, mut receiver) = mpsc::channel(16);
        let reader = tokio::spawn(async move { copy(&log, &options, &*fake, &sender).await });
        assert_eq!(receiver.recv().await.unwrap().unwrap(), "one\ntwo\nthree\n");
        std::fs::rename(&path, dir.path().join("0.log.1")).unwrap();
        std::fs::write(dir.path().join("0.log.2"), "2026-11-20T10:00:03Z stdout F four\n").unwrap();
        std::fs::write(&path, "2026-11-20T10:00:04Z stdout F five\n").unwrap();
        assert_eq!(receiver.recv().await.unwrap().unwrap(), "four\n");
        assert_eq!(receiver.recv().await.unwrap().unwrap(), "five\n");
        reader.await.unwrap().unwrap();
        assert!(receiver.recv().await.is_none());
    }

    #[tokio::test]
    async fn a_deleted_log_is_followed_only_by_newer_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let write = |name: &str, hour: u64| {
            std::fs::write(dir.path().join(name), name).unwrap();
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(hour * 3600);
            std::fs::File::open(dir.path().join(name)).unwrap().set_modified(time).unwrap();
        };
        write("0.log.1", 1);
        write("0.log", 2);
        let deleted = tokio::fs::File::open(&path).await.unwrap();
        std::fs::remove_file(&path).unwrap();
        for name in ["0.log", "0.log.2"] {
            write(name, 3);
            let mut next = super::reopen_if_rotated(&deleted, &path).await.unwrap();
            let mut text = String::new();
            tokio::io::AsyncReadExt::read_to_string(&mut next, &mut text).await.unwrap();
            assert_eq!(text, name);
        }
    }
}
