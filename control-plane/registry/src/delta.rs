//! Delta compression.
//!
//! Stores a byte string as its difference from a similar one, called the base. This saves memory because the
//! pods of a workload, and their Events, differ by only a few hundred bytes.
//!
//! Deltas exist only in memory. A delta consists of the decoded length followed by steps, which insert
//! literal bytes and copy ranges from the base. All numbers are two bytes long.
//!
//! | offset in a step | bytes | meaning |
//! |---|---|---|
//! | 0 | 2 | length n of a literal |
//! | 2 | 2 | where in the base to copy from, after the literal |
//! | 4 | 2 | how much to copy |
//! | 6 | n | the literal |

use std::ops::Range;

use api::scan::common_prefix;

/// The size in bytes of the hashed window used to find matches in the base. Shorter sequences repeat too
/// often in JSON.
const WINDOW: usize = 16;
/// The distance in bytes between the positions in the delta base that are hashed to find matches.
const STRIDE: usize = 8;
/// The minimum length of a match in the delta base, in bytes. For a shorter match, the copy instruction costs
/// more than it saves.
const COPY_MIN: usize = 10;
const INDEX_BITS: u32 = 11;

/// Encodes `text` against `base` in linear time. Returns `None` if the delta exceeds `bytes_max` or an input
/// exceeds 64 KiB.
pub(crate) fn encode(base: &[u8], text: &[u8], bytes_max: usize) -> Option<Box<[u8]>> {
    // With this check, every offset in the base fits in the index.
    u16::try_from(base.len()).ok()?;
    let mut index = [0u16; 1 << INDEX_BITS];
    for (at, words) in base.as_chunks::<STRIDE>().0.windows(WINDOW / STRIDE).enumerate() {
        index[hash(words.as_flattened().first_chunk()?)] = (at * STRIDE) as u16;
    }
    let mut delta = Vec::with_capacity(bytes_max);
    put(&mut delta, text.len())?;
    // `aligned` is the offset in `base` at which matching resumes if the current literal bytes replace text
    // of the same length, such as a UID or timestamp.
    let (mut literal, mut at, mut aligned) = (0, 0, 0);
    while let Some(window) = text[at..].first_chunk::<WINDOW>() {
        // Nearly every match candidate inside a literal run fails, so compare the first 8 bytes as a fast
        // check.
        let is_candidate = |from: usize| base.get(from..from + 8) == Some(&window[..8]);
        let indexed = usize::from(index[hash(window)]);
        let mut best = (0, 0);
        if is_candidate(aligned) {
            best = (common_prefix(&base[aligned..], &text[at..]), aligned);
        }
        if is_candidate(indexed) && indexed != aligned {
            best = best.max((common_prefix(&base[indexed..], &text[at..]), indexed));
        }
        let (length, from) = best;
        if length >= COPY_MIN {
            let before = base[..from].iter().rev().zip(text[literal..at].iter().rev());
            let back = before.take_while(|(a, b)| a == b).count();
            step(&mut delta, &text[literal..at - back], from - back, length + back)?;
            (literal, at, aligned) = (at + length, at + length, from + length);
        } else if delta.len() + at - literal > bytes_max {
            return None;
        } else {
            (at, aligned) = (at + 1, aligned + 1);
        }
    }
    step(&mut delta, &text[literal..], 0, 0)?;
    (delta.len() <= bytes_max).then(|| delta.as_slice().into())
}

/// Reverses [`encode`], given the same base.
pub(crate) fn decode(base: &[u8], delta: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(text_len(delta));
    append(&mut text, base, delta, 0..text_len(delta));
    text
}

/// Appends the decoded bytes within `range` to `out`.
pub(crate) fn append(out: &mut Vec<u8>, base: &[u8], delta: &[u8], mut range: Range<usize>) {
    let mut rest = &delta[2..];
    while !range.is_empty()
        && let Some((head, tail)) = rest.split_first_chunk::<6>()
    {
        let (literal, next) = tail.split_at(number(head));
        for piece in [literal, &base[number(&head[2..])..][..number(&head[4..])]] {
            out.extend_from_slice(clip(piece, &range));
            range = range.start.saturating_sub(piece.len())..range.end.saturating_sub(piece.len());
        }
        rest = next;
    }
}

/// The part of `bytes` that lies in `range`.
pub(crate) fn clip<'a>(bytes: &'a [u8], range: &Range<usize>) -> &'a [u8] {
    bytes.get(range.start..range.end.min(bytes.len())).unwrap_or_default()
}

/// The length of the text that a delta encodes.
pub(crate) fn text_len(delta: &[u8]) -> usize {
    number(delta)
}

fn step(delta: &mut Vec<u8>, literal: &[u8], from: usize, length: usize) -> Option<()> {
    for number in [literal.len(), from, length] {
        put(delta, number)?;
    }
    delta.extend_from_slice(literal);
    Some(())
}

fn put(delta: &mut Vec<u8>, number: usize) -> Option<()> {
    delta.extend_from_slice(&u16::try_from(number).ok()?.to_le_bytes());
    Some(())
}

fn number(bytes: &[u8]) -> usize {
    u16::from_le_bytes([bytes[0], bytes[1]]).into()
}

fn hash(window: &[u8; WINDOW]) -> usize {
    let window = u128::from_le_bytes(*window);
    let folded = (window as u64).rotate_left(29) ^ (window >> 64) as u64;
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - INDEX_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn random_edits_round_trip() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            // Random text from a small alphabet has many coincidental matches, which exercises the encoder's
            // match search.
            let letters = random.random_range(1..30u8);
            let base: Vec<u8> =
                (0..random.random_range(0..600)).map(|_| random.random_range(0..letters)).collect();
            let mut text = base.clone();
            for _ in 0..random.random_range(0..6) {
                let from = random.random_range(0..=text.len());
                let to = text.len().min(from + random.random_range(0..40usize));
                let new: Vec<u8> =
                    (0..random.random_range(0..40)).map(|_| random.random_range(0..letters)).collect();
                text.splice(from..to, new);
            }
            let delta = encode(&base, &text, 10_000).unwrap();
            let (start, length) = (random.random_range(0..700usize), random.random_range(0..300usize));
            let mut part = Vec::new();
            append(&mut part, &base, &delta, start..start + length);
            assert!(part.iter().eq(text.iter().skip(start).take(length)));
            assert_eq!((text_len(&delta), decode(&base, &delta)), (text.len(), text));
        }
    }

    #[test]
    fn dissimilar_or_oversized_inputs_have_no_delta() {
        assert!(encode(&[b'a'; 1_000], &[b'b'; 1_000], 400).is_none());
        assert!(encode(&[b'a'; 1_000], &[b'a'; 1_000], 20).is_some());
        assert!(encode(&vec![b'a'; 70_000], &[b'a'; 1_000], 400).is_none());
        assert!(encode(&[b'a'; 1_000], &vec![b'a'; 70_000], 70_000).is_none());
    }
}
