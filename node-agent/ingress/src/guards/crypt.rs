//! The `crypt` password hashes that `htpasswd` and `openssl passwd` write: Apache's `$apr1$`, `$1$`, which
//! differs only in its prefix, and `$5$` and `$6$` from "Unix crypt using SHA-256 and SHA-512".
//!
//! Each function computes the part of the hash that follows the last `$`.

use aws_lc_rs::digest::{Algorithm, digest};
use md5::{Digest as _, Md5};

const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Computes an `$apr1$` or `$1$` hash. They are weak and supported only for existing password files.
pub(super) fn md5(prefix: &str, password: &[u8], salt: &[u8]) -> String {
    let hash = |message: &[u8]| Md5::digest(message).to_vec();
    let mut start = [password, b"$", prefix.as_bytes(), b"$", salt].concat();
    start.extend(repeated(&hash(&[password, salt, password].concat()), password.len()));
    start.extend(bits(password.len()).map(|is_set| if is_set { 0 } else { password[0] }));
    let sum = stretch(hash, hash(&start), password, salt, 1000);
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    groups.into_iter().map(|group| encode(&sum, group)).collect()
}

/// Computes a `$5$` hash with SHA-256, or a `$6$` hash with SHA-512.
pub(super) fn sha(algorithm: &'static Algorithm, password: &[u8], salt: &[u8], rounds: u32) -> String {
    let hash = |message: &[u8]| digest(algorithm, message).as_ref().to_vec();
    let alternate = hash(&[password, salt, password].concat());
    let mut start = [password, salt, &repeated(&alternate, password.len())].concat();
    for is_set in bits(password.len()) {
        start.extend_from_slice(if is_set { alternate.as_slice() } else { password });
    }
    let start = hash(&start);
    let password = repeated(&hash(&password.repeat(password.len())), password.len());
    let salt = repeated(&hash(&salt.repeat(16 + usize::from(start[0]))), salt.len());
    let sum = stretch(hash, start, &password, &salt, rounds);
    let (third, is_short) = (sum.len() / 3, sum.len() == 32);
    let mut text = String::new();
    for at in 0..third {
        let mut group = [at, at + third, at + 2 * third];
        group.rotate_left(if is_short { (2 * at) % 3 } else { at % 3 });
        text.push_str(&encode(&sum, &group));
    }
    let rest: &[usize] = if is_short { &[31, 30] } else { &[63] };
    text.push_str(&encode(&sum, rest));
    text
}

fn stretch(
    hash: impl Fn(&[u8]) -> Vec<u8>,
    mut sum: Vec<u8>,
    password: &[u8],
    salt: &[u8],
    rounds: u32,
) -> Vec<u8> {
    for round in 0..rounds {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        sum = hash(&[first, salt, if round % 7 == 0 { &[] } else { password }, last].concat());
    }
    sum
}

/// Iterates from the lowest bit of a number to its highest set bit.
fn bits(number: usize) -> impl Iterator<Item = bool> {
    (0..usize::BITS - number.leading_zeros()).map(move |at| (number >> at) & 1 == 1)
}

fn repeated(bytes: &[u8], length: usize) -> Vec<u8> {
    bytes.iter().copied().cycle().take(length).collect()
}

/// Encodes up to three bytes of `sum`, given by their positions.
fn encode(sum: &[u8], group: &[usize]) -> String {
    let number = group.iter().fold(0, |number, at| (number << 8) | usize::from(sum[*at]));
    (0..=group.len()).map(|digit| char::from(ALPHABET[(number >> (6 * digit)) & 63])).collect()
}
