//! Parses the revision and time arguments of `--at`, `--from`, `--to` and `--time`.

use jiff::Timestamp;
use store::history::PointInTime;

/// Parses a revision (`1234`), a timestamp (`2026-11-21T03:00:00Z`, or with an offset), or a relative time
/// (`-90s`, `-10m`, `-2h`).
pub(crate) fn parse(text: &str, now_unix_ms: u64) -> Result<PointInTime, String> {
    if let Ok(revision) = text.parse::<i64>()
        && revision >= 0
    {
        return Ok(PointInTime::Revision(revision));
    }
    let wrong = || {
        format!(
            "{text:?} is neither a revision, nor a time as in 2026-11-21T03:00:00Z, nor an age as in -10m"
        )
    };
    if let Some(age) = text.strip_prefix('-') {
        let age = go_duration::parse_with_days(age).map_err(|_| wrong())?;
        let age_ms = u64::try_from(age.as_millis()).map_err(|_| wrong())?;
        return Ok(PointInTime::UnixMs(now_unix_ms.saturating_sub(age_ms)));
    }
    let time: Timestamp = text.parse().map_err(|_| wrong())?;
    u64::try_from(time.as_millisecond()).map(PointInTime::UnixMs).map_err(|_| wrong())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_read_as_people_write_them() {
        let now = 1_000_000_000;
        let table = [
            ("0", Some(PointInTime::Revision(0))),
            ("77", Some(PointInTime::Revision(77))),
            ("1970-01-01T00:00:01.5Z", Some(PointInTime::UnixMs(1500))),
            ("1970-01-01T02:00:00+02:00", Some(PointInTime::UnixMs(0))),
            ("-90s", Some(PointInTime::UnixMs(now - 90_000))),
            ("-1h30m", Some(PointInTime::UnixMs(now - 5_400_000))),
            ("-7", None),
            ("yesterday", None),
            ("1960-01-01T00:00:00Z", None),
        ];
        for (text, expect) in table {
            assert_eq!(parse(text, now).ok(), expect, "{text}");
        }
    }
}
