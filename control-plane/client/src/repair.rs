//! Repairs stored objects that k8s-openapi cannot decode.
//!
//! Go decodes a missing time or a null list as its zero value, but k8s-openapi rejects them, so one condition
//! without `lastTransitionTime` would make the whole object undecodable. The schema table locates such values
//! for every kind.

use api::{
    GroupVersionKind,
    schema::{Format, Shape, Table, TypeId},
};
use jiff::Timestamp;
use serde_json::{Map, Value};

/// The zero value of Go's `time.Time`, in a form that both `Time` and `MicroTime` read.
const ZERO_TIME: &str = "0001-01-01T00:00:00.000000Z";

/// Returns the object with omitted zero values filled in, or `None` if its kind is not built in.
pub(crate) fn repaired(body: &[u8]) -> Option<Vec<u8>> {
    let mut object = api::schema::parse_json(body).ok()?.value;
    let kind = GroupVersionKind::from_api_version(object["apiVersion"].as_str()?, object["kind"].as_str()?);
    let table = Table::builtin();
    repair(table, table.kind(&kind)?, &mut object);
    serde_json::to_vec(&object).ok()
}

fn repair(table: &Table, ty: TypeId, value: &mut Value) {
    match (&table.get(ty).shape, value) {
        (Shape::Object { fields, .. }, Value::Object(map)) => {
            for field in fields {
                match map.get_mut(&field.name).filter(|value| !value.is_null()) {
                    Some(value) => repair(table, field.ty, value),
                    None if field.required && is_time(&table.get(field.ty).shape) => {
                        map.insert(field.name.clone(), ZERO_TIME.into());
                    }
                    None => {}
                }
            }
        }
        (Shape::Map { value: of, .. }, Value::Object(map)) => {
            map.values_mut().for_each(|value| repair(table, *of, value));
        }
        (Shape::List { item, .. }, Value::Array(list)) => {
            // Go ignores the `apiVersion` and `kind` of an embedded object, such as a claim template.
            let is_embedded = table.field(*item, "metadata").is_some();
            for value in list {
                if let Some(object) = value.as_object_mut().filter(|_| is_embedded) {
                    object.retain(|name, _| name != "apiVersion" && name != "kind");
                }
                repair(table, *item, value);
            }
        }
        (Shape::List { .. }, value @ Value::Null) => *value = Value::Array(Vec::new()),
        (Shape::Map { .. }, value @ Value::Null) => *value = Value::Object(Map::new()),
        (shape, value) if is_time(shape) => {
            let time = value.as_str().and_then(|text| text.parse::<Timestamp>().ok());
            *value = time.map_or_else(|| ZERO_TIME.into(), |time| time.to_string().into());
        }
        _ => {}
    }
}

fn is_time(shape: &Shape) -> bool {
    matches!(shape, Shape::String { format: Some(Format::Time | Format::MicroTime), .. })
}
