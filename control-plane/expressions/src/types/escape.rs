//! Escaping of field names that are not valid CEL identifiers: `a-b` becomes `a__dash__b`, and `namespace`
//! becomes `__namespace__`.

use crate::syntax::is_reserved;

const ESCAPES: [(&str, &str); 4] = [("underscores", "__"), ("dot", "."), ("dash", "-"), ("slash", "/")];

/// Escapes a field name. Returns `None` if the field is not accessible from CEL.
pub(crate) fn escape(name: &str) -> Option<String> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'/');
    if name.is_empty() || name.as_bytes()[0].is_ascii_digit() || !name.bytes().all(allowed) {
        return None;
    }
    if is_reserved(name) {
        return Some(format!("__{name}__"));
    }
    let mut escaped = String::with_capacity(name.len());
    let mut rest = name;
    while !rest.is_empty() {
        let found = ESCAPES.iter().find(|(_, text)| rest.starts_with(text));
        let length = match found {
            Some((word, text)) => {
                escaped.extend(["__", word, "__"]);
                text.len()
            }
            None => {
                escaped.push_str(&rest[..1]);
                1
            }
        };
        rest = &rest[length..];
    }
    Some(escaped)
}

/// Recovers the original field name. Returns `None` for an invalid escape sequence.
pub(crate) fn unescape(escaped: &str) -> Option<String> {
    let mut name = String::with_capacity(escaped.len());
    let mut rest = escaped;
    while let Some(start) = rest.find("__") {
        let after = &rest[start + 2..];
        let length = after.find('_').unwrap_or(after.len());
        if length == 0 || !after[length..].starts_with("__") {
            // Underscores that do not start an escape sequence are literal.
            name.push_str(&rest[..=start]);
            rest = &rest[start + 1..];
            continue;
        }
        let word = &after[..length];
        name.push_str(&rest[..start]);
        rest = &after[length + 2..];
        match ESCAPES.iter().find(|(escape, _)| *escape == word) {
            Some((_, text)) => name.push_str(text),
            None if is_reserved(word) && word.len() + 4 == escaped.len() => name.push_str(word),
            None => return None,
        }
    }
    name.push_str(rest);
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_round_trip_through_escaping() {
        let cases = [
            ("name", "name"),
            ("a-b", "a__dash__b"),
            ("a.b/c", "a__dot__b__slash__c"),
            ("__a__", "__underscores__a__underscores__"),
            ("a_b", "a_b"),
            ("namespace", "__namespace__"),
            ("in", "__in__"),
            ("___", "__underscores___"),
        ];
        for (name, escaped) in cases {
            assert_eq!(escape(name).as_deref(), Some(escaped), "{name}");
            assert_eq!(unescape(escaped).as_deref(), Some(name), "{escaped}");
        }
        for name in ["", "1a", "a b", "k!", "é"] {
            assert_eq!(escape(name), None, "{name}");
        }
        assert_eq!(unescape("a__int__b"), None);
        assert_eq!(unescape("a__if__"), None);
    }
}
