//! Timestamp and duration functions.
//!
//! Accessors for components, such as `getFullYear` and `getHours`.

use jiff::civil::DateTime;

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, Value};

const MOMENT: &[&str] = &["timestamp.() int", "timestamp.(string) int"];
const BOTH: &[&str] = &["timestamp.() int", "timestamp.(string) int", "duration.() int"];

pub(super) const ROWS: &[Row] = &[
    row("getFullYear", MOMENT, Cost::One, |_, args| part(args, |at| i64::from(at.year()), None)),
    row("getMonth", MOMENT, Cost::One, |_, args| part(args, |at| i64::from(at.month()) - 1, None)),
    row("getDayOfYear", MOMENT, Cost::One, |_, args| part(args, |at| i64::from(at.day_of_year()) - 1, None)),
    row("getDayOfMonth", MOMENT, Cost::One, |_, args| part(args, |at| i64::from(at.day()) - 1, None)),
    row("getDate", MOMENT, Cost::One, |_, args| part(args, |at| i64::from(at.day()), None)),
    row("getDayOfWeek", MOMENT, Cost::One, |_, args| {
        part(args, |at| i64::from(at.weekday().to_sunday_zero_offset()), None)
    }),
    row("getHours", BOTH, Cost::One, |_, args| {
        part(args, |at| i64::from(at.hour()), Some(3_600_000_000_000))
    }),
    row("getMinutes", BOTH, Cost::One, |_, args| {
        part(args, |at| i64::from(at.minute()), Some(60_000_000_000))
    }),
    row("getSeconds", BOTH, Cost::One, |_, args| {
        part(args, |at| i64::from(at.second()), Some(1_000_000_000))
    }),
    row("getMilliseconds", BOTH, Cost::One, |_, args| {
        part(args, |at| i64::from(at.subsec_nanosecond()) / 1_000_000, Some(1_000_000))
    }),
];

/// Extracts a timestamp component with `of`, or converts a duration to whole units of `unit` nanoseconds.
fn part<'a>(args: &[Value<'a>], of: fn(DateTime) -> i64, unit: Option<i64>) -> EvalResult<'a> {
    match (args, unit) {
        ([Value::Timestamp(moment)], _) => Ok(Value::Int(of(moment.local(None)?))),
        ([Value::Timestamp(moment), Value::String(zone)], _) => Ok(Value::Int(of(moment.local(Some(zone))?))),
        ([Value::Duration(nanos)], Some(unit)) => Ok(Value::Int(nanos / unit)),
        _ => Err(Failure::Overload),
    }
}
