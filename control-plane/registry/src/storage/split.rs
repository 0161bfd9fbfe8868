//! Parses an object but for its `metadata.managedFields`, which stay text. They are half of the tree of a pod, and most writes only
//! add a few fields to them.

use std::fmt;

use api::Status;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde_json::{Map, Value, value::RawValue};

/// The text of `metadata.managedFields`, apart from its object.
pub(crate) type ManagedFields = Option<Box<RawValue>>;

/// The tree of a stored object without `managedFields`, and those.
pub(crate) fn split(json: &[u8]) -> Result<(Value, ManagedFields), Status> {
    let mut text = serde_json::Deserializer::from_str(std::str::from_utf8(json).map_err(Status::internal)?);
    let mut found = None;
    let tree = Level { is_metadata: false, found: &mut found }.deserialize(&mut text);
    Ok((super::without_nulls(tree.map_err(Status::internal)?), found))
}

/// The object, or its metadata.
struct Level<'a> {
    is_metadata: bool,
    found: &'a mut ManagedFields,
}

impl<'de> DeserializeSeed<'de> for Level<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Level<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Value, M::Error> {
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            let value = match (self.is_metadata, key.as_str()) {
                (false, "metadata") => {
                    map.next_value_seed(Level { is_metadata: true, found: &mut *self.found })?
                }
                (true, "managedFields") => {
                    *self.found = map.next_value()?;
                    continue;
                }
                _ => map.next_value()?,
            };
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;

    #[test]
    fn an_object_that_is_split_is_stored_as_the_same_bytes() {
        let object = json!({"kind": "Pod", "spec": {"metadata": {"managedFields": 1}}, "managedFields": 2,
            "metadata": {"labels": {"managedFields": "x"}, "managedFields": [{"manager": "m"}], "name": "p"}});
        let stored = codec::encode(&object).unwrap();
        let (tree, managed) = split(&codec::wire(&stored, 7).unwrap()).unwrap();
        assert!(tree["metadata"].get("managedFields").is_none());
        assert_eq!(codec::encode_with(&tree, managed.as_deref()).unwrap(), stored);
    }
}
