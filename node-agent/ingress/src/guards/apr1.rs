//! Apache's `$apr1$` password hash, the default of `htpasswd`. It is weak and supported only for existing
//! password files. The `$1$` hash of `crypt` differs only in its prefix.

use md5::{Digest as _, Md5};

const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Computes the part of the hash that follows the last `$`.
pub(super) fn hash(prefix: &str, password: &[u8], salt: &[u8]) -> String {
    let mut start = [password, b"$", prefix.as_bytes(), b"$", salt].concat();
    start.extend(md5(&[password, salt, password].concat()).iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        start.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut sum = md5(&start);
    for round in 0..1000 {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        sum = md5(&[first, salt, if round % 7 == 0 { &[] } else { password }, last].concat());
    }
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let letters = groups.into_iter().flat_map(|group| {
        let number = group.iter().fold(0, |number, at| (number << 8) | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| char::from(ALPHABET[(number >> (6 * digit)) & 63]))
    });
    letters.collect()
}

fn md5(message: &[u8]) -> [u8; 16] {
    Md5::digest(message).into()
}
