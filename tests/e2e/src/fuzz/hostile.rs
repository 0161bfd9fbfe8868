//! Values at and beyond the limits of parsers and arithmetic.

use rand::{Rng as _, rngs::StdRng};

pub const INT32: &[i64] =
    &[0, 1, -1, 2, 100, 65_535, 65_536, 1 << 30, 0x7fff_fffe, 0x7fff_ffff, 0x7fff_ffff, -0x8000_0000];
/// Includes the numbers of seconds that overflow nanoseconds and the calendar.
pub const INT64: &[i64] =
    &[0, -1, 0x7fff_ffff, 0xffff_ffff, 1 << 32, 9_223_372_037, 1 << 40, i64::MAX, i64::MAX, i64::MIN];
pub const QUANTITIES: &[&str] = &[
    "0",
    "-1",
    "1n",
    "0.5",
    "7Ei",
    "8Ei",
    "9223372036854775807",
    "9223372036854775807m",
    "1e30",
    "1e400",
    "1e-400",
    "-9E",
];
pub const PERCENTAGES: &[&str] =
    &["0%", "100%", "101%", "-1%", "2147483647%", "9223372036854775807%", "x", ""];
/// Times without a zone. The last second that `jiff` supports is on 30 December 9999.
pub const TIMES: &[&str] = &[
    "0000-01-01T00:00:00",
    "0001-01-01T00:00:01",
    "1969-12-31T23:59:59",
    "1970-01-01T00:00:00",
    "2016-12-31T23:59:60",
    "2263-01-01T00:00:00",
    "9999-12-30T22:00:00",
    "9999-12-30T22:00:00",
    "9999-12-31T23:59:59",
];
const NUMBERS: &[&str] = &[
    "0",
    "-1",
    "65536",
    "2147483647",
    "-2147483648",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "340282366920938463463374607431768211456",
    "1e999",
    "NaN",
];
const WORDS: &[&str] = &[
    "",
    " ",
    "*",
    ".",
    "..",
    "/",
    "../x",
    "%",
    "%zz",
    "\0",
    "\r\n",
    "\"",
    "\\",
    "é",
    "İ",
    "💥",
    "$(",
    "${",
    "-",
    ",",
    ":",
    "X",
    "true",
    "None",
    "0.0.0.0",
    "255.255.255.255/32",
    "0.0.0.0/0",
    "::/0",
    "::ffff:1.2.3.4",
    "010.0.0.1",
    "fd00::1",
    "http://[",
    "2562047h",
    "0s",
    "@every 2562047h",
    "0 0 31 2 *",
    "((x{999}){999}){999}",
    "&a [*a]",
];

/// Picks one item of a list that is not empty.
pub fn pick<T: Clone>(rng: &mut StdRng, items: &[T]) -> T {
    items[rng.random_range(0..items.len())].clone()
}

/// Damages a string, mostly in ways that keep part of its syntax.
pub fn text(rng: &mut StdRng, old: &str) -> String {
    let is_digit = |c: char| c.is_ascii_digit();
    let digits: Vec<usize> = old.match_indices(is_digit).map(|(at, _)| at).collect();
    if !digits.is_empty() && rng.random_bool(0.6) {
        let (before, after) = old.split_at(pick(rng, &digits));
        return [before.trim_end_matches(is_digit), pick(rng, NUMBERS), after.trim_start_matches(is_digit)]
            .concat();
    }
    let (before, after) = old.split_at(old.floor_char_boundary(rng.random_range(0..=old.len())));
    let count = pick(rng, &[30, 63, 64, 250, 254, 1_025, 20_000]);
    match rng.random_range(0..12) {
        0 => before.to_owned(),
        1 | 2 => [before, pick(rng, WORDS), after].concat(),
        3 | 4 => [old, &pick(rng, &["x", "x", "é", ".x", "+1", "[0]", "/x"]).repeat(count)].concat(),
        5 => {
            let (open, close) = pick(rng, &[("(", ")"), ("[", "]"), ("!", ""), ("$(", ")"), ("- ", "")]);
            [&open.repeat(count), old, &close.repeat(count)].concat()
        }
        6 => pick(rng, NUMBERS).to_owned(),
        _ => pick(rng, WORDS).to_owned(),
    }
}

/// Returns JSON text that attacks a parser.
pub fn document(rng: &mut StdRng) -> String {
    let depth = pick(rng, &[100, 120, 126, 20_000]);
    match rng.random_range(0..6) {
        0 => ["[".repeat(depth), "]".repeat(depth)].concat(),
        1 => [&r#"{"x":"#.repeat(depth), "1", &"}".repeat(depth)].concat(),
        2 => pick(
            rng,
            &["1e999", r#""\ud800""#, r#"{"x":1,"x":2}"#, r#"{"$serde_json::private::Number":"x"}"#],
        )
        .into(),
        // The smaller document fits into an annotation.
        _ => raw_values(pick(rng, &[140, 260, 260]), pick(rng, &["", "", "", r#""a":1,"#])),
    }
}

/// Nests documents in strings under the key at which `serde_json` resets its depth limit. The key has that
/// effect only in the first position, so a field in `before` defers it until the keys have been sorted.
fn raw_values(levels: usize, before: &str) -> String {
    let quote =
        |level: usize| level.checked_sub(1).map_or("\"".into(), |n| format!("\\{}u0022", "u005c".repeat(n)));
    let key = |level| format!("{0}$serde_json::private::RawValue{0}:{0}", quote(level));
    let open: String = (1..levels).map(|level| format!("{}{{{}", "[".repeat(120), key(level))).collect();
    let close: String =
        (1..levels).rev().map(|level| format!("{}}}{}", quote(level), "]".repeat(120))).collect();
    format!("{{{before}{}{open}1{close}\"}}", key(0))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::raw_values;

    #[test]
    fn raw_values_exceed_the_depth_limit_at_once_or_after_sorting() {
        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        assert_eq!(parse(&raw_values(3, "")).pointer(&"/0".repeat(240)), Some(&1.into()));
        let deferred = parse(&raw_values(3, r#""a":1,"#));
        assert!(api::json::canonical(&deferred).starts_with(r#"{"$serde_json::private::RawValue":"[["#));
    }
}
