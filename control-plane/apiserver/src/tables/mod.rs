//! Tables: the rows `kubectl get` prints. Which columns a kind has is data; what stands in a cell is a function of
//! the object and the time. Columns and wording are those of k8s.io/kubernetes pkg/printers/internalversion.

mod age;
mod cell;
mod cluster;
mod config;
mod custom;
mod network;
mod pods;
mod policy;
mod storage;
mod workloads;

use api::{
    Status, meta,
    scan::{self, Selection},
};
use jiff::Timestamp;
use registry::{Json, Resource};
use serde_json::{Value, json};

pub use age::human_duration;

/// What a cell is computed from.
#[derive(Clone, Copy)]
pub struct Row<'a> {
    /// The object.
    pub object: &'a Value,
    /// When the table is made.
    pub now: Timestamp,
}

/// One column.
#[derive(Clone, Copy)]
pub struct Column {
    /// Heading.
    pub name: &'static str,
    /// `string`, `integer`, `boolean` or `date`.
    pub kind: &'static str,
    /// `name` for the column that names the object.
    pub format: &'static str,
    /// 0 is always shown, 1 only with `-o wide`.
    pub priority: u8,
    /// For people.
    pub description: &'static str,
    /// What stands in it.
    pub cell: fn(Row<'_>) -> Value,
}

/// A column of text.
const fn text(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { name, kind: "string", format: "", priority: 0, description, cell }
}

/// A column of text that only `-o wide` shows.
const fn wide(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { priority: 1, ..text(name, description, cell) }
}

/// A column of whole numbers.
const fn number(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { kind: "integer", ..text(name, description, cell) }
}

/// A column of yes and no.
const fn boolean(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { kind: "boolean", ..text(name, description, cell) }
}

/// The name, first in nearly every table.
const NAME: Column = Column {
    name: "Name",
    kind: "string",
    format: "name",
    priority: 0,
    description: "Name must be unique within a namespace. Is required when creating resources, although some resources may allow a client to request the generation of an appropriate name automatically. Name is primarily intended for creation idempotence and configuration definition. Cannot be updated.",
    cell: cell::name,
};

/// Time since creation.
const AGE: Column = text(
    "Age",
    "CreationTimestamp is a timestamp representing the server time when this object was created. It is not guaranteed to be set in happens-before order across separate operations. Clients may not set this value. It is represented in RFC3339 form and is in UTC.",
    cell::age,
);

/// Time of creation.
const CREATED_AT: Column = Column {
    name: "Created At",
    kind: "date",
    format: "",
    priority: 0,
    description: "When the object was created.",
    cell: cell::created_at,
};

/// Columns of kinds that have none of their own.
const DEFAULT: &[Column] = &[NAME, AGE];

fn builtin(group: &str, plural: &str) -> Option<&'static [Column]> {
    [
        workloads::TABLES,
        pods::TABLES,
        network::TABLES,
        config::TABLES,
        storage::TABLES,
        policy::TABLES,
        cluster::TABLES,
    ]
    .into_iter()
    .flatten()
    .find(|(of_group, of_plural, _)| *of_group == group && *of_plural == plural)
    .map(|(_, _, columns)| *columns)
}

/// Group, plural and columns.
type Tables = &'static [(&'static str, &'static str, &'static [Column])];

/// How much of the object comes with its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IncludeObject {
    /// Its metadata; the default.
    Metadata,
    /// All of it.
    Object,
    /// Nothing.
    None,
}

impl IncludeObject {
    /// Reads the parameter `includeObject`.
    pub fn parse(text: &str) -> Result<Self, Status> {
        match text {
            "" | "Metadata" => Ok(Self::Metadata),
            "Object" => Ok(Self::Object),
            "None" => Ok(Self::None),
            other => Err(Status::bad_request(format!(
                "Unable to convert to Table as requested: includeObject: Invalid value: {other:?}: must be 'Metadata', 'Object', 'None', or empty"
            ))),
        }
    }
}

/// Makes the rows of one kind.
pub struct Printer {
    columns: Columns,
    /// The fields that the columns read.
    selection: Selection,
    is_pods: bool,
}

enum Columns {
    Builtin(&'static [Column]),
    Custom(Vec<custom::Column>),
}

/// The printer of a resource: built-in columns, those of a CustomResourceDefinition, or name and age.
pub fn printer(row: &Resource, subresource: &str) -> Printer {
    if subresource == "scale" {
        return Printer::builtin(workloads::SCALE, "", subresource);
    }
    match builtin(&row.group, &row.plural) {
        Some(columns) => Printer::builtin(columns, &row.group, &row.plural),
        None => custom::columns(row)
            .map_or_else(|| Printer::builtin(DEFAULT, &row.group, &row.plural), Printer::custom),
    }
}

impl Printer {
    fn builtin(columns: &'static [Column], group: &str, plural: &str) -> Self {
        let is_pods = (group, plural) == ("", "pods");
        let selection = match is_pods {
            true => Selection::only(pods::FIELDS.iter().map(|path| path.split('.'))),
            false => Selection::except(&["metadata", "managedFields"]),
        };
        Self { columns: Columns::Builtin(columns), selection, is_pods }
    }

    fn custom(columns: Vec<custom::Column>) -> Self {
        let selection = Selection::only(columns.iter().map(custom::Column::leading_fields));
        Self { columns: Columns::Custom(columns), selection, is_pods: false }
    }

    /// Appends the row of a pod from cells that are computed once per version. Returns `false` if the caller must use
    /// [`Printer::write_row`] instead.
    pub(crate) fn write_cached_row(
        &self,
        out: &mut Vec<u8>,
        object: &Json,
        include: IncludeObject,
        meta_version: &str,
        now: Timestamp,
    ) -> bool {
        if !self.is_pods {
            return false;
        }
        let Some(Some(row)) = object.summary(|text| pods::CachedRow::new(text, &self.selection)) else {
            return false;
        };
        out.extend_from_slice(br#"{"cells":"#);
        row.write_cells(out, now);
        out.extend_from_slice(br#","object":"#);
        match include {
            IncludeObject::None => out.extend_from_slice(b"null"),
            IncludeObject::Object => object.append_to(out, 0..object.len()),
            IncludeObject::Metadata => {
                begin_partial_object(out, meta_version);
                object.append_to(out, row.metadata.clone());
                out.push(b'}');
            }
        }
        out.push(b'}');
        true
    }

    /// Appends the JSON of [`Printer::row`] for a stored object, parsing only the fields that the row needs if possible.
    pub(crate) fn write_row(
        &self,
        out: &mut Vec<u8>,
        object: &[u8],
        include: IncludeObject,
        meta_version: &str,
        now: Timestamp,
    ) -> serde_json::Result<()> {
        let mut metadata = Vec::new();
        if include != IncludeObject::Object
            && let Ok(object) = std::str::from_utf8(object)
            && scan::metadata(object, |key, value| metadata.push((key, value))).is_some()
            && let Some(selected) = self.selection.parse(object)
        {
            out.extend_from_slice(br#"{"cells":"#);
            serde_json::to_writer(&mut *out, &self.cells(&selected, now))?;
            out.extend_from_slice(br#","object":"#);
            if include == IncludeObject::Metadata {
                write_partial_object(out, metadata, meta_version);
            } else {
                out.extend_from_slice(b"null");
            }
            out.push(b'}');
            return Ok(());
        }
        let object: Value = serde_json::from_slice(object)?;
        serde_json::to_writer(out, &self.row(&object, include, meta_version, now))
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match &self.columns {
            Columns::Builtin(columns) => columns.iter().map(|c| (c.cell)(Row { object, now })).collect(),
            Columns::Custom(columns) => columns.iter().map(|c| c.cell(Row { object, now })).collect(),
        }
    }

    /// One row.
    pub fn row(&self, object: &Value, include: IncludeObject, meta_version: &str, now: Timestamp) -> Value {
        let cells = self.cells(object, now);
        match include {
            IncludeObject::None => json!({"cells": cells, "object": null}),
            IncludeObject::Object => json!({"cells": cells, "object": object}),
            IncludeObject::Metadata => {
                json!({"cells": cells, "object": meta::partial_object(object, meta_version)})
            }
        }
    }

    /// A table around rows.
    pub fn table(&self, rows: Vec<Value>, metadata: Value, meta_version: &str, with_columns: bool) -> Value {
        let columns = match (&self.columns, with_columns) {
            (_, false) => Value::Null,
            (Columns::Builtin(columns), true) => columns.iter().map(definition).collect(),
            (Columns::Custom(columns), true) => columns.iter().map(custom::Column::definition).collect(),
        };
        json!({
            "kind": "Table",
            "apiVersion": format!("meta.k8s.io/{meta_version}"),
            "metadata": metadata,
            "columnDefinitions": columns,
            "rows": rows,
        })
    }
}

/// Appends a `PartialObjectMetadata` with sorted keys, given the key and JSON text of each metadata field.
fn write_partial_object(out: &mut Vec<u8>, mut metadata: Vec<(&str, &str)>, meta_version: &str) {
    metadata.sort_unstable();
    begin_partial_object(out, meta_version);
    out.push(b'{');
    for (at, (key, value)) in metadata.into_iter().enumerate() {
        for part in [if at == 0 { "\"" } else { ",\"" }, key, "\":", value] {
            out.extend_from_slice(part.as_bytes());
        }
    }
    out.extend_from_slice(b"}}");
}

fn begin_partial_object(out: &mut Vec<u8>, meta_version: &str) {
    out.extend_from_slice(br#"{"apiVersion":"meta.k8s.io/"#);
    out.extend_from_slice(meta_version.as_bytes());
    out.extend_from_slice(br#"","kind":"PartialObjectMetadata","metadata":"#);
}

fn definition(column: &Column) -> Value {
    json!({
        "name": column.name,
        "type": column.kind,
        "format": column.format,
        "description": column.description,
        "priority": column.priority,
    })
}

#[cfg(test)]
mod tests;
