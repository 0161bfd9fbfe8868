//! The next lines to send. Pods take turns, so that one with a long backlog does not delay the others.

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

/// The run of a container that wrote lines.
#[derive(Debug, Default)]
pub struct Origin {
    pub pod: Identity,
    pub container: String,
    pub restart: u32,
}

/// A line on its way.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    pub origin: Arc<Origin>,
    pub time: Timestamp,
    /// The same each time that the line is sent.
    pub id: String,
    pub stream: &'static str,
    pub text: String,
}

/// The lines of one request.
#[derive(Default)]
pub struct Batch {
    pub entries: Vec<Entry>,
    /// The positions after these lines: the pod, its file and the offset.
    pub ends: Vec<(String, Name, u64)>,
    /// Whether lines were left out.
    pub has_more: bool,
}

/// What one pod may still add to a batch.
struct Share {
    lines: usize,
    bytes: usize,
}

impl Batch {
    /// Begins with the pod after `turn`. Blocks.
    pub fn read(archive: &Archive, protocol: Protocol, turn: &str, now: Timestamp) -> Self {
        archive.keep_all("");
        let waiting = waiting(archive, protocol, turn);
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
                    warn!(pod, %name, %error, "a log cannot be forwarded");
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
            // A long line exceeds the share of its pod.
            if bytes >= limits::BATCH_BYTES_MAX {
                batch.has_more = true;
                break;
            }
        }
        batch.has_more &= !batch.ends.is_empty();
        batch
    }

    /// Adds lines of a file, and moves `end` behind them.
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

/// The next pods that have unsent files, each with the oldest of those.
fn waiting(archive: &Archive, protocol: Protocol, turn: &str) -> Vec<(String, Vec<(Name, Segment)>)> {
    archive.look(|pods| {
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
