//! Named formats, such as `format.dns1123Label().validate(name)`.

use super::{Row, row};
use crate::cost::Cost;
use crate::notation::formats::find;
use crate::value::{EvalResult, Failure, List, Meter, Opaque, Value};

pub(super) const ROWS: &[Row] = &[
    row("format.dns1123Label", FORMAT, Cost::One, |_, _| constant("dns1123Label")),
    row("format.dns1123Subdomain", FORMAT, Cost::One, |_, _| constant("dns1123Subdomain")),
    row("format.dns1035Label", FORMAT, Cost::One, |_, _| constant("dns1035Label")),
    row("format.qualifiedName", FORMAT, Cost::One, |_, _| constant("qualifiedName")),
    row("format.dns1123LabelPrefix", FORMAT, Cost::One, |_, _| constant("dns1123LabelPrefix")),
    row("format.dns1123SubdomainPrefix", FORMAT, Cost::One, |_, _| constant("dns1123SubdomainPrefix")),
    row("format.dns1035LabelPrefix", FORMAT, Cost::One, |_, _| constant("dns1035LabelPrefix")),
    row("format.labelValue", FORMAT, Cost::One, |_, _| constant("labelValue")),
    row("format.uri", FORMAT, Cost::One, |_, _| constant("uri")),
    row("format.uuid", FORMAT, Cost::One, |_, _| constant("uuid")),
    row("format.byte", FORMAT, Cost::One, |_, _| constant("byte")),
    row("format.date", FORMAT, Cost::One, |_, _| constant("date")),
    row("format.datetime", FORMAT, Cost::One, |_, _| constant("datetime")),
    row("format.named", &["(string) optional(kubernetes.NamedFormat)"], Cost::One, |_, args| {
        let [Value::String(name)] = args else { return Err(Failure::Overload) };
        find(name)
            .map_or(Ok(Value::Optional(None)), |format| Value::some(Value::Opaque(Opaque::Format(format))))
    }),
    row("validate", &["kubernetes.NamedFormat.(string) optional(list(string))"], Cost::Validate, validate),
];
const FORMAT: &[&str] = &["() kubernetes.NamedFormat"];

fn constant(name: &str) -> EvalResult<'static> {
    find(name).map(|format| Value::Opaque(Opaque::Format(format))).ok_or(Failure::Overload)
}

fn validate<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Format(format)), Value::String(text)] = args else {
        return Err(Failure::Overload);
    };
    meter.work(text.len())?;
    let faults = (format.faults)(text);
    if faults.is_empty() { Ok(Value::Optional(None)) } else { Value::some(List::texts(faults.into_iter())) }
}
