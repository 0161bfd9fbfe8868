//! Builds batches of lines to forward. Pods are served round-robin so that a long backlog does not delay
//! other pods.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use jiff::Timestamp;
use tracing::warn;

use super::Protocol;
use crate::{
    Archive, Identity,
    archive::{Segment, State},
    limits,
    reader::Reader,
    segment::Name,
};

/// The container instance that wrote a line.
#[derive(Debug, Default)]
pub struct Origin {
    pub pod: Identity,
    pub container: String,
    pub restart: u32,
}

/// A log line to forward.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    pub origin: Arc<Origin>,
    pub time: Timestamp,
    /// The line's ID, which is stable across retries.
    pub id: String,
    pub stream: &'static str,
    pub text: String,
}

/// The log lines sent in one request.
#[derive(Default)]
pub struct Batch {
    pub entries: Vec<Entry>,
    /// The positions to record after delivery, as (pod, file, offset).
    pub ends: Vec<(String, Name, u64)>,
    /// Whether more lines are pending.
    pub has_more: bool,
}

/// The number of lines and bytes that one pod may still add to the current batch.
struct Share {
    lines: usize,
    bytes: usize,
}

impl Batch {
    /// Reads the next batch of log lines. `turn` is the pod served last, and reading starts with the next
    /// pod. Performs blocking I/O.
    pub fn read(archive: &Archive, protocol: Protocol, turn: &str, now: Timestamp) -> Self {
        archive.keep_all("");
        let waiting = pods_with_unsent_lines(archive, protocol, turn);
        let pods = waiting.len().max(1);
        let (mut batch, mut bytes) =
            (Self { has_more: pods == limits::BATCH_PODS_MAX, ..Self::default() }, 0);
        for (pod, files) in waiting {
            let identity = archive.identity(&pod);
            let mut share =
                Share { lines: limits::BATCH_LINES_MAX / pods, bytes: limits::BATCH_BYTES_MAX / pods };
            batch.has_more |= files.len() == limits::BATCH_FILES_PER_POD_MAX;
            for (name, segment) in files {
                let from = segment.sent[protocol as usize];
                let is_final = !matches!(segment.state, State::Linked { .. })
                    || now.duration_since(segment.last) > limits::UNFINISHED_WAIT;
                let origin = Origin {
                    pod: identity.clone(),
                    container: name.container.clone(),
                    restart: name.restart,
                };
                let (mut end, before) = (from, batch.entries.len());
                let read = archive.source(&pod, &name).and_then(|source| {
                    let reader = Reader::new(source, from, is_final);
                    batch.add(reader, &Arc::new(origin), &name.id(&pod), &mut share, &mut end)
                });
                if let Err(error) = read {
                    warn!(pod, %name, %error, "cannot forward log file");
                    let kind = error.kind();
                    if matches!(
                        kind,
                        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound
                    ) {
                        archive.lost_bytes(protocol).fetch_add(segment.bytes.saturating_sub(end), Relaxed);
                        end = segment.bytes.max(end);
                    }
                }
                bytes += batch.entries[before..].iter().map(|entry| entry.text.len()).sum::<usize>();
                if end > from {
                    batch.ends.push((pod.clone(), name, end));
                }
            }
            // A single long line can exceed its pod's quota, so check the total too.
            if bytes >= limits::BATCH_BYTES_MAX {
                batch.has_more = true;
                break;
            }
        }
        batch.has_more &= !batch.ends.is_empty();
        batch
    }

    /// Adds lines from a file and advances `end` past them.
    fn add(
        &mut self,
        mut reader: Reader,
        origin: &Arc<Origin>,
        file: &str,
        share: &mut Share,
        end: &mut u64,
    ) -> io::Result<()> {
        let labels: usize = origin.pod.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        while share.lines > 0 && share.bytes > 0 {
            let record = reader.line()?;
            *end = reader.offset();
            let Some(record) = record else { return Ok(()) };
            let text = String::from_utf8_lossy(&record.text).into_owned();
            share.lines -= 1;
            share.bytes = share.bytes.saturating_sub(text.len() + labels);
            let (origin, id) = (Arc::clone(origin), record.id(file));
            self.entries.push(Entry { origin, time: record.time, id, stream: record.stream, text });
        }
        self.has_more = true;
        Ok(())
    }
}

/// Returns the next pods in round-robin order that have unsent lines, each with its oldest unsent files.
fn pods_with_unsent_lines(
    archive: &Archive,
    protocol: Protocol,
    turn: &str,
) -> Vec<(String, Vec<(Name, Segment)>)> {
    archive.with_index(|pods| {
        let later = pods.iter().filter(|(pod, _)| pod.as_str() > turn);
        let in_turn = later.chain(pods.iter().take_while(|(pod, _)| pod.as_str() <= turn));
        let with_files = in_turn.filter_map(|(pod, known)| {
            let unsent = known.segments.iter().filter(|(_, file)| file.sent[protocol as usize] < file.bytes);
            let files: Vec<(Name, Segment)> = unsent
                .take(limits::BATCH_FILES_PER_POD_MAX)
                .map(|(name, file)| (name.clone(), *file))
                .collect();
            (!files.is_empty()).then(|| (pod.clone(), files))
        });
        with_files.take(limits::BATCH_PODS_MAX).collect()
    })
}
