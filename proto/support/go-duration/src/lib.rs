//! Parses and formats durations in Go syntax, such as `1h2m3.5s`.
//!
//! **Internal to Kontiki:** this crate may change in any release.

use std::time::Duration;

/// Nanoseconds per second.
const NANOS: i128 = 1_000_000_000;

/// Unit suffixes and their length in nanoseconds.
const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", NANOS),
    ("m", 60 * NANOS),
    ("h", 3600 * NANOS),
];

/// Additional units accepted by [`parse_with_days`] and by the OpenAPI `duration` format.
const DAY_UNITS: [(&str, i128); 2] = [("d", 24 * 3600 * NANOS), ("w", 7 * 24 * 3600 * NANOS)];

/// Additional units accepted only by the OpenAPI `duration` format.
const LONG_UNITS: [(&str, i128); 8] = [
    ("nano", 1),
    ("micro", 1_000),
    ("milli", 1_000_000),
    ("sec", NANOS),
    ("min", 60 * NANOS),
    ("hour", 3600 * NANOS),
    ("day", 24 * 3600 * NANOS),
    ("week", 7 * 24 * 3600 * NANOS),
];
const SHORT_UNITS: [(&str, i128); 2] = [("hr", 3600 * NANOS), ("wk", 7 * 24 * 3600 * NANOS)];

/// The text is malformed, negative or out of range.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not a duration, as in 300ms, 10s or 1h30m")]
pub struct Error {
    text: String,
}

/// Parses a duration that is not negative.
pub fn parse(text: &str) -> Result<Duration, Error> {
    parse_unsigned(text, &[])
}

/// Like [`parse`], but also accepts days and weeks, as in `1d12h` or `2w`. This is the syntax of Kontiki's own
/// flags and settings.
pub fn parse_with_days(text: &str) -> Result<Duration, Error> {
    parse_unsigned(text, &DAY_UNITS)
}

fn parse_unsigned(text: &str, more_units: &[(&str, i128)]) -> Result<Duration, Error> {
    let nanos = parse_signed(text, more_units).and_then(|nanos| u64::try_from(nanos).ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| Error { text: text.to_owned() })
}

/// Parses a signed duration into nanoseconds, like Go's `time.ParseDuration`. `None` if it is malformed or
/// out of range.
pub fn parse_nanos(text: &str) -> Option<i64> {
    parse_signed(text, &[])
}

fn parse_signed(text: &str, more_units: &[(&str, i128)]) -> Option<i64> {
    let (negative, mut rest) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total = 0i128;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (whole, fraction) = rest[..end].split_once('.').unwrap_or((&rest[..end], ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') || end > 40 {
            return None;
        }
        rest = &rest[end..];
        let length = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let (_, unit) = UNITS.iter().chain(more_units).find(|(name, _)| *name == &rest[..length])?;
        rest = &rest[length..];
        let whole = if whole.is_empty() { 0 } else { whole.parse::<i128>().ok()? };
        let digits = &fraction[..fraction.len().min(18)];
        let part = if digits.is_empty() { 0 } else { digits.parse::<i128>().ok()? * unit };
        let scale = 10i128.pow(u32::try_from(digits.len()).ok()?);
        total = total.checked_add(whole.checked_mul(*unit)?)?.checked_add(part / scale)?;
    }
    i64::try_from(if negative { -total } else { total }).ok()
}

/// Parses the OpenAPI `duration` format into nanoseconds. Accepts the syntax of [`parse_nanos`] and long
/// units, as in `3 days`.
pub fn parse_openapi(text: &str) -> Option<i64> {
    if let Some(duration) = parse_nanos(text) {
        return Some(duration);
    }
    let (mut total, mut found, mut rest) = (0i64, false, text);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let digits = rest[start..].find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len() - start);
        let factor: i64 = rest[start..start + digits].parse().ok()?;
        let after = rest[start + digits..].trim_start();
        let length = after.find(|c: char| !c.is_ascii_alphabetic() && c != 'µ').unwrap_or(after.len());
        let unit = after[..length].to_lowercase();
        let exact = UNITS.iter().chain(&DAY_UNITS).chain(&SHORT_UNITS).find(|(name, _)| *name == unit);
        if let Some((_, nanos)) = exact.or_else(|| LONG_UNITS.iter().find(|(name, _)| unit.starts_with(name)))
        {
            found = true;
            total = total.wrapping_add(factor.wrapping_mul(i64::try_from(*nanos).ok()?));
        }
        rest = &after[length..];
    }
    found.then_some(total)
}

/// Formats a duration like Go, truncated to milliseconds: `0s`, `250ms`, `1.5s`, `1m20s`, `5m0s`.
pub fn format(duration: Duration) -> String {
    let (seconds, millis) = (duration.as_secs(), duration.subsec_millis());
    let fraction = format!(".{millis:03}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0) if millis > 0 => format!("{millis}ms"),
        (0, 0, s) => format!("{s}{fraction}s"),
        (0, m, s) => format!("{m}m{s}{fraction}s"),
        (h, m, s) => format!("{h}h{m}m{s}{fraction}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_matches_go() {
        let written = [0, 250, 1_500, 10_000, 65_004, 300_000, 3_600_010];
        let texts = written.map(|millis| format(Duration::from_millis(millis)));
        assert_eq!(texts, ["0s", "250ms", "1.5s", "10s", "1m5.004s", "5m0s", "1h0m0.01s"]);
    }

    #[test]
    fn unsigned_durations_need_a_unit() {
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("300ms", 300),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("2h0m0s", 7_200_000),
        ] {
            assert_eq!(parse(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for text in ["", "10", "ten", "5 apples", "-1s", "1e300h", "1.2.3s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn flags_also_accept_days_and_weeks() {
        for (text, hours) in [("0", 0), ("120m", 2), ("3d", 72), ("1d12h", 36), ("0.5d", 12), ("2w", 336)] {
            assert_eq!(parse_with_days(text).unwrap(), Duration::from_secs(hours * 3600), "{text}");
        }
        for text in ["d", "3", "-1d", "1 day", "999999d"] {
            assert!(parse_with_days(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_of_openapi_have_longer_units() {
        assert_eq!(parse_openapi("2 days 3 hours"), Some(51 * 3_600_000_000_000));
        assert_eq!(parse_openapi("soon"), None);
        assert_eq!(parse_openapi("99999999999999999999 days"), None);
    }

    #[test]
    fn parsing_matches_go() {
        let cases = [
            ("1h2m3s4ms", Some(3_723_004_000_000)),
            ("-1.5h", Some(-5_400_000_000_000)),
            (".5s", Some(500_000_000)),
            ("0", Some(0)),
            ("5", None),
            ("1d", None),
            ("", None),
            ("300000h", Some(1_080_000_000_000_000_000)),
            ("3000000h", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_nanos(text), expected, "{text}");
        }
    }
}
