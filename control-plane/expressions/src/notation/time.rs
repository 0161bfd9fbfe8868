//! Go-compatible parsing and formatting of timestamps and durations.

use std::cmp::Ordering;
use std::fmt;

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::tz::Offset;

const NANOS: i128 = 1_000_000_000;
/// The valid range in Unix seconds: the years 1 to 9999.
const SECONDS: std::ops::RangeInclusive<i64> = FIRST..=253_402_300_799;
const FIRST: i64 = -62_135_596_800;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// A point in time. It keeps its original UTC offset for formatting.
#[derive(Clone, Copy, Debug)]
pub struct Timestamp {
    /// Nanoseconds since the Unix epoch. `jiff::Timestamp` is not used because its range ends a day before
    /// the end of year 9999.
    nanos: i128,
    offset: Offset,
}

impl Timestamp {
    /// Creates a timestamp from Unix seconds. Returns `None` outside the years 1 to 9999.
    pub(crate) fn from_seconds(seconds: i64) -> Option<Self> {
        let moment = Self { nanos: i128::from(seconds) * NANOS, offset: Offset::UTC };
        SECONDS.contains(&seconds).then_some(moment)
    }

    pub(crate) fn seconds(&self) -> i64 {
        i64::try_from(self.nanos.div_euclid(NANOS)).expect("a timestamp's seconds fit in i64")
    }

    /// Whether this is Go's zero time, the start of year 1.
    pub(crate) fn is_zero(&self) -> bool {
        self.nanos == i128::from(FIRST) * NANOS
    }

    /// Parses RFC 3339, as `timestamp()` does.
    pub(crate) fn rfc3339(text: &str) -> Option<Self> {
        let (local, zone) = local(text)?;
        Self::new(local, offset(zone)?)
    }

    /// Parses the OpenAPI `date-time` format. The zone is optional, and an empty string is the Unix epoch.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Self::from_seconds(0);
        }
        let (local, zone) = local(text)?;
        Self::new(local, if zone.is_empty() { Offset::UTC } else { offset(zone)? })
    }

    /// Parses the OpenAPI `date` format.
    pub(crate) fn date(text: &str) -> Option<Self> {
        if text.len() != 10 {
            return None;
        }
        Self::new(local(&format!("{text}T00:00:00"))?.0, Offset::UTC)
    }

    fn new(local: DateTime, offset: Offset) -> Option<Self> {
        let nanos = local.duration_since(EPOCH).as_nanos() - i128::from(offset.seconds()) * NANOS;
        Some(Self { nanos, offset }).filter(|moment| SECONDS.contains(&moment.seconds()))
    }

    /// Returns the local date and time at a UTC offset.
    fn at(self, offset: Offset) -> DateTime {
        let nanos = self.nanos + i128::from(offset.seconds()) * NANOS;
        let since = SignedDuration::try_from_nanos_i128(nanos);
        // The offset can move the result at most one day outside the years 1 to 9999.
        since.and_then(|since| EPOCH.checked_add(since).ok()).unwrap_or(DateTime::MAX)
    }

    /// Adds `nanos` nanoseconds. Fails on overflow.
    pub(crate) fn plus(self, nanos: i128) -> Result<Self, String> {
        let moved = Self { nanos: self.nanos + nanos, ..self };
        if SECONDS.contains(&moved.seconds()) { Ok(moved) } else { Err("timestamp overflow".to_owned()) }
    }

    /// Returns `self - other` in nanoseconds. Fails on overflow.
    pub(crate) fn since(self, other: Self) -> Result<i64, String> {
        i64::try_from(self.nanos - other.nanos).map_err(|_| "duration overflow".to_owned())
    }

    /// Returns the local date and time in a zone: a name such as `Europe/Oslo`, or an offset such as
    /// `-02:00`.
    pub(crate) fn local(self, zone: Option<&str>) -> Result<DateTime, String> {
        let Some(zone) = zone else { return Ok(self.at(Offset::UTC)) };
        let Some((hours, minutes)) = zone.split_once(':') else {
            if zone.is_empty() || zone == "UTC" {
                return Ok(self.at(Offset::UTC));
            }
            let found = api::schedule::time_zone(zone).map_err(|why| why.0)?;
            let moment = jiff::Timestamp::from_nanosecond(self.nanos).unwrap_or(jiff::Timestamp::MAX);
            return Ok(self.at(found.to_offset(moment)));
        };
        let number = |text: &str| {
            let wrong = || format!("strconv.Atoi: parsing {text:?}: invalid syntax");
            text.strip_prefix('+').unwrap_or(text).parse::<i32>().map_err(|_| wrong())
        };
        let (hours, minutes) = (number(hours)?, number(minutes)?);
        let minutes = if zone.starts_with('-') { minutes.saturating_neg() } else { minutes };
        let seconds = hours.saturating_mul(60).saturating_add(minutes).saturating_mul(60);
        let offset = Offset::from_seconds(seconds).map_err(|_| format!("unknown time zone {zone}"))?;
        Ok(self.at(offset))
    }

    pub(crate) fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Timestamp {
    /// Formats as RFC 3339, without trailing fractional zeros.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let local = self.at(self.offset);
        let (date, time) = (local.date(), local.time());
        write!(f, "{:04}-{:02}-{:02}T", date.year(), date.month(), date.day())?;
        write!(f, "{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second())?;
        let nanos = format!("{:09}", time.subsec_nanosecond());
        let fraction = nanos.trim_end_matches('0');
        if !fraction.is_empty() {
            write!(f, ".{fraction}")?;
        }
        let seconds = self.offset.seconds();
        if seconds == 0 {
            return f.write_str("Z");
        }
        let sign = if seconds < 0 { '-' } else { '+' };
        write!(f, "{sign}{:02}:{:02}", seconds.abs() / 3600, seconds.abs() / 60 % 60)
    }
}

/// Parses a prefix such as `2006-01-02T15:04:05.999` and returns it with the remaining text.
fn local(text: &str) -> Option<(DateTime, &str)> {
    let number = |from: usize, to: usize| {
        let digits = text.get(from..to).filter(|digits| digits.bytes().all(|b| b.is_ascii_digit()))?;
        digits.parse::<i16>().ok()
    };
    let small = |from: usize| number(from, from + 2).and_then(|value| i8::try_from(value).ok());
    for (at, mark) in [(4, b'-'), (7, b'-'), (10, b'T'), (13, b':'), (16, b':')] {
        if text.as_bytes().get(at) != Some(&mark) {
            return None;
        }
    }
    let mut rest = text.get(19..)?;
    let mut nanos = 0;
    if let Some(fraction) = rest.strip_prefix(['.', ',']) {
        let length = fraction.bytes().take_while(u8::is_ascii_digit).count();
        let digits = format!("{:0<9}", &fraction[..length.min(9)]);
        nanos = if length == 0 { return None } else { digits.parse().ok()? };
        rest = &fraction[length..];
    }
    let date = (number(0, 4)?, small(5)?, small(8)?);
    let local = DateTime::new(date.0, date.1, date.2, small(11)?, small(14)?, small(17)?, nanos).ok()?;
    Some((local, rest))
}

/// Parses a UTC offset: `Z`, `+01:00` or `-01:00`.
fn offset(zone: &str) -> Option<Offset> {
    if zone == "Z" {
        return Some(Offset::UTC);
    }
    let sign = match zone.as_bytes().first()? {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let (hours, minutes) = zone[1..].split_once(':')?;
    let number = |text: &str, max: i32| {
        let digits = text.len() == 2 && text.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| text.parse::<i32>().ok())?.filter(|value| *value <= max)
    };
    Offset::from_seconds(sign * (number(hours, 23)? * 3600 + number(minutes, 59)? * 60)).ok()
}

/// Formats a duration as CEL does, such as `5400s`.
pub(crate) fn format_duration(nanos: i64) -> String {
    let whole = nanos / 1_000_000_000;
    format!("{}s", whole as f64 + (nanos % 1_000_000_000) as f64 / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_shown_in_seconds() {
        assert_eq!(format_duration(5_400_000_000_000), "5400s");
        assert_eq!(format_duration(3_723_004_000_000), "3723.004s");
    }

    #[test]
    fn timestamps_keep_their_offset() {
        let cases =
            ["2011-08-18T19:03:37.01+01:00", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999999Z"];
        for text in cases {
            assert_eq!(Timestamp::rfc3339(text).map(|moment| moment.to_string()).as_deref(), Some(text));
        }
        for text in ["2011-08-18", "2011-08-18T19:03:37", "2011-02-30T00:00:00Z", "2011-08-18 19:03:37Z"] {
            assert!(Timestamp::rfc3339(text).is_none(), "{text}");
        }
        assert!(Timestamp::parse("2011-08-18T19:03:37").is_some());
    }
}
