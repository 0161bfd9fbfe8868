//! Decompresses the Zstandard frames ([RFC 8878](https://www.rfc-editor.org/rfc/rfc8878#section-3.1.1)) in
//! restic's files.
//!
//! libzstd accepts some invalid frames that restic's decompressor rejects, so the frame header and the block
//! headers are checked here. The two can still disagree about the contents of a compressed block.

use std::io::{self, Read as _, Write};

const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Limits the decompressor's memory. restic compresses with a window of 512 KiB.
const WINDOW_BYTES_MAX: u64 = 16 << 20;
const WINDOW_BYTES_MIN: u64 = 1 << 10;
const BLOCK_BYTES_MAX: u64 = 128 << 10;

/// Decompresses exactly one frame, and returns its size unless that exceeds `bytes_max`.
pub(super) fn decompress(frame: &[u8], bytes_max: u64, output: &mut impl Write) -> Option<u64> {
    check_headers(frame)?;
    let decoder = zstd::Decoder::with_buffer(frame).ok()?;
    let bytes = io::copy(&mut decoder.take(bytes_max + 1), output).ok()?;
    // restic allocates the declared size before it decompresses anything.
    let declared = zstd::zstd_safe::get_frame_content_size(frame).ok()?;
    (bytes <= bytes_max && declared.is_none_or(|declared| declared == bytes)).then_some(bytes)
}

fn check_headers(frame: &[u8]) -> Option<()> {
    let mut rest = frame.strip_prefix(&MAGIC)?;
    let descriptor = *rest.split_off_first()?;
    let (is_single_segment, has_checksum) = (descriptor & 0x20 != 0, descriptor & 4 != 0);
    let window_bytes = if is_single_segment {
        zstd::zstd_safe::get_frame_content_size(frame).ok()??.max(WINDOW_BYTES_MIN)
    } else {
        let window = *rest.split_off_first()?;
        (WINDOW_BYTES_MIN << (window >> 3)) / 8 * u64::from(8 + (window & 7))
    };
    let dictionary_id_bytes = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let content_size_bytes = [usize::from(is_single_segment), 2, 4, 8][usize::from(descriptor >> 6)];
    rest.split_off(..dictionary_id_bytes + content_size_bytes)?;
    loop {
        let &[low, middle, high] = rest.split_off(..3)? else { return None };
        let header = u32::from_le_bytes([low, middle, high, 0]);
        let (is_last, block_type, bytes) = (header & 1 != 0, (header >> 1) & 3, header >> 3);
        let stored_bytes = match block_type {
            _ if u64::from(bytes) > window_bytes.min(BLOCK_BYTES_MAX) => return None,
            0 => bytes,
            1 => 1,
            // A compressed block has at least the headers of its two sections.
            2 if bytes >= 2 => bytes,
            _ => return None,
        };
        rest.split_off(..stored_bytes as usize)?;
        if is_last {
            let checksum_bytes = if has_checksum { 4 } else { 0 };
            return (window_bytes <= WINDOW_BYTES_MAX && rest.len() == checksum_bytes).then_some(());
        }
    }
}
