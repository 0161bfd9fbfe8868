//! Compresses consecutive records of entries as one Zstandard frame.
//!
//! A command often repeats most of a recent one, such as the previous version of the same object. Compressing
//! each record alone would miss that, so a frame spans many records. The compressor is flushed at the end of
//! each record. A record thus depends on the earlier records of its frame, but never on a later one, and a torn
//! tail loses nothing that was synced. Frames are never finished; the next one simply starts.
//!
//! | offset in the body | size | field |
//! |---|---|---|
//! | 0 | 4 | size of the sealed entries before compression, little-endian |
//! | 4 | n | the next part of the frame |

use std::io;

use bytes::Bytes;
use zstd::stream::raw::{CParameter, DParameter, Decoder, Encoder, InBuffer, Operation, OutBuffer};
use zstd::zstd_safe::compress_bound;

use super::layout::Kind;
use super::segment::Record;
use crate::limits::{LOG_FRAME_BYTES, LOG_WINDOW_BYTES, RECORD_BYTES_MAX};

/// The fastest regular level. On the log of a Kubernetes cluster, level 3 saves less than 1% more.
const LEVEL: i32 = 1;

/// The match table has 2^16 slots. The level's default is meant for a smaller window.
const HASH_LOG: u32 = 16;

/// The write side of a frame.
pub(super) struct Compressor {
    encoder: Encoder<'static>,
    /// Bytes of entries in the current frame, or 0 before the first record.
    frame_bytes: usize,
}

impl Compressor {
    pub(super) fn new() -> io::Result<Self> {
        let mut encoder = Encoder::new(LEVEL)?;
        encoder.set_parameter(CParameter::WindowLog(LOG_WINDOW_BYTES.ilog2()))?;
        encoder.set_parameter(CParameter::HashLog(HASH_LOG))?;
        Ok(Self { encoder, frame_bytes: 0 })
    }

    /// Returns the kind and body of the record that holds the sealed `entries`. With `restart`, the record does
    /// not depend on earlier ones.
    pub(super) fn compress(&mut self, entries: &[u8], restart: bool) -> io::Result<(Kind, Vec<u8>)> {
        let continues = !restart && (1..LOG_FRAME_BYTES).contains(&self.frame_bytes);
        if !continues {
            self.encoder.reinit()?;
            self.frame_bytes = 0;
        }
        self.frame_bytes += entries.len();
        let size = u32::try_from(entries.len()).expect("records are smaller than the largest message");
        let mut body = Vec::with_capacity(size_of::<u32>() + compress_bound(entries.len()));
        body.extend(size.to_le_bytes());
        let mut input = InBuffer::around(entries);
        let mut output = OutBuffer::around_pos(&mut body, size_of::<u32>());
        self.encoder.run(&mut input, &mut output)?;
        if input.pos() < entries.len() || self.encoder.flush(&mut output)? > 0 {
            return Err(io::Error::other("the compressed entries exceed their bound"));
        }
        Ok((if continues { Kind::FrameContinuation } else { Kind::FrameStart }, body))
    }
}

/// The read side of a frame. It must be given every record, in order.
#[derive(Default)]
pub(super) struct Decompressor {
    /// `None` until a frame has started.
    decoder: Option<Decoder<'static>>,
}

impl Decompressor {
    /// Returns the sealed entries of a record, which are empty for records of other kinds.
    pub(super) fn entries(&mut self, record: Record) -> Result<Bytes, String> {
        let entries = match record.kind {
            Kind::Entries => Ok(record.body),
            Kind::FrameStart => self.restart().and_then(|()| self.decompress(&record.body)),
            Kind::FrameContinuation => self.decompress(&record.body),
            Kind::Head | Kind::Vote | Kind::Truncation | Kind::Purge | Kind::Committed => Ok(Bytes::new()),
        };
        entries.map_err(|error| format!("cannot decompress record {}: {error}", record.sequence))
    }

    fn restart(&mut self) -> io::Result<()> {
        match &mut self.decoder {
            Some(decoder) => decoder.reinit(),
            None => {
                let decoder = self.decoder.insert(Decoder::new()?);
                decoder.set_parameter(DParameter::WindowLogMax(LOG_WINDOW_BYTES.ilog2()))
            }
        }
    }

    fn decompress(&mut self, body: &[u8]) -> io::Result<Bytes> {
        let decoder = self.decoder.as_mut().ok_or_else(|| io::Error::other("its frame has no start"))?;
        let wrong_size = || io::Error::other("the entries do not have the stated size");
        let (size, compressed) = body.split_first_chunk().ok_or_else(wrong_size)?;
        let size = u32::from_le_bytes(*size) as usize;
        // The extra byte reveals excess output.
        let mut entries = Vec::with_capacity(size.min(RECORD_BYTES_MAX) + 1);
        let mut input = InBuffer::around(compressed);
        decoder.run(&mut input, &mut OutBuffer::around(&mut entries))?;
        match input.pos() == compressed.len() && entries.len() == size {
            true => Ok(entries.into()),
            false => Err(wrong_size()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns bytes that cannot be compressed by themselves.
    fn noise(seed: u32, length: usize) -> Vec<u8> {
        let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        let states = std::iter::successors(Some(u64::from(seed)), next).skip(2);
        states.take(length).map(|state| (state >> 56) as u8).collect()
    }

    fn record((kind, body): (Kind, Vec<u8>)) -> Record {
        Record { kind, sequence: 1, epoch: 1, body: body.into(), offset: 0 }
    }

    #[test]
    fn a_record_is_readable_at_once_and_refers_to_its_frame() {
        let (mut compressor, mut decompressor) = (Compressor::new().unwrap(), Decompressor::default());
        for (seed, length, restart, kind, stored_max) in [
            (1, 10_000, false, Kind::FrameStart, 10_020),
            (2, 1, false, Kind::FrameContinuation, 10),
            (1, 10_000, false, Kind::FrameContinuation, 100),
            (1, 10_000, true, Kind::FrameStart, 10_020),
            (3, LOG_FRAME_BYTES, false, Kind::FrameContinuation, LOG_FRAME_BYTES + LOG_FRAME_BYTES / 256),
            (1, 10_000, false, Kind::FrameStart, 10_020),
        ] {
            let entries = noise(seed, length);
            let record = record(compressor.compress(&entries, restart).unwrap());
            assert_eq!(record.kind, kind, "{seed} {length}");
            assert!(record.body.len() <= stored_max, "{seed} {length}: {}", record.body.len());
            assert!(decompressor.entries(record).unwrap() == entries, "{seed} {length}");
        }
    }

    #[test]
    fn malformed_records_are_rejected() {
        let (_, good) = Compressor::new().unwrap().compress(&[7; 1000], false).unwrap();
        let sized = |size: u32| [&size.to_le_bytes(), &good[4..]].concat();
        for (kind, body) in [
            (Kind::FrameContinuation, good.clone()),
            (Kind::FrameStart, good[..3].to_vec()),
            (Kind::FrameStart, good[..good.len() - 1].to_vec()),
            (Kind::FrameStart, sized(999)),
            (Kind::FrameStart, sized(1001)),
            (Kind::FrameStart, sized(u32::MAX)),
            (Kind::FrameStart, noise(1, 100)),
        ] {
            assert!(Decompressor::default().entries(record((kind, body.clone()))).is_err(), "{body:?}");
        }
    }
}
