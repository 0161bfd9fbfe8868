//! Keeps untrusted JSON text within the parser's depth limit.
//!
//! When `serde_json` builds a `Value`, it parses the string under a reserved key as another document, with a
//! fresh depth limit. Nested documents therefore overflow the stack, which aborts the process. This affects
//! every type that contains a `Value`, including all Kubernetes objects through their managed fields.

use std::{ops::Range, sync::LazyLock};

use memchr::{memchr2, memmem};
use serde::{
    Deserialize,
    de::{DeserializeOwned, Error as _},
};
use serde_json::Value;

use super::NUMBER_KEY;
use crate::scan;

const RAW_VALUE_KEY: &str = "$serde_json::private::RawValue";

/// Maximum nesting depth of a stored object. The parser accepts 127 levels, and a list or table adds up to
/// three.
const STORED_DEPTH_MAX: usize = 124;

/// Like [`serde_json::from_slice`], but rejects the keys that `serde_json` reserves. Use it for any text that
/// a user or another system controls, including JSON inside the strings of a stored object.
pub fn from_slice<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    check_text(json)?;
    serde_json::from_slice(json)
}

/// Like [`from_slice`], for a string.
pub fn from_str<'a, T: Deserialize<'a>>(json: &'a str) -> serde_json::Result<T> {
    check_text(json.as_bytes())?;
    serde_json::from_str(json)
}

/// Like [`serde_json::from_value`], but rejects reserved keys. Code that builds a tree can turn any string
/// into a key.
pub fn from_value<T: DeserializeOwned>(tree: Value) -> serde_json::Result<T> {
    check_tree(&tree)?;
    serde_json::from_value(tree)
}

/// Like [`from_value`], but borrows the tree.
pub fn from_tree<'a, T: Deserialize<'a>>(tree: &'a Value) -> serde_json::Result<T> {
    check_tree(tree)?;
    super::trusted::from_tree(tree)
}

/// Returns a copy of a well-formed document that is safe for any reader, or `None` if it is safe already.
/// Reserved keys get the prefix `_`, and containers that are nested too deeply become `null`.
pub fn repaired(json: &[u8]) -> Option<Vec<u8>> {
    let checks_keys = may_have_reserved_key(json);
    // Counting is vectorized, and spares small objects both scans.
    let brackets = memchr::memchr_iter(b'{', json).count() + memchr::memchr_iter(b'[', json).count();
    if !checks_keys && (brackets <= STORED_DEPTH_MAX || is_clearly_shallow(json)) {
        return None;
    }
    let (mut out, mut copied) = (Vec::new(), 0);
    let mut replace = |range: Range<usize>, text: &[u8]| {
        out.extend_from_slice(&json[copied..range.start]);
        out.extend_from_slice(text);
        copied = range.end;
    };
    let (mut depth, mut excess_start) = (0_usize, 0);
    for token in tokens(json) {
        match json[token.start] {
            b'{' | b'[' => {
                if depth == STORED_DEPTH_MAX {
                    excess_start = token.start;
                }
                depth += 1;
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                if depth == STORED_DEPTH_MAX {
                    replace(excess_start..token.end, b"null");
                }
            }
            _ if checks_keys && depth <= STORED_DEPTH_MAX && check_token(json, &token).is_err() => {
                replace(token.start..token.start + 1, b"\"_");
            }
            _ => {}
        }
    }
    (copied > 0).then(|| [out.as_slice(), &json[copied..]].concat())
}

/// Checks the depth of a well-formed document eight bytes at a time, which is many times faster than visiting
/// its tokens. Returns `false` if the document is nested too deeply or nearly so.
fn is_clearly_shallow(json: &[u8]) -> bool {
    let mut depth = 0_usize;
    scan::brackets(json).all(|(opened, closed)| {
        let highest = depth + (opened >> 56) as usize;
        depth = highest.saturating_sub((closed >> 56) as usize);
        highest <= STORED_DEPTH_MAX
    })
}

/// Rejects a key that `serde_json` reserves.
pub(crate) fn check_key(key: &str) -> serde_json::Result<()> {
    if key == RAW_VALUE_KEY || key == NUMBER_KEY {
        Err(serde_json::Error::custom(format!("the key {key:?} is reserved")))
    } else {
        Ok(())
    }
}

fn check_tree(tree: &Value) -> serde_json::Result<()> {
    match tree {
        Value::Array(items) => items.iter().try_for_each(check_tree),
        Value::Object(fields) => {
            fields.iter().try_for_each(|(key, value)| check_key(key).and_then(|()| check_tree(value)))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

fn check_text(json: &[u8]) -> serde_json::Result<()> {
    if !may_have_reserved_key(json) {
        return Ok(());
    }
    tokens(json).try_for_each(|token| check_token(json, &token))
}

/// The characters of the reserved keys can be escaped only as `\u00XX`.
fn may_have_reserved_key(json: &[u8]) -> bool {
    static FINDERS: LazyLock<[memmem::Finder<'static>; 2]> =
        LazyLock::new(|| ["$serde_json::", r"\u00"].map(memmem::Finder::new));
    FINDERS.iter().any(|finder| finder.find(json).is_some())
}

/// Rejects a token that is a reserved key. The same text is harmless as a value.
fn check_token(json: &[u8], token: &Range<usize>) -> serde_json::Result<()> {
    if token.len() > NUMBER_KEY.len()
        && json[token.end..].trim_ascii_start().starts_with(b":")
        && let Ok(key) = serde_json::from_slice::<String>(&json[token.clone()])
    {
        return check_key(&key);
    }
    Ok(())
}

/// Iterates over the positions of brackets and quoted strings, without recursion.
fn tokens(json: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let is_start = |byte: &u8| matches!(byte, b'"' | b'{' | b'}' | b'[' | b']');
        let start = end + json.get(end..)?.iter().position(is_start)?;
        end = start + 1;
        let mut is_in_string = json[start] == b'"';
        while is_in_string {
            end += memchr2(b'"', b'\\', json.get(end..)?)?;
            is_in_string = json[end] == b'\\';
            end += 1 + usize::from(is_in_string);
        }
        Some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reserved_keys_are_found_in_every_spelling_and_position() {
        let escaped = |(at, letter): (usize, char)| {
            format!("{}\\u{:04X}{}", &RAW_VALUE_KEY[..at], u32::from(letter), &RAW_VALUE_KEY[at + 1..])
        };
        for key in RAW_VALUE_KEY.char_indices().map(escaped).chain([RAW_VALUE_KEY.into(), NUMBER_KEY.into()])
        {
            for template in [r#"{"KEY":"1"}"#, "[{ \"KEY\" \t\r\n: \"1\"}]", r#"{"a\\":"\"[","KEY":"1"}"#] {
                let text = template.replace("KEY", &key);
                assert!(from_str::<Value>(&text).unwrap_err().to_string().contains("reserved"), "{text}");
                assert_eq!(
                    repaired(text.as_bytes()),
                    Some(template.replace("KEY", &format!("_{key}")).into())
                );
                assert!((0..=text.len()).all(|end| from_slice::<Value>(&text.as_bytes()[..end]).is_err()));
            }
        }
    }

    #[test]
    fn strings_may_contain_anything() {
        let value = json!([RAW_VALUE_KEY, json!({RAW_VALUE_KEY: "1"}).to_string(), "[".repeat(200)]);
        assert_eq!(from_str::<Value>(&value.to_string()).unwrap(), value);
        assert_eq!(repaired(value.to_string().as_bytes()), None);
    }

    #[test]
    fn excess_depth_is_cut_off() {
        let nested = |inner: &str| "[".repeat(STORED_DEPTH_MAX) + inner + &"]".repeat(STORED_DEPTH_MAX);
        assert_eq!(repaired(nested("1],[2").as_bytes()), None);
        let deep = nested(&format!("[[]],1,{}", json!({RAW_VALUE_KEY: "1"})));
        assert_eq!(repaired(deep.as_bytes()), Some(nested("null,1,null").into()));
    }

    #[test]
    fn the_fast_depth_check_ignores_brackets_in_strings_at_any_alignment() {
        let alphabet = ["[", "}", "\"", "\\", "\u{6e2}"];
        for number in 0..5_usize.pow(4) {
            let string: String = (0..4).map(|place| alphabet[number / 5_usize.pow(place) % 5]).collect();
            for padding in ["", " "] {
                let level = format!("[{},{padding}{{\"a\":", json!(string));
                let nested = |depth: usize| level.repeat(depth / 2) + "[]" + &"}]".repeat(depth / 2);
                assert!(is_clearly_shallow(format!("[{0},{0}]", nested(100)).as_bytes()), "{level}");
                assert!(!is_clearly_shallow(nested(STORED_DEPTH_MAX).as_bytes()), "{level}");
            }
        }
    }

    #[test]
    fn a_computed_patch_cannot_contain_a_reserved_key() {
        let patch = json!([{"op": "add", "path": "/a", "value": {RAW_VALUE_KEY: "1"}}]);
        assert!(crate::patch::json(&json!({}), &patch).unwrap_err().message.contains("reserved"));
    }

    #[test]
    fn a_constructed_tree_cannot_contain_a_reserved_key() {
        let tree = json!({"a": [{RAW_VALUE_KEY: "1"}]});
        assert!(from_tree::<Value>(&tree).is_err() && from_value::<Value>(tree).is_err());
        assert_eq!(from_value::<String>(RAW_VALUE_KEY.into()).unwrap(), RAW_VALUE_KEY);
    }
}
