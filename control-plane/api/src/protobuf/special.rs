//! Types with a custom protobuf encoding.

use serde_json::{Value, json};

use super::wire::{Malformed, Reader, Wire, Writer};

/// Encodes a `Timestamp`, with seconds in field 1 and nanoseconds in field 2. Writes nothing for the zero
/// time.
pub(super) fn write_time(out: &mut Writer, text: &str) {
    if let Some(seconds) = whole_seconds(text.as_bytes()) {
        out.integer(1, seconds as u64);
        return out.integer(2, 0);
    }
    let Ok(at) = text.parse::<jiff::Timestamp>() else { return };
    let (mut seconds, mut nanos) = (at.as_second(), at.subsec_nanosecond());
    if nanos < 0 {
        seconds -= 1;
        nanos += 1_000_000_000;
    }
    out.integer(1, seconds as u64);
    out.integer(2, nanos as u64);
}

/// Fast path that converts a stored timestamp such as `2026-01-02T03:04:05Z` to Unix seconds. Speed matters
/// because each pod has about a dozen timestamps. Returns `None` if the text requires the full parser.
fn whole_seconds(text: &[u8]) -> Option<i64> {
    let [y0, y1, y2, y3, b'-', m0, m1, b'-', d0, d1, b'T', h0, h1, b':', n0, n1, b':', s0, s1, b'Z'] = *text
    else {
        return None;
    };
    let digits = [y0, y1, y2, y3, m0, m1, d0, d1, h0, h1, n0, n1, s0, s1];
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let pair = |tens: u8, ones: u8| i64::from(tens - b'0') * 10 + i64::from(ones - b'0');
    let (year, month, day) = (pair(y0, y1) * 100 + pair(y2, y3), pair(m0, m1), pair(d0, d1));
    let (hour, minute, second) = (pair(h0, h1), pair(n0, n1), pair(s0, s1));
    if year < 1970
        || !(1..=12).contains(&month)
        || !(1..=28).contains(&day)
        || hour > 23
        || minute > 59
        || second > 59
    {
        return None;
    }
    // Start the year in March, so that the leap day comes last.
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1 - 719_468;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Decodes a `Timestamp` into a JSON string. Returns `None` for the zero time.
pub(super) fn read_time(message: &[u8], micro: bool) -> Result<Option<Value>, Malformed> {
    let (mut seconds, mut nanos, mut any) = (0, 0, false);
    let mut reader = Reader::new(message);
    while let Some((number, wire)) = reader.next_field()? {
        match (number, wire) {
            (1, Wire::Varint(value)) => (seconds, any) = (value as i64, true),
            (2, Wire::Varint(value)) => (nanos, any) = (value as i32, true),
            _ => {}
        }
    }
    if !any {
        return Ok(None);
    }
    let at = jiff::Timestamp::new(seconds, nanos).map_err(|_out_of_range| Malformed)?;
    let layout = if micro { "%Y-%m-%dT%H:%M:%S.%6fZ" } else { "%Y-%m-%dT%H:%M:%SZ" };
    Ok(Some(at.strftime(layout).to_string().into()))
}

/// Decodes an `IntOrString`. Field 1 is the type, field 2 the integer and field 3 the string.
pub(super) fn read_int_or_string(message: &[u8]) -> Result<Value, Malformed> {
    let (mut is_text, mut number_value, mut text) = (false, 0, "");
    let mut reader = Reader::new(message);
    while let Some((number, wire)) = reader.next_field()? {
        match (number, wire) {
            (1, Wire::Varint(kind)) => is_text = kind == 1,
            (2, Wire::Varint(value)) => number_value = value as i32,
            (3, Wire::Bytes(bytes)) => text = std::str::from_utf8(bytes).map_err(|_not_text| Malformed)?,
            _ => {}
        }
    }
    Ok(if is_text { json!(text) } else { json!(number_value) })
}

/// Returns the bytes in field 1, where quantities and raw JSON store their value.
pub(super) fn read_first_bytes(message: &[u8]) -> Result<Option<&[u8]>, Malformed> {
    let mut found = None;
    let mut reader = Reader::new(message);
    while let Some((number, wire)) = reader.next_field()? {
        if let (1, Wire::Bytes(bytes)) = (number, wire) {
            found = Some(bytes);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timestamp_fast_path_matches_the_parser() {
        for year in [1970, 1999, 2000, 2024, 2026, 2100, 2400] {
            for month in 1..=12 {
                for day in [1, 28, 29] {
                    let text = format!("{year}-{month:02}-{day:02}T23:59:07Z");
                    let slow = text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second);
                    if let Some(quick) = whole_seconds(text.as_bytes()) {
                        assert_eq!(Some(quick), slow, "{text}");
                    } else {
                        assert_eq!(day, 29, "{text}");
                    }
                }
            }
        }
        for other in [
            "",
            "2026-01-02T03:04:05.5Z",
            "2026-01-02T03:04:05+01",
            "2026-13-02T03:04:05Z",
            "2026-01-02 03:04:05Z",
        ] {
            assert_eq!(whole_seconds(other.as_bytes()), None, "{other}");
        }
    }
}
