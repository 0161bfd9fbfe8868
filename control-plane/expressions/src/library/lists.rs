//! The Kubernetes list library and the CEL list extensions.

use std::cmp::Ordering;

use super::operators::{add, contains};
use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, List, Meter, Value, compare, equal};

pub(super) const ROWS: &[Row] = &[
    row("isSorted", &["list(@comparable).() bool"], Cost::Traverse, is_sorted),
    row("sum", &["list(int).() int"], Cost::Traverse, |meter, args| sum(meter, args, Value::Int(0))),
    row("sum", &["list(uint).() uint"], Cost::Traverse, |meter, args| sum(meter, args, Value::Uint(0))),
    row("sum", &["list(double).() double"], Cost::Traverse, |meter, args| {
        sum(meter, args, Value::Double(0.0))
    }),
    row("sum", &["list(duration).() duration"], Cost::Traverse, |meter, args| {
        sum(meter, args, Value::Duration(0))
    }),
    row("max", &["list(@comparable).() @comparable"], Cost::Traverse, |_, args| {
        extremum(args, "max", Ordering::Less)
    }),
    row("min", &["list(@comparable).() @comparable"], Cost::Traverse, |_, args| {
        extremum(args, "min", Ordering::Greater)
    }),
    row("indexOf", &["list(A).(A) int"], Cost::Traverse, |meter, args| position(meter, args, false)),
    row("lastIndexOf", &["list(A).(A) int"], Cost::Traverse, |meter, args| position(meter, args, true)),
];

pub(super) const EXTENDED: &[Row] = &[
    row("slice", &["list(T).(int, int) list(T)"], Cost::Slice, slice),
    row("flatten", &["list(list(T)).() list(T)", "list(dyn).(int) list(dyn)"], Cost::Flatten, flatten),
    row("sort", &["list(@comparable).() list(@comparable)"], Cost::Sort, |meter, args| {
        let [Value::List(list)] = args else { return Err(Failure::Overload) };
        sorted(meter, list, list)
    }),
    row("@sortByAssociatedKeys", &["list(T).(list(@comparable)) list(T)"], Cost::SortBy, |meter, args| {
        let [Value::List(list), Value::List(keys)] = args else { return Err(Failure::Overload) };
        sorted(meter, list, keys)
    }),
    row("lists.range", &["(int) list(int)"], Cost::Range, range),
    row("reverse", &["list(T).() list(T)"], Cost::Reverse, reverse),
    row("distinct", &["list(T).() list(T)"], Cost::Distinct, distinct),
];

fn is_sorted<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    let mut last: Option<Value<'a>> = None;
    for element in list.iter() {
        let element = element?;
        if let Some(last) = &last
            && compare(last, &element)? == Ordering::Greater
        {
            return Ok(Value::Bool(false));
        }
        last = Some(element);
    }
    Ok(Value::Bool(true))
}

fn sum<'a>(meter: &mut Meter, args: &[Value<'a>], zero: Value<'a>) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    list.iter().try_fold(zero, |total, element| add(meter, &mut [total, element?]))
}

/// Returns the maximum or minimum element. An element replaces the current result if comparing the result
/// with that element yields `worse`.
fn extremum<'a>(args: &[Value<'a>], name: &str, worse: Ordering) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    let mut best: Option<Value<'a>> = None;
    for element in list.iter() {
        let element = element?;
        if best.as_ref().map_or(Ok(worse), |best| compare(best, &element))? == worse {
            best = Some(element);
        }
    }
    best.ok_or_else(|| Failure::message(format!("{name} called on empty list")))
}

fn position<'a>(meter: &mut Meter, args: &[Value<'a>], last: bool) -> EvalResult<'a> {
    let [Value::List(list), wanted] = args else { return Err(Failure::Overload) };
    for step in 0..list.len() {
        let at = if last { list.len() - 1 - step } else { step };
        if let Some(element) = list.get(at)
            && equal(&element?, wanted, meter)?
        {
            return i64::try_from(at).map(Value::Int).map_err(|_| Failure::message("integer overflow"));
        }
    }
    Ok(Value::Int(-1))
}

fn slice<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list), Value::Int(start), Value::Int(end)] = args else { return Err(Failure::Overload) };
    let fault = |what: &str| Err(Failure::message(format!("cannot slice({start}, {end}), {what}")));
    let (Ok(from), Ok(to)) = (usize::try_from(*start), usize::try_from(*end)) else {
        return fault("negative indexes not supported");
    };
    if from > to {
        return fault("start index must be less than or equal to end index");
    }
    if to > list.len() {
        return fault(&format!("list is length {}", list.len()));
    }
    meter.work((to - from) * size_of::<Value<'_>>())?;
    List::built((from..to).filter_map(|at| list.get(at)).collect::<Result<_, _>>()?)
}

fn flatten<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let (list, depth) = match args {
        [Value::List(list)] => (list, 1),
        [Value::List(list), Value::Int(depth)] => (list, *depth),
        _ => return Err(Failure::Overload),
    };
    if depth < 0 {
        return Err(Failure::message("level must be non-negative"));
    }
    let mut flat = Vec::new();
    flatten_into(meter, list, depth, &mut flat)?;
    List::built(flat)
}

fn flatten_into<'a>(
    meter: &mut Meter,
    list: &List<'a>,
    depth: i64,
    flat: &mut Vec<Value<'a>>,
) -> Result<(), Failure> {
    meter.work(list.len() * size_of::<Value<'_>>())?;
    for element in list.iter() {
        match element? {
            Value::List(nested) if depth > 0 => flatten_into(meter, &nested, depth - 1, flat)?,
            other => flat.push(other),
        }
    }
    Ok(())
}

/// Sorts `list` by the corresponding `keys`. The sort is stable.
fn sorted<'a>(meter: &mut Meter, list: &List<'a>, keys: &List<'a>) -> EvalResult<'a> {
    if list.len() != keys.len() {
        let message = format!(
            "@sortByAssociatedKeys() expected a list of the same size as the associated keys list, but got {} and {} \
             elements respectively",
            list.len(),
            keys.len()
        );
        return Err(Failure::message(message));
    }
    meter.work(list.len() * 8 * size_of::<Value<'_>>())?;
    let pairs = keys.iter().zip(list.iter()).map(|(key, value)| Ok((key?, value?)));
    let mut pairs = pairs.collect::<Result<Vec<_>, Failure>>()?;
    if pairs.windows(2).any(|pair| pair[0].0.type_name() != pair[1].0.type_name()) {
        return Err(Failure::message("list elements must have the same type"));
    }
    if let [(first, _), ..] = &pairs[..]
        && compare(first, first) == Err(Failure::Overload)
    {
        return Err(Failure::message("list elements must be comparable"));
    }
    // Only NaN is unordered. Sort it last: treating it as equal to everything would make the sort panic.
    let is_nan = |key: &Value<'a>| compare(key, key).is_err();
    pairs.sort_by(|(a, _), (b, _)| compare(a, b).unwrap_or_else(|_| is_nan(a).cmp(&is_nan(b))));
    List::built(pairs.into_iter().map(|(_, value)| value).collect())
}

fn range<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Int(end)] = args else { return Err(Failure::Overload) };
    let length = usize::try_from(*end).unwrap_or(0);
    meter.work(length.saturating_mul(size_of::<Value<'_>>()))?;
    List::built((0..*end).map(Value::Int).collect())
}

fn reverse<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    meter.work(list.len() * size_of::<Value<'_>>())?;
    let mut values = list.iter().collect::<Result<Vec<_>, _>>()?;
    values.reverse();
    List::built(values)
}

fn distinct<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(Failure::Overload) };
    let Value::List(mut kept) = List::built(Vec::new())? else { return Err(Failure::Overload) };
    for element in list.iter() {
        let element = element?;
        if !contains(&kept, &element, meter)? {
            let Value::List(one) = List::built(vec![element])? else { return Err(Failure::Overload) };
            let Value::List(longer) = kept.append(&one, meter)? else { return Err(Failure::Overload) };
            kept = longer;
        }
    }
    Ok(Value::List(kept))
}
