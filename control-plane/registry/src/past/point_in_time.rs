//! The single parser for points in time given by users and in URLs (invariant C6).

use std::{fmt, str::FromStr};

use api::Status;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// A requested point in time, given as a revision or a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    /// The state at a revision; 0 for the newest.
    Revision(i64),
    /// The state after the last write at or before a time.
    Time(Timestamp),
}

/// A revision and the time of the last write at or before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The store's revision.
    pub revision: i64,
    /// The time of the write, according to the clock of the server that handled it. This is the Unix epoch if
    /// the store has no timestamps.
    pub time: Timestamp,
}

impl PointInTime {
    /// Reads a revision, an RFC 3339 time, or an age such as `-10m` or `-2d`.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self, Status> {
        let Some(age) = text.strip_prefix('-') else { return text.parse() };
        let time = go_duration::parse_with_days(age).ok().and_then(|age| now.checked_sub(age).ok());
        time.map(Self::Time)
            .ok_or_else(|| Status::bad_request(format!("{text:?} is not an age such as -10m")))
    }

    /// Like [`PointInTime::parse`], with ages relative to the local clock.
    pub fn parse_now(text: &str) -> Result<Self, Status> {
        Self::parse(text, crate::clock::timestamp())
    }
}

/// Parses a revision or a timestamp. Relative ages such as `-10m` are rejected, because they would resolve
/// differently for each request.
impl FromStr for PointInTime {
    type Err = Status;

    fn from_str(text: &str) -> Result<Self, Status> {
        let moment = match text.bytes().all(|byte| byte.is_ascii_digit()) {
            true => text.parse().ok().map(Self::Revision),
            false => text.parse().ok().map(Self::Time),
        };
        moment.ok_or_else(|| {
            Status::bad_request(format!(
                "{text:?} is neither a revision nor a time such as 2026-11-21T03:00:00Z"
            ))
        })
    }
}

impl fmt::Display for PointInTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revision(revision) => write!(f, "{revision}"),
            Self::Time(time) => write!(f, "{time}"),
        }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time == Timestamp::UNIX_EPOCH {
            true => write!(f, "revision {}", self.revision),
            false => write!(f, "{} (revision {})", self.time, self.revision),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_read_as_people_write_them() {
        let now: Timestamp = "2026-11-21T03:00:00Z".parse().unwrap();
        for (text, expect) in [
            ("77", Some("77")),
            ("2026-11-21T04:00:00.5+02:00", Some("2026-11-21T02:00:00.5Z")),
            ("-1h30m", Some("2026-11-21T01:30:00Z")),
            ("-2d", Some("2026-11-19T03:00:00Z")),
            ("-7", None),
            ("", None),
            ("99999999999999999999", None),
            ("2026-11-21T03:00:00", None),
        ] {
            let read = PointInTime::parse(text, now).ok().map(|moment| moment.to_string());
            assert_eq!(read.as_deref(), expect, "{text}");
        }
        assert!("-10m".parse::<PointInTime>().is_err());
    }
}
