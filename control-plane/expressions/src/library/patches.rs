//! JSON Patch functions for mutations.

use super::{Row, row};
use crate::cost::Cost;
use crate::value::{Failure, Value};

/// The name of the only function that requires mutations to be enabled in the environment. It is registered
/// in the library either way.
pub(crate) const MUTATIONS_ONLY: &str = "jsonpatch.escapeKey";

pub(super) const ROWS: &[Row] = &[row(MUTATIONS_ONLY, &["(string) string"], Cost::Scan, |meter, args| {
    let [Value::String(text)] = args else { return Err(Failure::Overload) };
    meter.work(text.len() * 2)?;
    Ok(Value::text(text.replace('~', "~0").replace('/', "~1")))
})];
