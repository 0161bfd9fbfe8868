//! Strips `metadata.managedFields` from an encoded object. Informers do not keep them, and decoding them
//! costs as much as the rest of a pod.

use std::{borrow::Cow, fmt, ops::Range};

use serde::{
    Deserialize as _, Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;

/// Replaces `managedFields` with `null`. Returns the body unchanged if the field is absent or the body is
/// malformed.
pub(crate) fn cut(body: &[u8]) -> Cow<'_, [u8]> {
    let Some(range) = std::str::from_utf8(body).ok().and_then(find) else { return Cow::Borrowed(body) };
    Cow::Owned([&body[..range.start], b"null".as_slice(), &body[range.end..]].concat())
}

fn find(text: &str) -> Option<Range<usize>> {
    let offset = |part: &str| part.as_ptr().addr() - text.as_ptr().addr();
    let mut key = None;
    // Ignore the result: the search stops early when it finds the key, and the parser reports that as an
    // error.
    let _ = Search { is_metadata: false, key: &mut key }
        .deserialize(&mut api::json::trusted::Deserializer::from_str(text));
    let key = key?;
    let rest = text[offset(key) + key.len()..].strip_prefix('"')?.trim_start().strip_prefix(':')?;
    let value = match flat_list(rest) {
        Some(list) => list,
        None => <&RawValue>::deserialize(&mut api::json::trusted::Deserializer::from_str(rest)).ok()?.get(),
    };
    Some(offset(value)..offset(value) + value.len())
}

/// Fast path that returns the JSON list at the start of `text` without parsing it. Succeeds only if the list
/// contains no other square bracket and is followed by the `name` key, which is how Kontiki's server writes
/// it. The matched `],"name"` cannot start inside a string, because in valid JSON a letter never follows a
/// closing quote.
fn flat_list(text: &str) -> Option<&str> {
    let (inside, after) = text.strip_prefix('[')?.split_once(']')?;
    (after.starts_with(r#","name""#) && !inside.contains('[')).then(|| &text[..inside.len() + 2])
}

/// Looks for the key `managedFields`, in the object or in its metadata.
struct Search<'a, 'de> {
    is_metadata: bool,
    key: &'a mut Option<&'de str>,
}

impl<'de> DeserializeSeed<'de> for Search<'_, 'de> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Search<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<&'de str>()? {
            match (self.is_metadata, name) {
                (false, "metadata") => {
                    return fields.next_value_seed(Search { is_metadata: true, key: self.key });
                }
                (true, "managedFields") => {
                    *self.key = Some(name);
                    break;
                }
                _ => {}
            }
            fields.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_managed_fields_of_the_object_itself_are_cut() {
        let cut = |body: &str| String::from_utf8(super::cut(body.as_bytes()).into_owned()).unwrap();
        assert_eq!(
            cut(
                r#"{"data":{"metadata":{"managedFields":[1]}},"metadata":{"managedFields": [{"a":"]"}],"name":"n"},"z":1}"#
            ),
            r#"{"data":{"metadata":{"managedFields":[1]}},"metadata":{"managedFields": null,"name":"n"},"z":1}"#
        );
        for list in
            ["[]", r#"[{"f:a":{}}]"#, r#"[{"],\"name\"":{}}]"#, r#"[{"],":{}}]"#, r#"[{"a":[],"name":"x"}]"#]
        {
            let object = |list: &str| format!(r#"{{"metadata":{{"managedFields":{list},"name":"n"}}}}"#);
            assert_eq!(cut(&object(list)), object("null"));
        }
        for same in [r#"{"metadata":{"name":"n"}}"#, r#"{"metadata":{"managedFields":["#, "[]", ""] {
            assert_eq!(cut(same), same);
        }
    }
}
