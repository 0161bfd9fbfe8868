//! Server-side tables for `kubectl get`. Each kind declares its columns, and each cell is a function of the
//! object and the current time. Columns and formatting follow k8s.io/kubernetes pkg/printers/internalversion.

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

use std::sync::Arc;

use api::{
    Status, meta,
    scan::{self, Selection},
};
use jiff::Timestamp;
use registry::{Encoded, Json, Resource};
use serde_json::{Value, json};

pub use age::human_duration;

/// The input for computing a cell.
#[derive(Clone, Copy)]
pub struct Row<'a> {
    /// The object.
    pub object: &'a Value,
    /// The time at which the table is rendered.
    pub now: Timestamp,
}

/// A built-in table column.
#[derive(Clone, Copy)]
pub struct Column {
    /// The column heading.
    pub name: &'static str,
    /// The column type: `string`, `integer`, `boolean` or `date`.
    pub kind: &'static str,
    /// The column format. Set to `name` for the column that holds the object name.
    pub format: &'static str,
    /// Columns with priority 0 are always shown. Those with priority 1 are shown only with `-o wide`.
    pub priority: u8,
    /// A human-readable description.
    pub description: &'static str,
    /// Computes the cell value.
    pub cell: fn(Row<'_>) -> Value,
}

/// Defines a string column. As upstream, some of these hold numbers or booleans.
const fn text(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { name, kind: "string", format: "", priority: 0, description, cell }
}

/// Defines a string column shown only with `-o wide`.
const fn wide(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { priority: 1, ..text(name, description, cell) }
}

/// Defines an integer column.
const fn number(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { kind: "integer", ..text(name, description, cell) }
}

/// Defines a boolean column.
const fn boolean(name: &'static str, description: &'static str, cell: fn(Row<'_>) -> Value) -> Column {
    Column { kind: "boolean", ..text(name, description, cell) }
}

/// The Name column, which comes first in nearly every table.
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

/// The default columns for kinds that define none.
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

/// Table definitions, as API group, plural resource name and columns.
type Tables = &'static [(&'static str, &'static str, &'static [Column])];

/// How much of the object is included in its table row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IncludeObject {
    /// Only the metadata. This is the default.
    Metadata,
    /// The full object.
    Object,
    /// No object.
    None,
}

impl IncludeObject {
    /// Parses the `includeObject` query parameter. Returns 400 for unknown values.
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

/// Renders the table rows of one kind.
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

/// Returns the table printer for a resource. It uses the built-in columns or the CRD's printer columns, and
/// falls back to Name and Age.
pub fn printer(row: &Resource, subresource: &str) -> Printer {
    if subresource == "scale" && row.is_custom() {
        return Printer::custom(custom::scale_columns());
    }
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

    /// Appends a pod's table row, using cells cached per resource version. Returns `false` without writing if
    /// the cache cannot be used, in which case the caller must call [`Printer::write_row`].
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
        write_conditions(out, row.completion);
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

    /// Appends the JSON of [`Printer::row`] for a stored object, parsing only the fields that the row needs
    /// if possible.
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
            write_conditions(out, self.completion(&selected));
            out.extend_from_slice(br#","object":"#);
            if include == IncludeObject::Metadata {
                write_partial_object(out, metadata, meta_version);
            } else {
                out.extend_from_slice(b"null");
            }
            out.push(b'}');
            return Ok(());
        }
        let object: Value = api::json::trusted::from_slice(object)?;
        serde_json::to_writer(out, &self.row(&object, include, meta_version, now))
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match &self.columns {
            Columns::Builtin(columns) => columns.iter().map(|c| (c.cell)(Row { object, now })).collect(),
            Columns::Custom(columns) => columns.iter().map(|c| c.cell(Row { object, now })).collect(),
        }
    }

    /// Renders the row of one object.
    pub fn row(&self, object: &Value, include: IncludeObject, meta_version: &str, now: Timestamp) -> Value {
        let cells = self.cells(object, now);
        let mut row = match include {
            IncludeObject::None => json!({"cells": cells, "object": null}),
            IncludeObject::Object => json!({"cells": cells, "object": object}),
            IncludeObject::Metadata => {
                json!({"cells": cells, "object": meta::partial_object(object, meta_version)})
            }
        };
        if let Some(completion) = self.completion(object) {
            row["conditions"] = completion.conditions();
        }
        row
    }

    fn completion(&self, object: &Value) -> Option<pods::Completion> {
        pods::Completion::of(object).filter(|_| self.is_pods)
    }

    /// Builds a `Table` from rendered rows.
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

fn write_conditions(out: &mut Vec<u8>, completion: Option<pods::Completion>) {
    if let Some(completion) = completion {
        out.extend_from_slice(br#","conditions":"#);
        out.extend_from_slice(api::json::canonical(&completion.conditions()).as_bytes());
    }
}

/// Sorts a page of objects into the order of their rows. FlowSchemas are shown in the order in which they are
/// matched, and all other kinds in the order of the list.
pub(crate) fn sort_rows(row: &Resource, objects: &mut [Arc<Encoded>]) {
    if (row.group.as_str(), row.plural.as_str()) == (policy::FLOW, "flowschemas") {
        policy::sort_by_precedence(objects);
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
