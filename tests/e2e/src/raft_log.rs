//! Decompresses the records of a Raft log, for tests that search it. `raft/src/log/layout.rs` describes them.

use std::io::Write as _;

use anyhow::Context as _;
use zstd::stream::write::Decoder;

const FRAME_START: u8 = 7;
const FRAME_CONTINUATION: u8 = 8;

/// Reads one segment, whole or in the pieces in which it is written.
#[derive(Default)]
pub struct Segment {
    frame: Option<Decoder<'static, Vec<u8>>>,
}

impl Segment {
    /// Appends the bodies of the next `records` to `plain`, up to unused space or an incomplete record. Fails if
    /// a record cannot be decompressed, such as a stale one in a recycled file.
    pub fn read(&mut self, mut records: &[u8], plain: &mut Vec<u8>) -> anyhow::Result<()> {
        while let Some((header, rest)) = records.split_first_chunk::<32>() {
            let length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
            let Some((body, rest)) = rest.split_at_checked(length.next_multiple_of(8)) else { break };
            match header[28] {
                0 => break,
                kind @ (FRAME_START | FRAME_CONTINUATION) => {
                    if kind == FRAME_START {
                        self.frame = Some(Decoder::new(Vec::new())?);
                    }
                    let frame = self.frame.as_mut().context("a frame has no start")?;
                    frame.write_all(body.get(size_of::<u32>()..length).context("a record has no size")?)?;
                    frame.flush()?;
                    plain.append(frame.get_mut());
                }
                _ => plain.extend(&body[..length]),
            }
            records = rest;
        }
        Ok(())
    }
}
