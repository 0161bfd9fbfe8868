//! Partial parsing of stored objects. Parts that a write does not read are kept as text and written back
//! unchanged. `managedFields` account for half of a pod's size, and containers and volumes for most of the
//! rest.

use api::Status;
use serde_json::Value;

use crate::tree::{Unparsed, take};

/// Parses a stored object except for its `managedFields` and, where possible, the given fields of its spec.
pub(crate) fn split(json: &[u8], spec_fields: &'static [&'static str]) -> Result<(Value, Unparsed), Status> {
    let json = std::str::from_utf8(json).map_err(Status::internal)?;
    let names = |parent: &str| -> &'static [&'static str] {
        match parent {
            "metadata" => &["managedFields"],
            "spec" => spec_fields,
            _ => &[],
        }
    };
    let mut unparsed = Unparsed::default();
    let scanned = api::scan::split(json, names, |name, text| match name {
        "managedFields" => unparsed.managed_fields = (text != "null").then(|| text.to_owned()),
        _ => unparsed.spec.push((name, text.to_owned())),
    });
    if let Some(tree) = scanned {
        return Ok((super::without_nulls(tree), unparsed));
    }
    let mut tree: Value = api::json::trusted::from_str(json).map_err(Status::internal)?;
    let managed_fields = take(&mut tree, &["metadata", "managedFields"]).as_ref().map(api::json::canonical);
    Ok((super::without_nulls(tree), Unparsed { managed_fields, spec: Vec::new() }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;

    #[test]
    fn an_object_that_is_split_is_stored_as_the_same_bytes() {
        // The fast JSON scanner does not handle keys with escape sequences, so such a key causes the whole
        // spec to be parsed.
        for (key, unparsed_count) in [("b", 3), ("b\"", 0)] {
            let spec =
                json!({"a": ["]\\"], key: 1, "c": {"d": "}"}, "metadata": {"managedFields": 1}, "z": []});
            let object = json!({"kind": "Pod", "spec": spec, "managedFields": 2,
                "metadata": {"labels": {"managedFields": "x"}, "managedFields": [{"manager": "m"}], "name": "p"}});
            let stored = codec::encode(&object).unwrap();
            let (mut tree, mut unparsed) =
                split(&codec::wire(&stored, 7).unwrap(), &["z", "a", "c", "e"]).unwrap();
            assert!(tree["metadata"].get("managedFields").is_none());
            assert_eq!(unparsed.spec.len(), unparsed_count);
            assert_eq!(codec::encode_with(&tree, &unparsed).unwrap(), stored);
            unparsed.restore_spec(&mut tree).unwrap();
            assert_eq!(tree["spec"], spec);
        }
    }
}
