//! Renders an object in the requested shape: complete, metadata only, or as a table row.

use std::collections::BTreeMap;

use api::Status;
use jiff::Timestamp;
use registry::{Json, Resource};
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use super::negotiate::{Representation, Shape};
use crate::{
    context::Context,
    tables::{self, IncludeObject, Printer},
};

/// The JSON representation of a resource's objects for one request.
pub(super) enum Form {
    /// The unmodified object.
    Object,
    /// A list item of a built-in kind, which omits `apiVersion` and `kind`. Holds the prefix to strip from
    /// the stored JSON.
    Item(String),
    /// `PartialObjectMetadata` in the given `meta.k8s.io` version.
    Metadata(&'static str),
    /// A table row.
    Table(Rows),
}

/// Settings for rendering table rows.
pub(super) struct Rows {
    pub(super) printer: Printer,
    pub(super) include: IncludeObject,
    pub(super) meta_version: &'static str,
}

#[derive(Deserialize)]
struct OnlyMetadata<'a> {
    #[serde(borrow, default)]
    metadata: Option<&'a RawValue>,
}

impl Form {
    pub(super) fn new(context: &Context, row: &Resource, wanted: Representation) -> Result<Self, Status> {
        Ok(match wanted.shape {
            Shape::Object => Self::Object,
            Shape::PartialMetadata => Self::Metadata(wanted.meta_version),
            Shape::Table => Self::Table(Rows {
                printer: tables::printer(row, &context.what.subresource),
                include: IncludeObject::parse(context.query.get("includeObject").unwrap_or_default())?,
                meta_version: wanted.meta_version,
            }),
        })
    }

    /// Returns the JSON representation to use for list items. As in Kubernetes, custom resource items keep
    /// `apiVersion` and `kind`.
    pub(super) fn of_items(
        context: &Context,
        row: &Resource,
        wanted: Representation,
    ) -> Result<Self, Status> {
        Ok(match Self::new(context, row, wanted)? {
            Self::Object if !row.is_custom() => {
                Self::Item(format!(r#"{{"apiVersion":"{}","kind":"{}","#, row.api_version(), row.kind))
            }
            form => form,
        })
    }

    /// Like [`Form::put`], but copies straight from the watch cache where possible.
    pub(super) fn put_cached(&self, out: &mut Vec<u8>, object: &Json, now: Timestamp) -> Result<(), Status> {
        let is_written = match self {
            Self::Object => {
                object.append_to(out, 0..object.len());
                true
            }
            Self::Item(type_meta) => {
                let start = out.len();
                object.append_to(out, 0..type_meta.len());
                let has_prefix = &out[start..] == type_meta.as_bytes();
                out.truncate(start);
                if has_prefix {
                    out.push(b'{');
                    object.append_to(out, type_meta.len()..object.len());
                }
                has_prefix
            }
            Self::Metadata(_) => false,
            Self::Table(rows) => {
                rows.printer.write_cached_row(out, object, rows.include, rows.meta_version, now)
            }
        };
        if is_written { Ok(()) } else { self.put(out, &object.bytes(), now) }
    }

    /// Appends an object as a list item in this form.
    pub(super) fn put(&self, out: &mut Vec<u8>, object: &[u8], now: Timestamp) -> Result<(), Status> {
        match self {
            Self::Object => out.extend_from_slice(object),
            Self::Item(type_meta) => match object.strip_prefix(type_meta.as_bytes()) {
                Some(rest) => {
                    out.push(b'{');
                    out.extend_from_slice(rest);
                }
                // The object does not start with the expected `apiVersion` and `kind` prefix, so parse it to
                // remove those fields. Objects converted from another API version have a different field
                // order.
                None => {
                    let mut fields: BTreeMap<&str, &RawValue> =
                        api::json::trusted::from_slice(object).map_err(Status::internal)?;
                    fields.retain(|name, _| !matches!(*name, "apiVersion" | "kind"));
                    serde_json::to_writer(out, &fields).map_err(Status::internal)?;
                }
            },
            Self::Metadata(version) => {
                let head = r#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/"#;
                let metadata = metadata_text(object)?;
                for part in [head, version, r#"","metadata":"#, metadata, "}"] {
                    out.extend_from_slice(part.as_bytes());
                }
            }
            Self::Table(rows) => rows
                .printer
                .write_row(out, object, rows.include, rows.meta_version, now)
                .map_err(Status::internal)?,
        }
        Ok(())
    }
}

fn metadata_text(object: &[u8]) -> Result<&str, Status> {
    let object = std::str::from_utf8(object).map_err(Status::internal)?;
    if let Some(metadata) = api::scan::metadata(object, |_, _| {}) {
        return Ok(metadata);
    }
    let read: OnlyMetadata<'_> = api::json::trusted::from_str(object).map_err(Status::internal)?;
    Ok(read.metadata.map_or("{}", RawValue::get))
}

impl Rows {
    /// Builds a table with a single row.
    pub(super) fn table(&self, object: &[u8], with_columns: bool) -> Result<Value, Status> {
        let object: Value = api::json::trusted::from_slice(object).map_err(Status::internal)?;
        // The annotation that ends the initial events must reach the client.
        let ends_list = object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
        let include = if ends_list && self.include == IncludeObject::None {
            IncludeObject::Metadata
        } else {
            self.include
        };
        let row = self.printer.row(&object, include, self.meta_version, Timestamp::now());
        let version = object.pointer("/metadata/resourceVersion").cloned().unwrap_or_default();
        let metadata = json!({"resourceVersion": version});
        Ok(self.printer.table(vec![row], metadata, self.meta_version, with_columns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_items_omit_type_fields_in_any_position() {
        let form = Form::Item(r#"{"apiVersion":"v1","kind":"Pod","#.into());
        for object in [
            r#"{"apiVersion":"v1","kind":"Pod","a":{"kind":1}}"#,
            r#"{"a":{"kind":1},"apiVersion":"v1","kind":"Pod"}"#,
        ] {
            let mut out = Vec::new();
            form.put(&mut out, object.as_bytes(), Timestamp::UNIX_EPOCH).unwrap();
            form.put_cached(&mut out, &object.into(), Timestamp::UNIX_EPOCH).unwrap();
            assert_eq!(out, br#"{"a":{"kind":1}}"#.repeat(2));
        }
    }

    #[test]
    fn metadata_is_cut_out_of_the_text() {
        let mut out = Vec::new();
        let object = br#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p"},"spec":{"metadata":1}}"#;
        Form::Metadata("v1").put(&mut out, object, Timestamp::UNIX_EPOCH).unwrap();
        let expect =
            r#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{"name":"p"}}"#;
        assert_eq!(std::str::from_utf8(&out).unwrap(), expect);
    }
}
