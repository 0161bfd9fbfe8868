//! Table columns of a resource. Pure functions render an object as a row, or as compact cells for sorting and
//! searching.

use api::Status;
use apiserver::frontend::{IncludeObject, Printer, printer};
use jiff::Timestamp;
use registry::Resource;
use serde_json::{Value, json};

use crate::limits;

/// Separates the cells in [`Cells::text`]. Search words never contain it.
const SEPARATOR: char = '\n';
/// Built-in columns other than `Age` that show an elapsed time.
const AGES: [&str; 3] = ["Last Seen", "First Seen", "Last Schedule"];

/// The table columns that the API server defines for a resource.
pub(super) struct Columns {
    printer: Printer,
    /// The `columnDefinitions` of a `Table`.
    pub(super) definitions: Value,
    roles: Vec<Role>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Name,
    Created,
    /// An elapsed time. Stored as a timestamp, because the text changes even if the object does not.
    Age,
    Text,
}

/// The sort key of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sort {
    /// By namespace and name, like list responses.
    Key,
    Name,
    /// By the value at this index in [`Cells::times`].
    Time(usize),
    /// By the cell at this index in [`Cells::text`].
    Text(usize),
}

/// The cells of one object, in a form that does not depend on the current time.
#[derive(Debug, Default)]
pub(super) struct Cells {
    pub(super) text: Box<str>,
    /// Unix timestamps in seconds, or 0 if unset.
    pub(super) times: Box<[i64]>,
}

impl Cells {
    pub(super) fn cell(&self, at: usize) -> &str {
        self.text.split(SEPARATOR).nth(at).unwrap_or_default()
    }

    /// Returns the memory used by these cells in an index.
    pub(super) fn bytes(&self) -> usize {
        limits::ENTRY_BYTES + self.text.len() + size_of_val(&*self.times)
    }
}

impl Columns {
    pub(super) fn of(resource: &Resource) -> Self {
        let printer = printer(resource, "");
        let definitions = printer.table(Vec::new(), Value::Null, "v1", true)["columnDefinitions"].take();
        let is_declared = !resource.columns.is_empty();
        let role = |column: &Value| match column["name"].as_str().unwrap_or_default() {
            "Name" if column["format"] == "name" => Role::Name,
            _ if is_declared && column["type"] == "date" => Role::Age,
            _ if is_declared => Role::Text,
            "Age" => Role::Created,
            name if AGES.contains(&name) => Role::Age,
            _ => Role::Text,
        };
        let roles = definitions.as_array().into_iter().flatten().map(role).collect();
        Self { printer, definitions, roles }
    }

    /// Parses the `sort` query parameter.
    pub(super) fn sort(&self, name: &str) -> Result<Sort, Status> {
        let Some(at) =
            self.definitions.as_array().and_then(|all| all.iter().position(|one| one["name"] == name))
        else {
            return match name {
                "" | "Namespace" => Ok(Sort::Key),
                "Name" => Ok(Sort::Name),
                _ => Err(Status::bad_request(format!("sort: there is no column {name:?}"))),
            };
        };
        let before = |roles: &[Role]| self.roles[..at].iter().filter(|role| roles.contains(role)).count();
        Ok(match self.roles[at] {
            Role::Name => Sort::Name,
            Role::Created | Role::Age => Sort::Time(before(&[Role::Created, Role::Age])),
            Role::Text => Sort::Text(before(&[Role::Text])),
        })
    }

    /// Renders an object as a response row.
    pub(super) fn row(&self, object: &Value, now: Timestamp) -> Value {
        let mut cells = self.print(object, now);
        for cell in &mut cells {
            if let Value::String(text) = cell
                && text.len() > limits::CELL_BYTES_MAX
            {
                *text = format!("{}…", truncate(text, limits::CELL_BYTES_MAX));
            }
        }
        let metadata = &object["metadata"];
        json!({
            "namespace": metadata["namespace"].as_str().unwrap_or_default(),
            "name": metadata["name"],
            "uid": metadata["uid"],
            "created": metadata["creationTimestamp"],
            "deleting": !metadata["deletionTimestamp"].is_null(),
            "cells": cells,
        })
    }

    /// Renders an object as index cells.
    pub(super) fn cells(&self, object: &Value, now: Timestamp) -> Cells {
        let (mut text, mut times) = (String::new(), Vec::new());
        for (cell, role) in self.print(object, now).into_iter().zip(&self.roles) {
            let cell = match cell {
                Value::String(cell) => cell,
                Value::Null => String::new(),
                other => other.to_string(),
            };
            match role {
                Role::Name => {}
                Role::Created => {
                    let created = object["metadata"]["creationTimestamp"].as_str().unwrap_or_default();
                    times.push(created.parse::<Timestamp>().map_or(0, Timestamp::as_second));
                }
                Role::Age => times.push(seconds(&cell).map_or(0, |age| now.as_second() - age)),
                Role::Text => {
                    text += &truncate(&cell, limits::INDEXED_CELL_BYTES_MAX).replace(SEPARATOR, " ");
                    text.push(SEPARATOR);
                }
            }
        }
        Cells { text: text.into(), times: times.into() }
    }

    fn print(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        match self.printer.row(object, IncludeObject::None, "v1", now)["cells"].take() {
            Value::Array(cells) => cells,
            _ => Vec::new(),
        }
    }
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Parses an age such as `2d3h` or `5m (x3 over 1h)` into seconds.
fn seconds(cell: &str) -> Option<i64> {
    let age = cell.split(' ').next().filter(|age| !age.is_empty())?;
    let part = |part: &str| {
        let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400), ('y', 365 * 86_400)];
        let (count, unit) =
            units.into_iter().find_map(|(name, unit)| Some((part.strip_suffix(name)?, unit)))?;
        Some(i64::from(count.parse::<u16>().ok()?) * unit)
    };
    age.split_inclusive(char::is_alphabetic).map(part).sum()
}

#[cfg(test)]
mod tests {
    use api::GroupVersionResource;
    use registry::Catalog;

    use super::*;

    #[test]
    fn cells_are_found_by_the_name_of_their_column() {
        let catalog = Catalog::builtin();
        let columns = Columns::of(catalog.get(&GroupVersionResource::new("", "v1", "pods")).unwrap());
        let pod = json!({
            "metadata": {"name": "a", "creationTimestamp": "1970-01-01T00:01:00Z"},
            "spec": {"nodeName": "two\nlines"},
            "status": {"phase": "Pending"},
        });
        let cells = columns.cells(&pod, Timestamp::from_second(1000).unwrap());
        let text = |name| match columns.sort(name).unwrap() {
            Sort::Text(at) => cells.cell(at),
            other => panic!("{name} is {other:?}"),
        };
        assert_eq!((text("Status"), text("Node")), ("Pending", "two lines"));
        assert_eq!((columns.sort("Age").unwrap(), &*cells.times), (Sort::Time(0), &[60][..]));
        assert!(columns.sort("Colour").is_err());
    }

    #[test]
    fn ages_are_parsed() {
        let read = ["45s", "2m5s", "1d2h", "5m (x3 over 1h)", "<unknown>", ""].map(seconds);
        assert_eq!(read, [Some(45), Some(125), Some(93_600), Some(300), None, None]);
    }
}
