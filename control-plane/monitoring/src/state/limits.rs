//! The bounds of a scrape of the state.

/// Scrapes at once on one server; further ones get a 429. Two collectors that stand in for each other, and room for a person.
pub(super) const SCRAPES_MAX: usize = 4;

/// Objects that are held parsed at once.
pub(super) const BATCH_OBJECTS: usize = 64;

/// Bytes that are sent at once to a client that takes no gzip.
pub(super) const PIECE_BYTES: u64 = 64 * 1024;
