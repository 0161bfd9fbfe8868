//! The crate's only source of wall-clock time. Applying commands never depends on it, because the members'
//! clocks differ.

use std::sync::Arc;

use jiff::Timestamp;

/// A clock that returns milliseconds since the Unix epoch.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Returns the system time in milliseconds since the Unix epoch, or 0 if it is earlier.
pub fn now_unix_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Formats a time as RFC 3339 in UTC.
pub fn show(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|time| Timestamp::from_millisecond(time).ok());
    time.map_or_else(|| format!("{unix_ms} ms after 1970"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_utc() {
        assert_eq!(show(1500), "1970-01-01T00:00:01.5Z");
    }
}
