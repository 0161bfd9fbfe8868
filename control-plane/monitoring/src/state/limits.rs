//! Limits for scrapes of state metrics.

/// Maximum concurrent scrapes per server; further scrapes get a 429. Allows for two redundant collectors plus
/// manual requests.
pub(super) const SCRAPES_MAX: usize = 4;

/// Maximum parsed objects held in memory at a time.
pub(super) const BATCH_OBJECTS: usize = 64;

/// Chunk size for clients that do not accept gzip.
pub(super) const PIECE_BYTES: u64 = 64 * 1024;
