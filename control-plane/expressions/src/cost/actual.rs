//! Runtime cost.
//!
//! Computes the actual cost of a function call from its arguments and result.

use super::range::scale;
use super::{AUTHORIZE, Cost, LIST, PATTERN, RECORD, TRAVERSAL};
use crate::value::{Failure, List, Opaque, Value};

/// Returns the part of a call's cost that depends only on its arguments.
pub(crate) fn before(cost: Cost, args: &[Value<'_>]) -> Result<u64, Failure> {
    let size = |at: usize| args.get(at).map_or(1, Value::size);
    let read = |at: usize| scale(size(at), TRAVERSAL);
    let product = |text: u64, pattern: u64| text.saturating_mul(pattern);
    let searched = || scale(size(0) + 1, TRAVERSAL);
    Ok(match cost {
        Cost::One | Cost::JoinLists | Cost::Element | Cost::Entry => 1,
        Cost::Equal if matches!(args.first(), Some(Value::Opaque(_))) => 1,
        Cost::Equal | Cost::Compare => scale(size(0).min(size(1)), TRAVERSAL),
        Cost::JoinTexts => scale(size(0) + size(1), TRAVERSAL),
        Cost::Member => size(1),
        Cost::ToBytes
        | Cost::ToText
        | Cost::Affix
        | Cost::Quote
        | Cost::Template
        | Cost::Scan
        | Cost::Rewrite
        | Cost::Parse => read(0),
        Cost::Contains => product(read(0), read(1)),
        Cost::Matches | Cost::Find => product(searched(), scale(size(1), PATTERN)),
        Cost::Traverse => args.first().map_or(Ok(0), traversal)?,
        Cost::Replace | Cost::Split | Cost::ParseTwice => scale(size(0), 2.0 * TRAVERSAL),
        Cost::ContainsIp { text } => scale(size(0) * 2, TRAVERSAL) + if text { read(1) } else { 0 },
        Cost::ContainsCidr { text } => {
            scale(size(0) * 2, TRAVERSAL) + read(0) + 1 + if text { read(1) } else { 0 }
        }
        Cost::Validate => {
            let pattern = match args.first() {
                Some(Value::Opaque(Opaque::Format(format))) => format.pattern_size,
                _ => 0,
            };
            product(scale(size(1) + 1, TRAVERSAL), scale(pattern, PATTERN))
        }
        Cost::Authorize => AUTHORIZE,
        Cost::Selector => selector(size(1)),
        Cost::Sets(times) => 1 + product(product(size(0), size(1)), u64::from(times)),
        Cost::Flatten => {
            let depth = if let Some(Value::Int(depth)) = args.get(1) {
                u64::try_from(*depth).unwrap_or(0)
            } else {
                1
            };
            1 + LIST + product(size(0), depth)
        }
        Cost::Sort | Cost::Distinct => pairwise_cost(args.first())?,
        Cost::SortBy => pairwise_cost(args.get(1))?,
        // The CEL cost of these functions either depends on their result, which is not known yet, or is zero.
        Cost::Join | Cost::Slice | Cost::Range | Cost::Reverse | Cost::Logic | Cost::Choice => 0,
    })
}

/// Returns the part of a call's cost that depends on its result.
pub(crate) fn after(cost: Cost, result: &Value<'_>) -> u64 {
    match cost {
        Cost::Join => scale(result.size(), 2.0 * TRAVERSAL),
        Cost::Slice | Cost::Range | Cost::Reverse => 1 + LIST + result.size(),
        _ => 0,
    }
}

/// Returns the CEL cost of parsing a label or field selector, assuming the worst case of one requirement per
/// two characters.
pub(super) fn selector(length: u64) -> u64 {
    LIST + scale(length, TRAVERSAL) + scale(scale(length, 0.5), (LIST + RECORD) as f64)
}

fn floor(size: usize) -> u64 {
    size as u64 / 10
}

/// The cost of traversing a value recursively.
fn traversal(value: &Value<'_>) -> Result<u64, Failure> {
    Ok(match value {
        Value::String(text) => floor(text.len()),
        Value::Bytes(bytes) => floor(bytes.len()),
        Value::List(list) => {
            list.iter().try_fold(0, |total, element| Ok::<_, Failure>(total + traversal(&element?)?))?
        }
        Value::Map(map) => {
            let mut total = 0;
            for key in map.keys() {
                total += traversal(&key)? + map.find(&key)?.map_or(Ok(1), |value| traversal(&value))?;
            }
            total
        }
        _ => 1,
    })
}

/// The cost of comparing all elements of a list with each other.
fn pairwise_cost(list: Option<&Value<'_>>) -> Result<u64, Failure> {
    let Some(Value::List(list)) = list else { return Ok(1 + LIST) };
    Ok(1 + LIST + pairs(list)?)
}

fn pairs(list: &List<'_>) -> Result<u64, Failure> {
    let texts = matches!(list.get(0).transpose()?, Some(Value::String(_) | Value::Bytes(_)));
    let length = list.len() as f64;
    Ok((length * length * if texts { 2.0 + TRAVERSAL } else { 2.0 }) as u64)
}
