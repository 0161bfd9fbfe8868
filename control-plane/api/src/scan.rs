//! Reads parts of a stored object without parsing the rest.
//!
//! The input must be valid JSON, because skipped values are not validated. Whitespace between tokens or an
//! escaped key can make a function return `None`; the caller then parses the whole object.

use std::hash::{BuildHasher as _, RandomState};

use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Map, Value};

/// Multiplying a word of one-byte flags by this turns the flags into their running totals.
const ONES: u64 = u64::from_le_bytes([1; 8]);

/// The fields of an object to parse. A path that passes through a list applies to each item.
#[derive(Clone, Debug)]
pub struct Selection {
    /// Whether fields that are not listed in `fields` are parsed.
    keep: bool,
    fields: Vec<(String, Selection)>,
}

impl Selection {
    /// Selects only the fields at `paths`.
    pub fn only<'a, P: IntoIterator<Item = &'a str>>(paths: impl IntoIterator<Item = P>) -> Self {
        let mut selection = Self::leaf(false);
        for path in paths {
            selection.set(path.into_iter(), true);
        }
        selection
    }

    /// Selects everything but the field at `path`.
    pub fn except(path: &[&str]) -> Self {
        let mut selection = Self::leaf(true);
        selection.set(path.iter().copied(), false);
        selection
    }

    /// Selects all fields except those in `rows`. Each entry pairs dot-separated parent paths with the fields
    /// to omit under each parent.
    pub fn without(rows: &[(&[&str], &[&str])]) -> Self {
        let mut selection = Self::leaf(true);
        for &(parents, fields) in rows {
            for parent in parents {
                for &field in fields {
                    selection.set(parent.split('.').chain([field]), false);
                }
            }
        }
        selection
    }

    /// Returns the JSON text of `object` with only the selected fields.
    pub fn filter(&self, object: &str) -> Option<String> {
        let mut out = String::with_capacity(object.len());
        self.copy_object(object, &mut out)?;
        Some(out)
    }

    /// Hashes the selected fields of `object`. The random `key` prevents crafted collisions.
    pub fn digest(&self, object: &str, key: &RandomState) -> Option<u64> {
        self.filter(object).map(|text| key.hash_one(text))
    }

    /// Parses the selected fields of `object`.
    pub fn parse(&self, object: &str) -> Option<Value> {
        self.value(object).map(|(value, _)| value)
    }

    fn leaf(keep: bool) -> Self {
        Self { keep, fields: Vec::new() }
    }

    fn set<'a>(&mut self, mut path: impl Iterator<Item = &'a str>, keep: bool) {
        match path.next() {
            None => *self = Self::leaf(keep),
            // Nothing to do: an ancestor of this path is already included or excluded as requested.
            Some(_) if self.keep == keep => {}
            Some(key) => {
                let at = self.fields.iter().position(|(name, _)| name == key).unwrap_or(self.fields.len());
                if at == self.fields.len() {
                    self.fields.push((key.to_owned(), Self::leaf(!keep)));
                }
                self.fields[at].1.set(path, keep);
            }
        }
    }

    fn copy_value<'t>(&self, text: &'t str, out: &mut String) -> Option<&'t str> {
        if self.fields.is_empty() || !(text.starts_with('{') || text.starts_with("[{")) {
            let rest = skip(text)?;
            out.push_str(&text[..text.len() - rest.len()]);
            return Some(rest);
        }
        if text.starts_with('{') {
            return self.copy_object(text, out);
        }
        let mut rest = text;
        while let Some(item) = rest.strip_prefix(['[', ',']) {
            out.push_str(&rest[..1]);
            rest = self.copy_object(item, out)?;
        }
        out.push(']');
        rest.strip_prefix(']')
    }

    fn copy_object<'t>(&self, text: &'t str, out: &mut String) -> Option<&'t str> {
        let unlisted = Self::leaf(self.keep);
        out.push('{');
        let rest = each_field(text, |key, text| {
            let field =
                self.fields.iter().find(|(name, _)| name == key).map_or(&unlisted, |(_, field)| field);
            if !field.keep && field.fields.is_empty() {
                return skip(text);
            }
            let opening = if out.ends_with('{') { "\"" } else { ",\"" };
            out.extend([opening, key, "\":"]);
            field.copy_value(text, out)
        })?;
        out.push('}');
        Some(rest)
    }

    fn value<'t>(&self, text: &'t str) -> Option<(Value, &'t str)> {
        if text.starts_with('{') {
            return self.object(text);
        }
        if !text.starts_with("[{") {
            return parse(text);
        }
        let (mut items, mut rest) = (Vec::new(), text);
        while let Some(next) = rest.strip_prefix(['[', ',']) {
            let (item, after) = self.object(next)?;
            items.push(item);
            rest = after;
        }
        Some((Value::Array(items), rest.strip_prefix(']')?))
    }

    fn object<'t>(&self, text: &'t str) -> Option<(Value, &'t str)> {
        let mut map = Map::new();
        let rest = each_field(text, |key, text| {
            let field = self.fields.iter().find(|(name, _)| name == key).map(|(_, field)| field);
            let (value, rest) = match field {
                Some(field) if !field.fields.is_empty() => field.value(text)?,
                _ if field.unwrap_or(self).keep => parse(text)?,
                _ => return skip(text),
            };
            map.insert(key.to_owned(), value);
            Some(rest)
        })?;
        Some((Value::Object(map), rest))
    }
}

/// Parses `object`, skipping some second-level fields. `unparsed` returns the fields to skip under a
/// top-level key. `visit` receives the name and JSON text of each skipped field.
pub fn split(
    object: &str,
    unparsed: impl Fn(&str) -> &'static [&'static str],
    mut visit: impl FnMut(&'static str, &str),
) -> Option<Value> {
    let mut root = Map::new();
    each_field(object, |parent, text| {
        let names = unparsed(parent);
        if names.is_empty() {
            return parse_into(&mut root, parent, text);
        }
        let mut fields = Map::new();
        let rest = each_field(text, |key, text| {
            let Some(&name) = names.iter().find(|name| **name == key) else {
                return parse_into(&mut fields, key, text);
            };
            let rest = skip(text)?;
            visit(name, &text[..text.len() - rest.len()]);
            Some(rest)
        })?;
        root.insert(parent.to_owned(), Value::Object(fields));
        Some(rest)
    })?;
    Some(Value::Object(root))
}

/// Parses the JSON value at the start of `text`, inserts it into `map`, and returns the remaining text.
fn parse_into<'t>(map: &mut Map<String, Value>, key: &str, text: &'t str) -> Option<&'t str> {
    let (value, rest) = parse::<Value>(text)?;
    map.insert(key.to_owned(), value);
    Some(rest)
}

/// Returns the JSON text of the object's `metadata`, and passes the key and text of each of its fields to
/// `visit`.
pub fn metadata<'t>(object: &'t str, mut visit: impl FnMut(&'t str, &'t str)) -> Option<&'t str> {
    let text = seek_metadata(object)?;
    let rest = each_field(text, |key, text| {
        let rest = skip(text)?;
        visit(key, &text[..text.len() - rest.len()]);
        Some(rest)
    })?;
    Some(&text[..text.len() - rest.len()])
}

/// Returns the rest of `object`, starting at the value of `metadata`.
pub(crate) fn seek_metadata(object: &str) -> Option<&str> {
    let mut rest = object.strip_prefix('{')?;
    loop {
        let (key, text) = split_key(rest)?;
        if key == "metadata" {
            return Some(text);
        }
        rest = skip(text)?.strip_prefix(',')?;
    }
}

/// Iterates over the JSON object at the start of `text`. `consume` receives each key and the text starting at
/// its value, and must return the text after that value.
fn each_field<'t>(
    text: &'t str,
    mut consume: impl FnMut(&'t str, &'t str) -> Option<&'t str>,
) -> Option<&'t str> {
    let mut rest = text.strip_prefix('{')?;
    while !rest.starts_with('}') {
        let (key, value) = split_key(rest.strip_prefix(',').unwrap_or(rest))?;
        rest = consume(key, value)?;
    }
    rest.strip_prefix('}')
}

pub(crate) fn split_key(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix('"')?;
    let (key, rest) = text.split_at(memchr::memchr2(b'"', b'\\', text.as_bytes())?);
    Some((key, rest.strip_prefix("\":")?))
}

/// Parses the JSON value at the start of `text`, and returns it with the remaining text.
fn parse<'t, T: Deserialize<'t>>(text: &'t str) -> Option<(T, &'t str)> {
    let mut values = crate::json::trusted::Deserializer::from_str(text).into_iter::<T>();
    let value = values.next()?.ok()?;
    Some((value, text.get(values.byte_offset()..)?))
}

/// Skips the JSON value at the start of `text`, and returns the remaining text.
pub(crate) fn skip(text: &str) -> Option<&str> {
    match text.as_bytes().first()? {
        b'[' | b'{' => skip_list(text).or_else(|| skip_container(text)),
        _ => parse::<IgnoredAny>(text).map(|(_, rest)| rest),
    }
}

/// Skips a JSON array by jumping between brackets. This is fast because most of a pod's JSON is in arrays
/// with few brackets, such as `env` and `managedFields`. Returns `None` on an escaped backslash, which makes
/// `\"` ambiguous.
fn skip_list(text: &str) -> Option<&str> {
    if !text.starts_with('[') {
        return None;
    }
    let bytes = text.as_bytes();
    let (mut depth, mut from, mut in_string) = (0_usize, 0_usize, 0_u8);
    for at in memchr::memchr2_iter(b'[', b']', bytes) {
        let mut ambiguous = 0_u8;
        // This loop has no branches so that the compiler can vectorize it.
        for (&before, &byte) in bytes[from..at].iter().zip(&bytes[from + 1..]) {
            in_string ^= u8::from(before != b'\\') & u8::from(byte == b'"');
            ambiguous |= u8::from(before == b'\\') & u8::from(byte == b'\\');
        }
        from = at;
        match bytes[at] {
            _ if ambiguous != 0 => return None,
            _ if in_string != 0 => {}
            b'[' => depth += 1,
            _ if depth == 1 => return text.get(at + 1..),
            _ => depth -= 1,
        }
    }
    None
}

/// Skips a JSON object or array by counting its brackets. A parser is several times slower, because it
/// branches on every token.
fn skip_container(text: &str) -> Option<&str> {
    let mut depth = 1;
    brackets(text.strip_prefix(['{', '['])?.as_bytes()).enumerate().find_map(|(word, (opened, closed))| {
        // A word has at most eight closing brackets, so capping the depth only makes it fit in a byte.
        let ends = flags_of((depth.min(9) * ONES + opened) ^ closed, 0);
        if ends != 0 {
            return text.get(2 + 8 * word + ends.trailing_zeros() as usize / 8..);
        }
        depth = depth + (opened >> 56) - (closed >> 56);
        None
    })
}

/// Counts the opening and the closing brackets outside strings, in each eight bytes of `json`. Byte `n` of a
/// little-endian count covers the first `n + 1` of those bytes, so `count >> 56` is their total.
pub(crate) fn brackets(json: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    let (words, rest) = json.as_chunks::<8>();
    let last = std::iter::once_with(|| std::array::from_fn(|at| rest.get(at).copied().unwrap_or(b' ')));
    let (mut in_string, mut escapes) = (0_u64, 0_u64);
    words.iter().copied().chain(last).map(u64::from_le_bytes).map(move |word| {
        let carried = escapes >> 56;
        escapes = flags_of(word, b'\\') & !carried;
        // In a run of backslashes, every second one is escaped and starts no escape sequence.
        while let repeated @ 1.. = escapes & (escapes << 8) {
            escapes ^= 1 << repeated.trailing_zeros();
        }
        let quotes = flags_of(word, b'"') & !((escapes << 8) | carried);
        in_string = (quotes + (in_string >> 56)).wrapping_mul(ONES) & ONES;
        // Setting this bit turns square brackets into braces.
        let folded = word | (ONES * 0x20);
        let count = |brace: u8| (flags_of(folded, brace) & !in_string).wrapping_mul(ONES);
        (count(b'{'), count(b'}'))
    })
}

/// Returns a word whose bytes are 1 where `word` contains `byte`, and 0 elsewhere.
fn flags_of(word: u64, byte: u8) -> u64 {
    const LOW_BITS: u64 = ONES * 0x7f;
    let difference = word ^ (ONES * u64::from(byte));
    (!(((difference & LOW_BITS) + LOW_BITS) | difference) >> 7) & ONES
}

/// Returns the number of leading bytes that `a` and `b` share.
#[inline]
pub fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<32>().0.iter().zip(b.as_chunks::<32>().0);
    let mut at = 32 * blocks.take_while(|(a, b)| a == b).count();
    while let (Some(a), Some(b)) = (a[at..].first_chunk(), b[at..].first_chunk()) {
        match u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b) {
            0 => at += 8,
            difference => return at + difference.trailing_zeros() as usize / 8,
        }
    }
    at + a[at..].iter().zip(&b[at..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_skipped_container_ends_at_its_own_bracket() {
        let alphabet = ["[", "]", "\"", "\\", "\n", "é"];
        for number in 0..6_usize.pow(4) {
            let string: String = (0..4).map(|place| alphabet[number / 6_usize.pow(place) % 6]).collect();
            let text = format!("{},[]]", json!([string, [[], {"a": [string]}], "]"]));
            assert_eq!(skip(&text), Some(",[]]"), "{text}");
            assert_eq!(skip_list(&text).is_none(), string.contains('\\'), "{text}");
            let nested = (0..number % 20).fold(json!(string), |inner, _| json!({"}": inner}));
            let rest = &",[]]"[..number % 5];
            assert_eq!(skip_container(&format!("{}{rest}", json!({&string: nested}))), Some(rest));
        }
    }

    #[test]
    fn a_common_prefix_ends_at_the_first_difference() {
        for length in 0..100 {
            let mut other = [0; 100];
            other[length] = 1;
            assert_eq!(
                (common_prefix(&[0; 100], &other), common_prefix(&other, &other[..length])),
                (length, length)
            );
        }
    }

    #[test]
    fn filtered_text_has_only_the_selected_fields() {
        let text = r#"{"a":[{"b":1,"c":[2]},{"b":"]"}],"d":{"a":"{","b":[],"c":1},"e":null,"f":[]}"#;
        let selection = Selection::without(&[(&["a", "d", "e", "f"], &["b"])]);
        let expected = r#"{"a":[{"c":[2]},{}],"d":{"a":"{","c":1},"e":null,"f":[]}"#;
        assert_eq!(selection.filter(text).as_deref(), Some(expected));
        assert_eq!(Selection::only([["d", "c"]]).filter(text).as_deref(), Some(r#"{"d":{"c":1}}"#));
        assert_eq!(selection.filter(r#"{"a":[{}, {}]}"#), None);
    }

    #[test]
    fn only_selected_fields_are_parsed() {
        let text = r#"{"a":[{"b":1,"c":[2]},{}],"d":{"e":true,"f":"g"},"h":null}"#;
        let only = |paths: &[&str]| Selection::only(paths.iter().map(|path| path.split('.'))).parse(text);
        assert_eq!(only(&["a.b", "h.i", "j"]), Some(json!({"a": [{"b": 1}, {}], "h": null})));
        for paths in [["d", "d.e"], ["d.e", "d"], ["d.e", "d.f"]] {
            assert_eq!(only(&paths), Some(json!({"d": {"e": true, "f": "g"}})));
        }
        let expected = json!({"a": [{"b": 1, "c": [2]}, {}], "d": {"f": "g"}, "h": null});
        assert_eq!(Selection::except(&["d", "e"]).parse(text), Some(expected));
    }
}
