//! Delta compression.
//!
//! A text as its difference from a similar one. The pods of a workload, and the Events about them, differ in a few hundred bytes.
//!
//! A delta lives only in memory. It is the length of the text, and then steps; all numbers have two bytes.
//!
//! | offset in a step | bytes | meaning |
//! |---|---|---|
//! | 0 | 2 | length n of a literal |
//! | 2 | 2 | where in the base to copy from, after the literal |
//! | 4 | 2 | how much to copy |
//! | 6 | n | the literal |

use std::ops::Range;

/// Bytes by which a place of the base is found again. JSON repeats shorter runs too often.
const WINDOW: usize = 16;
/// Every so many bytes of the base are indexed.
const STRIDE: usize = 8;
/// A shorter copy saves less than its step costs.
const COPY_MIN: usize = 10;
const INDEX_BITS: u32 = 11;

/// The difference, unless it is longer than `bytes_max` or a text has more than 64 KiB. Takes time linear in the texts.
pub(crate) fn encode(base: &[u8], text: &[u8], bytes_max: usize) -> Option<Box<[u8]>> {
    let mut index = [0u16; 1 << INDEX_BITS];
    let mut at = 0;
    while let Some(window) = base[at..].first_chunk() {
        index[hash(window)] = u16::try_from(at).ok()?;
        at += STRIDE;
    }
    let mut delta = Vec::with_capacity(bytes_max);
    put(&mut delta, text.len())?;
    // `aligned` is where the base goes on if the literal replaces as many bytes, as a UID or a time does.
    let (mut literal, mut at, mut aligned) = (0, 0, 0);
    while let Some(window) = text[at..].first_chunk::<WINDOW>() {
        // Within a literal nearly every candidate fails, so one word is compared first.
        let matching = |from: usize| match base.get(from..) {
            Some(rest) if rest.first_chunk::<8>() == window.first_chunk() => common_prefix(rest, &text[at..]),
            _ => 0,
        };
        let indexed = usize::from(index[hash(window)]);
        let other = if indexed == aligned { 0 } else { matching(indexed) };
        let (length, from) = (matching(aligned), aligned).max((other, indexed));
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

/// The text from which [`encode`] made `delta` with this base.
pub(crate) fn decode(base: &[u8], delta: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(text_len(delta));
    append(&mut text, base, delta, 0..text_len(delta));
    text
}

/// Appends the part of that text that lies in `range`.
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

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<16>().0.iter().zip(b.as_chunks::<16>().0);
    let whole = 16 * words.take_while(|(a, b)| a == b).count();
    whole + a[whole..].iter().zip(&b[whole..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn any_edit_of_any_text_comes_back() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            // Few letters make many false matches.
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
    fn what_is_not_similar_or_too_long_has_no_delta() {
        assert!(encode(&[b'a'; 1_000], &[b'b'; 1_000], 400).is_none());
        assert!(encode(&[b'a'; 1_000], &[b'a'; 1_000], 20).is_some());
        assert!(encode(&vec![b'a'; 70_000], &[b'a'; 1_000], 400).is_none());
        assert!(encode(&[b'a'; 1_000], &vec![b'a'; 70_000], 70_000).is_none());
    }
}
