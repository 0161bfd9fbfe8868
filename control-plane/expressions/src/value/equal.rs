//! Value equality. Element order is ignored for lists of type `set` and `map`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::{Failure, Key, List, Map, Meter, Value, compare};
use crate::types::{ListKind, escape};

/// Whether two values are equal. Values of different types never are, except for numbers.
pub(crate) fn equal<'a>(left: &Value<'a>, right: &Value<'a>, meter: &mut Meter) -> Result<bool, Failure> {
    meter.work(8)?;
    Ok(match (left, right) {
        (Value::Null, Value::Null) => true,
        (Value::String(a), Value::String(b)) => {
            meter.work(a.len().min(b.len()))?;
            a == b
        }
        (Value::Bytes(a), Value::Bytes(b)) => {
            meter.work(a.len().min(b.len()))?;
            a == b
        }
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::Duration(a), Value::Duration(b)) => a == b,
        (Value::Timestamp(a), Value::Timestamp(b)) => a.cmp(b) == Ordering::Equal,
        (Value::Type(a), Value::Type(b)) => a == b,
        (Value::List(a), Value::List(b)) => return lists(a, b, meter),
        (Value::Map(a), Value::Map(b)) => return maps(a, b, meter),
        (Value::Optional(None), Value::Optional(None)) => true,
        (Value::Optional(Some(a)), Value::Optional(Some(b))) => return equal(&a.value, &b.value, meter),
        (Value::Opaque(a), Value::Opaque(b)) => a == b,
        (Value::Preserved(a), Value::Preserved(b)) => return same_json(a, b, meter),
        _ => compare::numbers(left, right).is_some_and(|order| order == Ok(Ordering::Equal)),
    })
}

fn same_json(left: &Json, right: &Json, meter: &mut Meter) -> Result<bool, Failure> {
    meter.work(weight(left))?;
    Ok(left == right)
}

/// Estimates the bytes that a comparison may read.
fn weight(json: &Json) -> usize {
    8 + match json {
        Json::String(text) => text.len(),
        Json::Array(list) => list.iter().map(weight).sum(),
        Json::Object(map) => map.iter().map(|(name, value)| name.len() + weight(value)).sum(),
        _ => 0,
    }
}

fn lists<'a>(left: &List<'a>, right: &List<'a>, meter: &mut Meter) -> Result<bool, Failure> {
    if left.len() != right.len() {
        return Ok(false);
    }
    match left.kind {
        ListKind::Atomic => {
            for (a, b) in left.iter().zip(right.iter()) {
                if !equal(&a?, &b?, meter)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        ListKind::Set => {
            let members = set(left, meter)?;
            for value in right.iter() {
                if !Key::of(&value?).is_some_and(|key| members.contains(&key)) {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        ListKind::Map(names) => {
            let elements = index_by_key(left, names, meter)?;
            for value in right.iter() {
                let value = value?;
                let Some(other) = elements.get(&identity(&value, names)) else { return Ok(false) };
                if !equal(other, &value, meter)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
    }
}

/// Collects the elements of a set list.
pub(super) fn set<'a>(list: &List<'a>, meter: &mut Meter) -> Result<BTreeSet<Key<'a>>, Failure> {
    meter.work(list.len() * size_of::<Key<'_>>())?;
    list.iter().filter_map(|value| value.map(|value| Key::of(&value)).transpose()).collect()
}

type Identity<'a> = Vec<Option<Key<'a>>>;

/// Indexes the elements of a map list by their key fields.
pub(super) fn index_by_key<'a>(
    list: &List<'a>,
    names: &[String],
    meter: &mut Meter,
) -> Result<BTreeMap<Identity<'a>, Value<'a>>, Failure> {
    meter.work(list.len() * 4 * size_of::<Value<'_>>())?;
    list.iter().map(|value| value.map(|value| (identity(&value, names), value))).collect()
}

/// Returns the values of an element's key fields.
pub(super) fn identity<'a>(value: &Value<'a>, names: &[String]) -> Identity<'a> {
    let Value::Map(map) = value else { return Vec::new() };
    let raw = map.source().map(|(json, _)| json);
    let field = |name: &String| match raw {
        Some(json) => Key::of(&super::read_plain(json.get(name)?)),
        None => {
            let escaped = escape(name).unwrap_or_else(|| name.clone());
            Key::of(&map.field(&escaped).ok().flatten()?)
        }
    };
    names.iter().map(field).collect()
}

fn maps<'a>(left: &Map<'a>, right: &Map<'a>, meter: &mut Meter) -> Result<bool, Failure> {
    if left.len() != right.len() {
        return Ok(false);
    }
    if let (Some((a, fields)), Some((b, others))) = (left.source(), right.source()) {
        for (name, value) in a {
            let Some(other) = b.get(name) else { return Ok(false) };
            meter.work(name.len())?;
            if value.is_null() || other.is_null() {
                if value != other {
                    return Ok(false);
                }
                continue;
            }
            let same = match (fields.read(name, value), others.read(name, other)) {
                (Some(value), Some(other)) => equal(&value?, &other?, meter)?,
                _ => same_json(value, other, meter)?,
            };
            if !same {
                return Ok(false);
            }
        }
        return Ok(true);
    }
    if let (Map::Built(a), Map::Built(b)) = (left, right)
        && a.name != b.name
    {
        return Ok(false);
    }
    for key in left.keys() {
        let (Some(a), Some(b)) = (left.find(&key)?, right.find(&key)?) else { return Ok(false) };
        if !equal(&a, &b, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}
