//! Points in the store's history.

/// A point in the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    /// The state at a revision; 0 for the newest.
    Revision(i64),
    /// The state at a time, in milliseconds since the Unix epoch.
    UnixMs(u64),
}
