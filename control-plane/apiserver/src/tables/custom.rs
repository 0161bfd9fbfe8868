//! Table columns for custom resources, from the CRD's `additionalPrinterColumns`.

use std::cmp::Ordering::{self, Equal, Greater, Less};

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
    /// A range of list items. Negative bounds count from the end.
    Slice(i64, Option<i64>),
    Each,
    /// A value and everything below it.
    Descendants,
    /// The list items that have a value at a path. It must also pass the comparison, if there is one.
    Where(Vec<Step>, Option<(&'static [Ordering], Value)>),
}

/// Returns a custom resource's printer columns, or `None` if its CRD declares none.
pub fn columns(row: &Resource) -> Option<Vec<Column>> {
    Some(with_name(&row.columns)).filter(|columns| columns.len() > 1)
}

/// Returns the columns of a custom resource's `scale` subresource.
pub fn scale_columns() -> Vec<Column> {
    let columns = [
        ("Desired", "integer", ".spec.replicas"),
        ("Available", "integer", ".status.replicas"),
        ("Age", "date", ".metadata.creationTimestamp"),
    ];
    with_name(&columns.map(|(name, of, path)| json!({"name": name, "type": of, "jsonPath": path})))
}

fn with_name(declared: &[Value]) -> Vec<Column> {
    let name = Column {
        name: "Name".into(),
        kind: "string".into(),
        format: "name".into(),
        description: super::NAME.description.into(),
        priority: 0,
        path: vec![Step::Field("metadata".into()), Step::Field("name".into())],
    };
    std::iter::once(name).chain(declared.iter().filter_map(parse_column)).collect()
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

/// Parses a JSONPath such as `.a.b[0].c`, `.a['b']`, `.a[-1:]`, `..b` or `.a[?(@.type=="x")].b`.
fn parse(path: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    let mut rest = path.trim();
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('.') {
            if after.starts_with('.') {
                // Each further descent would multiply the cost.
                if steps.contains(&Step::Descendants) {
                    return None;
                }
                steps.push(Step::Descendants);
            }
            let mut separators = after.match_indices(['.', '[']).map(|(index, _)| index);
            let end = separators.find(|&index| !after[..index].ends_with('\\')).unwrap_or(after.len());
            if &after[..end] == "*" {
                steps.push(Step::Each);
            } else if end > 0 {
                steps.push(Step::Field(after[..end].replace('\\', "")));
            }
            rest = &after[end..];
        } else {
            let after = rest.strip_prefix('[')?;
            let end = if after.starts_with("?(") { after.find(")]")? + 1 } else { after.find(']')? };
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
    if let Some(condition) = inside.strip_prefix("?(").and_then(|c| c.strip_suffix(')')) {
        return filter(condition.trim().strip_prefix('@')?);
    }
    // A cell shows only the first result, so the first member of a union is enough.
    let inside = inside.split(',').next()?.trim();
    if let Ok(index) = inside.parse::<i64>() {
        return Some(Step::Slice(index, index.checked_add(1).filter(|end| *end != 0)));
    }
    if !inside.starts_with(['"', '\'']) && inside.contains(':') {
        let mut bounds = inside.split(':').map(|bound| bound.parse::<i64>().ok());
        return Some(Step::Slice(bounds.next()?.unwrap_or(0), bounds.next()?));
    }
    Some(Step::Field(inside.trim_matches(['"', '\'']).replace('\\', "")))
}

fn filter(condition: &str) -> Option<Step> {
    const OPERATORS: [(&str, &[Ordering]); 6] = [
        ("==", &[Equal]),
        ("!=", &[Less, Greater]),
        ("<=", &[Less, Equal]),
        (">=", &[Greater, Equal]),
        ("<", &[Less]),
        (">", &[Greater]),
    ];
    let (path, rest) = condition.split_at(condition.find(['=', '!', '<', '>']).unwrap_or(condition.len()));
    let path = parse(path).filter(|steps| !steps.contains(&Step::Descendants))?;
    if rest.is_empty() {
        return Some(Step::Where(path, None));
    }
    let (operator, passing) = OPERATORS.into_iter().find(|(operator, _)| rest.starts_with(*operator))?;
    let literal = rest[operator.len()..].trim();
    let text = || Value::from(literal.trim_matches(['"', '\'']));
    Some(Step::Where(
        path,
        Some((passing, api::json::from_slice(literal.as_bytes()).unwrap_or_else(|_| text()))),
    ))
}

fn follow<'a>(value: &'a Value, path: &[Step]) -> Vec<&'a Value> {
    path.iter().fold(vec![value], |found, step| found.into_iter().flat_map(|one| step.select(one)).collect())
}

impl Step {
    fn select<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let list = value.as_array().map_or(&[][..], Vec::as_slice);
        match self {
            Self::Field(name) => value.get(name).into_iter().collect(),
            Self::Slice(start, end) => {
                let place = |at: i64| usize::try_from(if at < 0 { at + list.len() as i64 } else { at }).ok();
                let range = place(*start).zip(end.map_or(Some(list.len()), place));
                range.and_then(|(start, end)| list.get(start..end)).into_iter().flatten().collect()
            }
            Self::Each => {
                list.iter().chain(value.as_object().into_iter().flat_map(|map| map.values())).collect()
            }
            Self::Descendants => {
                let below = Self::Each.select(value).into_iter().flat_map(|child| self.select(child));
                std::iter::once(value).chain(below).collect()
            }
            Self::Where(path, comparison) => {
                let passes = |found: &Value| {
                    comparison.as_ref().is_none_or(|(passing, literal)| {
                        compare(found, literal).is_some_and(|order| passing.contains(&order))
                    })
                };
                list.iter().filter(|item| follow(item, path).into_iter().any(passes)).collect()
            }
        }
    }
}

fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

impl Column {
    /// The column's path up to its first index or filter.
    pub(super) fn leading_fields(&self) -> impl Iterator<Item = &str> {
        self.path.iter().take(SELECTION_DEPTH_MAX).map_while(|step| match step {
            Step::Field(name) => Some(name.as_str()),
            Step::Slice(..) | Step::Descendants | Step::Each | Step::Where(..) => None,
        })
    }

    /// Computes this column's cell for a row.
    pub fn cell(&self, row: Row<'_>) -> Value {
        let found = follow(row.object, &self.path);
        let Some(first) = found.first().filter(|v| !v.is_null()) else { return Value::Null };
        match self.kind.as_str() {
            "date" => match first.as_str() {
                Some(time) if !time.is_empty() && time.parse::<jiff::Timestamp>().is_err() => {
                    "<invalid>".into()
                }
                Some(time) => cell::since(row, time).into(),
                None => Value::Null,
            },
            "integer" => {
                first.as_i64().or(first.as_f64().map(|number| number as i64)).map_or(Value::Null, Value::from)
            }
            "number" => first.as_f64().map_or(Value::Null, Value::from),
            "boolean" => first.as_bool().map_or(Value::Null, Value::from),
            _ => {
                let text = cell::plain(Some(first));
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
        for path in
            [".spec.list[-1].v", ".spec.list[-1:].v", ".spec.list[1,0].v", ".spec.list[?(@.type != 'X')].v"]
        {
            assert_eq!(reach(path), ["2"], "{path}");
        }
        for path in ["..v", ".spec.*[*].v", ".spec.list[?(@.type)].v"] {
            assert_eq!(reach(path), ["1", "2"], "{path}");
        }
        assert!(reach(".spec.none.x").is_empty());
    }

    #[test]
    fn a_cell_shows_the_first_result_in_the_type_of_its_column() {
        let object = json!({"all": [{"a": {"n": 1.5}, "v": "x"}, {"a": {"n": 2}, "v": "y"}]});
        for (kind, path, expected) in [
            ("string", ".all[*].v", json!("x")),
            ("string", ".all[?(@.a.n>=2)].v", json!("y")),
            ("integer", ".all[0].a.n", json!(1)),
            ("date", ".all[0].v", json!("<invalid>")),
        ] {
            let column = parse_column(&json!({"jsonPath": path, "type": kind})).unwrap();
            assert_eq!(column.cell(Row { object: &object, now: jiff::Timestamp::UNIX_EPOCH }), expected);
        }
        assert_eq!(scale_columns()[3].name, "Age");
    }
}
