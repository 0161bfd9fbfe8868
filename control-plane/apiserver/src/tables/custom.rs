//! Table columns for custom resources, from the CRD's `additionalPrinterColumns`.

use registry::Resource;
use serde_json::{Value, json};

use super::{Row, cell};

/// Maximum number of JSONPath steps used to decide which fields to parse. This bounds recursion, because the
/// path comes from a CRD.
const SELECTION_DEPTH_MAX: usize = 8;
/// Maximum length of a cell. Each column can select the whole object.
const CELL_BYTES_MAX: usize = 16 << 10;

/// One declared column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    name: String,
    kind: String,
    format: String,
    description: String,
    priority: i64,
    path: Vec<Step>,
}

/// One step of a JSONPath.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Field(String),
    Index(usize),
    Each,
    Where(String, String),
}

/// Returns a custom resource's printer columns, or `None` if its CRD declares none.
pub fn columns(row: &Resource) -> Option<Vec<Column>> {
    let declared: Vec<Column> = row.columns.iter().filter_map(parse_column).collect();
    if declared.is_empty() {
        return None;
    }
    let name = Column {
        name: "Name".into(),
        kind: "string".into(),
        format: "name".into(),
        description: super::NAME.description.into(),
        priority: 0,
        path: vec![Step::Field("metadata".into()), Step::Field("name".into())],
    };
    Some(std::iter::once(name).chain(declared).collect())
}

fn parse_column(column: &Value) -> Option<Column> {
    let text = |field: &str| column.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    Some(Column {
        name: text("name"),
        kind: text("type"),
        format: text("format"),
        description: match text("description") {
            given if given.is_empty() => {
                format!("Custom resource definition column (in JSONPath format): {}", text("jsonPath"))
            }
            given => given,
        },
        priority: cell::number(column, "/priority"),
        path: parse(&text("jsonPath"))?,
    })
}

/// Parses a JSONPath subset: `.a.b[0].c`, `.a['b']`, `.a[*].b` and `.a[?(@.type=="x")].b`.
fn parse(path: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    let mut rest = path.trim();
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('.') {
            let mut separators = after.match_indices(['.', '[']).map(|(index, _)| index);
            let end = separators.find(|&index| !after[..index].ends_with('\\')).unwrap_or(after.len());
            if end > 0 {
                steps.push(Step::Field(after[..end].replace('\\', "")));
            }
            rest = &after[end..];
        } else {
            let after = rest.strip_prefix('[')?;
            let end = after.find(']')?;
            steps.push(bracket(&after[..end])?);
            rest = &after[end + 1..];
        }
    }
    Some(steps)
}

fn bracket(inside: &str) -> Option<Step> {
    if inside == "*" {
        return Some(Step::Each);
    }
    if let Some(condition) = inside.strip_prefix("?(@.").and_then(|c| c.strip_suffix(')')) {
        let (field, value) = condition.split_once("==")?;
        return Some(Step::Where(field.trim().to_owned(), value.trim().trim_matches(['"', '\'']).to_owned()));
    }
    if let Ok(index) = inside.parse() {
        return Some(Step::Index(index));
    }
    Some(Step::Field(inside.trim_matches(['"', '\'']).replace('\\', "")))
}

fn follow<'a>(value: &'a Value, path: &[Step]) -> Vec<&'a Value> {
    path.iter().fold(vec![value], |found, step| {
        found
            .into_iter()
            .flat_map(|v| match step {
                Step::Field(name) => v.get(name).into_iter().collect::<Vec<_>>(),
                Step::Index(index) => v.get(index).into_iter().collect(),
                Step::Each => v.as_array().into_iter().flatten().collect(),
                Step::Where(field, wanted) => {
                    let matches = |item: &&Value| cell::plain(item.get(field)) == *wanted;
                    v.as_array().into_iter().flatten().filter(matches).collect()
                }
            })
            .collect()
    })
}

impl Column {
    /// The column's path up to its first index or filter.
    pub(super) fn leading_fields(&self) -> impl Iterator<Item = &str> {
        self.path.iter().take(SELECTION_DEPTH_MAX).map_while(|step| match step {
            Step::Field(name) => Some(name.as_str()),
            Step::Index(_) | Step::Each | Step::Where(..) => None,
        })
    }

    /// Computes this column's cell for a row.
    pub fn cell(&self, row: Row<'_>) -> Value {
        let found = follow(row.object, &self.path);
        let Some(first) = found.first().filter(|v| !v.is_null()) else { return Value::Null };
        match self.kind.as_str() {
            "date" => match first.as_str() {
                Some(time) => cell::since(row, time).into(),
                None => Value::Null,
            },
            "integer" => first.as_i64().map_or(Value::Null, Value::from),
            "number" => first.as_f64().map_or(Value::Null, Value::from),
            "boolean" => first.as_bool().map_or(Value::Null, Value::from),
            _ => {
                let text = found.iter().map(|v| cell::plain(Some(v))).collect::<Vec<_>>().join(" ");
                text[..text.floor_char_boundary(CELL_BYTES_MAX)].into()
            }
        }
    }

    /// Returns the column's entry in `columnDefinitions`.
    pub fn definition(&self) -> Value {
        json!({
            "name": self.name,
            "type": self.kind,
            "format": self.format,
            "description": self.description,
            "priority": self.priority,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{Printer, tests::assert_same_row};

    #[test]
    fn custom_rows_from_text_equal_rows_from_the_tree() {
        let object = json!({"metadata": {"name": "a", "managedFields": [{"manager": "m"}]},
            "spec": {"a.b": 1.5, "list": [{"type": "X", "v": "]"}], "mixed": [{}, 1], "map": {"\"": 1, "k": 2}}});
        let paths = [
            ".",
            ".spec",
            ".spec['a.b']",
            ".spec.list.v",
            ".spec.list[*].v",
            ".spec.list[?(@.type=='X')].v",
            ".spec.mixed.v",
            ".spec.map.k",
            ".metadata.managedFields[0].manager",
            ".status.absent",
        ];
        for first in paths {
            for second in paths {
                let columns = [first, second].map(|path| parse_column(&json!({"jsonPath": path})).unwrap());
                assert_same_row(&Printer::custom(columns.into()), &object);
            }
        }
    }

    #[test]
    fn a_column_without_a_description_names_its_path() {
        assert!(parse_column(&json!({"jsonPath": ".spec"})).unwrap().description.ends_with(": .spec"));
    }

    #[test]
    fn a_long_cell_is_truncated() {
        let column = parse_column(&json!({"jsonPath": ".spec", "type": "string"})).unwrap();
        let object = json!({"spec": "é".repeat(CELL_BYTES_MAX)});
        let cell = column.cell(Row { object: &object, now: jiff::Timestamp::UNIX_EPOCH });
        assert_eq!(cell.as_str().unwrap().len(), CELL_BYTES_MAX);
    }

    #[test]
    fn json_paths_select_the_expected_values() {
        let object = json!({"spec": {"a.b": 1, "list": [{"type": "X", "v": "1"}, {"type": "Y", "v": "2"}]}});
        let reach = |path: &str| -> Vec<String> {
            follow(&object, &parse(path).unwrap()).into_iter().map(|v| cell::plain(Some(v))).collect()
        };
        assert_eq!(reach(".spec.list[0].v"), ["1"]);
        assert_eq!(reach(".spec.list[*].v"), ["1", "2"]);
        assert_eq!(reach(r#".spec.list[?(@.type=="Y")].v"#), ["2"]);
        assert_eq!(reach(".spec['a.b']"), ["1"]);
        assert_eq!(reach(r".spec.a\.b"), ["1"]);
        assert_eq!(reach(r".spec['a\.b']"), ["1"]);
        assert!(reach(".spec.none.x").is_empty());
    }
}
