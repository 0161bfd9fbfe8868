//! Cuts `metadata.managedFields` out of an encoded object. No informer keeps them, and decoding them costs as much as
//! the rest of a pod.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize, Deserializer as _,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;

/// The object with `null` in their place; as it is if it has none or cannot be read.
pub(super) fn cut(body: &[u8]) -> Cow<'_, [u8]> {
    let mut found = None;
    // The search stops after the metadata, which the parser reports as an error.
    let _ = serde_json::Deserializer::from_slice(body).deserialize_map(Search(&mut found));
    let Some(text) = found.map(RawValue::get) else { return Cow::Borrowed(body) };
    let start = text.as_ptr().addr() - body.as_ptr().addr();
    Cow::Owned([&body[..start], b"null".as_slice(), &body[start + text.len()..]].concat())
}

struct Search<'a, 'de>(&'a mut Option<&'de RawValue>);

#[derive(Deserialize)]
struct Metadata<'a> {
    #[serde(borrow, rename = "managedFields")]
    managed_fields: Option<&'a RawValue>,
}

impl<'de> Visitor<'de> for Search<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<&str>()? {
            if name == "metadata" {
                *self.0 = fields.next_value::<Metadata<'de>>()?.managed_fields;
                break;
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
        for same in [r#"{"metadata":{"name":"n"}}"#, r#"{"metadata":{"managedFields":["#, "[]", ""] {
            assert_eq!(cut(same), same);
        }
    }
}
