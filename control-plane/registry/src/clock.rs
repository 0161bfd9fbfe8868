//! The registry's only source of wall-clock time and randomness.

use jiff::Timestamp;
use rand::Rng;

/// Returns the current time in `metav1.Time` format: RFC 3339, UTC, whole seconds.
pub(crate) fn now() -> String {
    seconds(Timestamp::now())
}

/// Returns the current time at full precision.
pub(crate) fn timestamp() -> Timestamp {
    Timestamp::now()
}

/// Adds `delta_s` seconds to the `metav1.Time` string `base`, or to the current time if `base` is invalid.
pub(crate) fn after(base: &str, delta_s: i64) -> String {
    let base = base.parse::<Timestamp>().unwrap_or_else(|_| Timestamp::now());
    let moved = Timestamp::from_second(base.as_second().saturating_add(delta_s)).unwrap_or(base);
    seconds(moved)
}

fn seconds(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A version 4 UUID.
pub(crate) fn uid() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Returns the current time as sortable digits with microsecond precision, for use in names.
pub(crate) fn sortable_timestamp() -> String {
    Timestamp::now().strftime("%Y%m%d%H%M%S%6f").to_string()
}

/// Returns cryptographically secure random bytes for keys.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the generator of the process was seeded by the kernel");
    bytes
}

/// Upstream's alphabet for generated names: no vowels, no look-alikes.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a random five-character suffix for `generateName`.
pub(crate) fn name_suffix() -> String {
    let mut rng = rand::rng();
    (0..5).map(|_| char::from(NAME_ALPHABET[rng.random_range(0..NAME_ALPHABET.len())])).collect()
}

/// Returns a random number in `0..below`.
pub(crate) fn pick(below: u64) -> u64 {
    rand::rng().random_range(0..below.max(1))
}
