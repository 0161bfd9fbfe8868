//! The stored form of an object.
//!
//! | offset | bytes | meaning |
//! |---|---|---|
//! | 0 | 4 | `KTJ1`: JSON, first version of this layout |
//! | 4 | 4 | splice offset within the text, little endian |
//! | 8 | rest | the object as canonical JSON, without `metadata.resourceVersion` |
//!
//! Canonical JSON has `apiVersion`, `kind` and `metadata` first, all other keys sorted, and no whitespace.
//! The splice offset points just after the opening brace of `metadata`, where readers insert the resource
//! version.

use std::sync::Arc;

use api::{
    Status,
    json::{Canonical, sorted},
};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;

use super::{
    encryption::is_sealed,
    nulls::{WithNulls, with_spec_nulls},
    project,
};
use crate::{
    contract::{Encoded, Fields},
    limits,
    strategy::Selectable,
    tree::Unparsed,
};

const MAGIC: &[u8; 4] = b"KTJ1";
const HEADER: usize = 8;
const RESOURCE_VERSION: &str = "resourceVersion";
const MANAGED_FIELDS: &str = "managedFields";
const SPLICE_AFTER: &[u8] = b"\"metadata\":{";

/// An error decoding a stored value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The header is not recognized.
    #[error("unknown layout of a stored object")]
    Layout,
    /// The encrypted value was tampered with or moved from another key.
    #[error("the encrypted object was modified or moved from another key")]
    Forged,
    /// The value is not a valid JSON object.
    #[error("stored object: {0}")]
    Json(#[from] serde_json::Error),
    /// The object cannot be re-encoded after applying the current defaults.
    #[error("defaults of a stored object: {0}")]
    Complete(String),
}

/// Encodes an object for the store.
pub(crate) fn encode(object: &Value) -> Result<Bytes, Status> {
    encode_with(object, &Unparsed::default())
}

/// Encodes an object together with its unparsed parts.
pub(crate) fn encode_with(object: &Value, unparsed: &Unparsed) -> Result<Bytes, Status> {
    let fields = object.as_object().ok_or_else(|| Status::internal("an object must be a JSON object"))?;
    let managed_fields = unparsed.managed_fields.as_deref();
    let managed_bytes = managed_fields.map_or(0, str::len);
    let other_bytes = match unparsed.spec.iter().map(|(_, text)| text.len()).sum::<usize>() {
        0 => 2 * managed_bytes.min(8192),
        spec_bytes => spec_bytes + 2048,
    };
    let mut out = Vec::with_capacity(1024 + managed_bytes + other_bytes);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&[0; 4]);
    let mut splice = 0;
    out.push(b'{');
    for key in ["apiVersion", "kind"] {
        if let Some(value) = fields.get(key) {
            entry(&mut out, key, &Canonical(value))?;
        }
    }
    if let Some(Value::Object(metadata)) = fields.get("metadata") {
        separator(&mut out);
        out.extend_from_slice(b"\"metadata\":");
        splice = out.len() + 1 - HEADER;
        let parsed = sorted(metadata).filter(|(key, _)| key.as_str() != RESOURCE_VERSION);
        write_merged(&mut out, parsed, managed_fields.map(|text| (MANAGED_FIELDS, text)))?;
    }
    for (key, value) in WithNulls::new(object)
        .entries()
        .into_iter()
        .filter(|(key, _)| !matches!(*key, "apiVersion" | "kind" | "metadata"))
    {
        if key == "spec" && (object["spec"].is_object() || !unparsed.spec.is_empty()) {
            separator(&mut out);
            out.extend_from_slice(b"\"spec\":");
            let parsed = object["spec"].as_object().into_iter().flat_map(sorted);
            write_merged(&mut out, parsed, unparsed.spec.iter().map(|(name, text)| (*name, text.as_str())))?;
        } else {
            entry(&mut out, key, &value)?;
        }
    }
    out.push(b'}');
    if splice == 0 {
        return Err(Status::internal("an object must have metadata"));
    }
    if out.len() > limits::OBJECT_BYTES_MAX {
        let message = format!(
            "Request is too large: the object has {} bytes, limit is {}",
            out.len(),
            limits::OBJECT_BYTES_MAX
        );
        return Err(Status::failure(api::Reason::RequestEntityTooLarge, message));
    }
    // Every write passes here, after conversion and mutation have changed what the request contained.
    if api::json::repaired(&out[HEADER..]).is_some() {
        return Err(Status::bad_request("the object is nested too deeply or contains a reserved key"));
    }
    let offset = u32::try_from(splice).map_err(Status::internal)?;
    out[4..HEADER].copy_from_slice(&offset.to_le_bytes());
    Ok(out.into())
}

/// Writes an object from parsed and unparsed fields, both in key order. An unparsed field replaces a parsed
/// one of the same name.
fn write_merged<'a, 'b>(
    out: &mut Vec<u8>,
    parsed: impl Iterator<Item = (&'a String, &'a Value)>,
    unparsed: impl IntoIterator<Item = (&'static str, &'b str)>,
) -> Result<(), Status> {
    let mut parsed = parsed.peekable();
    out.push(b'{');
    for (name, text) in unparsed {
        while let Some((key, value)) = parsed.next_if(|(key, _)| key.as_str() <= name) {
            if key != name {
                entry(out, key, &Canonical(value))?;
            }
        }
        separator(out);
        for part in ["\"", name, "\":", text] {
            out.extend_from_slice(part.as_bytes());
        }
    }
    for (key, value) in parsed {
        entry(out, key, &Canonical(value))?;
    }
    out.push(b'}');
    Ok(())
}

fn separator(out: &mut Vec<u8>) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
}

fn entry(out: &mut Vec<u8>, key: &str, value: &impl Serialize) -> Result<(), Status> {
    separator(out);
    serde_json::to_writer(&mut *out, key).map_err(Status::internal)?;
    out.push(b':');
    serde_json::to_writer(&mut *out, value).map_err(Status::internal)
}

/// Converts a stored value to wire JSON by inserting the resource version.
pub(crate) fn wire(stored: &[u8], revision: i64) -> Result<Bytes, Error> {
    if is_sealed(stored) {
        return Err(Error::Forged);
    }
    let (header, text) = stored.split_at_checked(HEADER).ok_or(Error::Layout)?;
    // The store may hold an object that `encode` rejects. It must be readable so that it can be deleted.
    match api::json::repaired(text) {
        Some(repaired) => wire_of_encoded(&[header, &repaired].concat(), revision),
        None => wire_of_encoded(stored, revision),
    }
}

/// Like [`wire`], for the result of [`encode`], which needs no repair.
pub(crate) fn wire_of_encoded(stored: &[u8], revision: i64) -> Result<Bytes, Error> {
    let (header, text) = stored.split_at_checked(HEADER).ok_or(Error::Layout)?;
    let (magic, offset) = header.split_at(4);
    let offset = u32::from_le_bytes(offset.try_into().map_err(|_| Error::Layout)?) as usize;
    if magic != MAGIC || offset == 0 || offset >= text.len() {
        return Err(Error::Layout);
    }
    let completed = with_spec_nulls(&text[..offset], text);
    let text = completed.as_deref().unwrap_or(text);
    // A dry-run create has no resource version.
    if revision == 0 {
        return Ok(Bytes::copy_from_slice(text));
    }
    Ok(splice(&text[..offset], &text[offset..], revision))
}

fn splice(before: &[u8], after: &[u8], revision: i64) -> Bytes {
    let mut digits = itoa(revision);
    let mut out = Vec::with_capacity(before.len() + after.len() + digits.len() + 22);
    out.extend_from_slice(before);
    out.extend_from_slice(b"\"resourceVersion\":\"");
    out.append(&mut digits);
    out.push(b'"');
    if after.first() != Some(&b'}') {
        out.push(b',');
    }
    out.extend_from_slice(after);
    out.into()
}

fn itoa(revision: i64) -> Vec<u8> {
    revision.to_string().into_bytes()
}

/// Decodes a stored value into its wire JSON and commonly read fields.
pub(crate) fn decode(
    stored: &[u8],
    revision: i64,
    selectable: &Arc<[Selectable]>,
) -> Result<Arc<Encoded>, Error> {
    with_facts(wire(stored, revision)?, revision, selectable)
}

/// Like [`decode`], for bytes that are already wire JSON.
pub(crate) fn with_facts(
    json: Bytes,
    revision: i64,
    selectable: &Arc<[Selectable]>,
) -> Result<Arc<Encoded>, Error> {
    let facts = project::indexed_fields(&json, selectable)?;
    Ok(Arc::new(Encoded {
        json: json.into(),
        revision,
        namespace: facts.namespace,
        name: facts.name,
        uid: facts.uid,
        labels: facts.labels.into(),
        fields: Fields::new(Arc::clone(selectable), &facts.fields),
    }))
}

/// Returns a copy with a different resource version, for deletion events.
pub(crate) fn at_revision(object: &Encoded, revision: i64) -> Arc<Encoded> {
    let json = object.json.bytes();
    let json = replace_resource_version(&json, revision).unwrap_or(json);
    Arc::new(Encoded { revision, ..object.with_json(json.into()) })
}

/// Replaces the resource version. Wire JSON starts with `apiVersion` and `kind`, so the first `"metadata":{`
/// is the object's own, and the resource version follows it directly.
fn replace_resource_version(json: &[u8], revision: i64) -> Option<Bytes> {
    let start = json.windows(SPLICE_AFTER.len()).position(|w| w == SPLICE_AFTER)? + SPLICE_AFTER.len();
    let rest = json[start..].strip_prefix(b"\"resourceVersion\":\"")?;
    let end = rest.iter().position(|b| *b == b'"')?;
    let rest = &rest[end + 1..];
    Some(splice(&json[..start], rest.strip_prefix(b",").unwrap_or(rest), revision))
}

/// Whether the JSON starts with the given `apiVersion`.
pub(crate) fn has_api_version(json: &[u8], api_version: &str) -> bool {
    let rest = json.strip_prefix(b"{\"apiVersion\":\"");
    let rest = rest.and_then(|rest| rest.strip_prefix(api_version.as_bytes()));
    rest.is_some_and(|rest| rest.first() == Some(&b'"'))
}

/// Serializes an object that is not stored, such as a dry-run or conversion result.
pub(crate) fn unstored(object: &Value) -> Result<Bytes, Status> {
    serde_json::to_vec(&WithNulls::new(object)).map(Bytes::from).map_err(Status::internal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const NODE_NAME: &[Selectable] = &[Selectable::text("spec.nodeName", &["spec", "nodeName"])];

    #[test]
    fn the_resource_version_is_spliced_into_canonical_json() {
        let object = json!({"data": {"b": "1", "a": "\"metadata\":{"}, "kind": "ConfigMap", "apiVersion": "v1",
            "metadata": {"name": "x", "resourceVersion": "stale"}});
        let wire = wire(&encode(&object).unwrap(), 42).unwrap();
        assert_eq!(
            std::str::from_utf8(&wire).unwrap(),
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"resourceVersion":"42","name":"x"},"data":{"a":"\"metadata\":{","b":"1"}}"#
        );
    }

    #[test]
    fn facts_are_read_once_and_a_deletion_changes_only_the_resource_version() {
        let object = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
            "metadata": {"name": "p", "namespace": "d", "uid": "u", "labels": {"b": "2", "a": "1"}}});
        let encoded = decode(&encode(&object).unwrap(), 7, &NODE_NAME.into()).unwrap();
        assert_eq!(
            (encoded.namespace.as_str(), encoded.name.as_str(), encoded.uid.as_str()),
            ("d", "p", "u")
        );
        assert_eq!(*encoded.labels, [("a".to_owned(), "1".to_owned()), ("b".to_owned(), "2".to_owned())]);
        assert_eq!(encoded.fields.get("spec.nodeName"), Some("n1"));
        let gone = at_revision(&encoded, 9);
        let mut expected = encoded.tree().unwrap();
        expected["metadata"]["resourceVersion"] = json!("9");
        assert_eq!(gone.tree().unwrap(), expected);
    }

    #[test]
    fn nulls_in_a_spec_are_served_but_not_stored() {
        let object = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "x"}, "spec": {}});
        let stored = encode(&object).unwrap();
        assert!(stored.ends_with(br#""spec":{}}"#));
        assert!(wire(&stored, 7).unwrap().ends_with(br#""spec":{"limits":null}}"#));
    }

    #[test]
    fn an_object_that_cannot_be_parsed_again_is_not_stored() {
        let deep = (0..127).fold(json!(1), |inner, _| json!([inner]));
        for spec in [deep, json!({"$serde_json::private::RawValue": "1"})] {
            assert_eq!(encode(&json!({"metadata": {}, "spec": spec})).unwrap_err().code, 400);
        }
    }

    #[test]
    fn damaged_values_are_refused() {
        for damaged in
            [&b""[..], b"KTJ1", b"KTJ1\x00\x00\x00\x00{}", b"KTJ1\xff\xff\xff\xff{}", b"k8s\0\x01\0\0\0{}"]
        {
            assert!(wire(damaged, 1).is_err(), "{damaged:?}");
        }
    }
}
