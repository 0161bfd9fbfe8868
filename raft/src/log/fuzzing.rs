//! Fuzzes log recovery with a segment of arbitrary content.

use std::sync::Arc;

use bytes::Bytes;

use super::compression::Compressor;
use super::directory::LogDirectory;
use super::layout::{self, Head, Kind, Stamp, Truncation};
use super::recovery;
use crate::codec;
use crate::disk::{Disk, SimDisk};
use crate::log::entry::{Entry, Payload};
use crate::record::{LogId, Owner, Vote};

const OWNER: Owner = Owner { cluster: 1, member: 2 };
const CACHE_BYTES: usize = 1 << 16;
const SEGMENT_BYTES: u64 = 1 << 16;

/// Opens a log with one fuzzed segment. If that succeeds, reopening must give the same result.
///
/// The first input byte selects whether the rest is a raw segment or a list of records that get valid
/// checksums. Each record is a kind byte, a two-byte length and a body. An entries body is a list of entries,
/// each with a two-byte length prefix. It is compressed if its kind says so.
pub(crate) fn segment(bytes: &[u8]) {
    let Some((how, rest)) = bytes.split_first() else { return };
    let content = if how % 2 == 0 { rest.to_vec() } else { sealed(rest) };
    let disk = SimDisk::default();
    let directory = directory(&disk);
    drop(recovery::open(&directory, OWNER, CACHE_BYTES).expect("an empty disk opens"));
    let path = directory.join(&layout::segment_name(1));
    let file = disk.create(&path).expect("the directory exists");
    file.write_at(0, &content).expect("there is space");
    file.sync().expect("no disk fault is injected");
    let found = |opened: &recovery::Opened| (opened.memory.last, opened.memory.vote, opened.memory.purged);
    let Ok(opened) = recovery::open(&directory, OWNER, CACHE_BYTES) else { return };
    let first = found(&opened);
    drop(opened);
    let again = recovery::open(&directory, OWNER, CACHE_BYTES).expect("the log opened before");
    assert_eq!(found(&again), first, "reopening gives the same state");
}

fn directory(disk: &SimDisk) -> LogDirectory {
    let disk = Arc::new(disk.clone());
    LogDirectory { disk, path: "/log".into(), segment_bytes: SEGMENT_BYTES, reserve_bytes: 0 }
}

fn sealed(mut bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut chain) = (Vec::new(), 0);
    let mut compressor = Compressor::new().expect("there is memory");
    for sequence in 1.. {
        let Some(([kind, low, high], rest)) = bytes.split_first_chunk::<3>() else { break };
        let length = usize::from(u16::from_le_bytes([*low, *high]));
        let Some((body, rest)) = rest.split_at_checked(length) else { break };
        let Some(kind) = Kind::from_number(u32::from(*kind)) else { break };
        bytes = rest;
        let stamp = Stamp { number: 1, sequence, durable: sequence - 1, epoch: 1 };
        // Entries after a truncation continue the checksum chain from the truncation point.
        if kind == Kind::Truncation
            && let Ok(truncation) = codec::decode::<Truncation>(body)
        {
            chain = truncation.chain;
        }
        let is_compressed = matches!(kind, Kind::FrameStart | Kind::FrameContinuation);
        let mut body = body.to_vec();
        if let Some(entries) = entries(&body).filter(|_| is_compressed || kind == Kind::Entries) {
            body.clear();
            entries.iter().for_each(|entry| chain = layout::seal_with_length(entry, chain, &mut body));
            if is_compressed {
                body = compressor.compress(&body, kind == Kind::FrameStart).expect("there is memory").1;
            }
        }
        layout::write_record(&mut out, stamp, kind, |out| out.extend(body));
    }
    out
}

fn entry(bytes: &[u8]) -> Option<Entry> {
    Entry::decode(&Bytes::copy_from_slice(bytes)).ok()
}

fn entries(mut bytes: &[u8]) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let (one, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
        entries.push(entry(one)?);
        bytes = rest;
    }
    Some(entries)
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).expect("seeds are small");
    [&length.to_le_bytes(), bytes].concat()
}

/// Returns valid logs as seeds: record lists and one raw segment.
pub(crate) fn segment_seeds() -> Vec<Vec<u8>> {
    let bytes_of = |index| {
        let payload = Payload::Command(Bytes::from_static(b"command"));
        codec::encode(&Entry { id: LogId { term: 1, index }, payload }.as_record())
    };
    let entry = |index| (Kind::Entries, with_length(&bytes_of(index)));
    let entries = |indexes: std::ops::Range<u64>| {
        (Kind::Entries, indexes.flat_map(|index| with_length(&bytes_of(index))).collect())
    };
    let head = (Kind::Head, codec::encode(&Head::default()));
    let vote = (Kind::Vote, codec::encode(&Vote { term: 1, member: 2, committed: true }));
    let first = LogId { term: 1, index: 0 };
    let committed = (Kind::Committed, codec::encode(&first));
    let purge = (Kind::Purge, codec::encode(&first));
    let truncation = (Kind::Truncation, codec::encode(&Truncation { last: None, chain: 0 }));
    let records = |records: &[(Kind, Vec<u8>)]| {
        let record = |(kind, body): &(Kind, Vec<u8>)| [vec![*kind as u8], with_length(body)].concat();
        records.iter().flat_map(record).collect::<Vec<u8>>()
    };
    let long = records(&[head.clone(), vote.clone(), entry(0), entries(1..4), committed, purge, entry(4)]);
    let frame = [(Kind::FrameStart, entry(0).1), (Kind::FrameContinuation, entries(1..4).1)];
    let compressed = records(&[[head.clone(), vote.clone()], frame].concat());
    let short = records(&[head, vote, entries(0..2), truncation, entries(0..3)]);
    let raw = [&[0], &sealed(&long)[..]].concat();
    vec![[&[1], &long[..]].concat(), [&[1], &short[..]].concat(), [&[1], &compressed[..]].concat(), raw]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_logs_that_open() {
        for seed in segment_seeds() {
            let content = if seed[0] == 0 { seed[1..].to_vec() } else { sealed(&seed[1..]) };
            let disk = SimDisk::default();
            let directory = directory(&disk);
            drop(recovery::open(&directory, OWNER, CACHE_BYTES).unwrap());
            let file = disk.create(&directory.join(&layout::segment_name(1))).unwrap();
            file.write_at(0, &content).unwrap();
            let opened = recovery::open(&directory, OWNER, CACHE_BYTES).unwrap();
            assert!(opened.memory.last.is_some());
        }
    }
}
