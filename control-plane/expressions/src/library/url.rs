//! The URL library.

use std::sync::Arc;

use super::{Row, row};
use crate::cost::Cost;
use crate::notation::url::{self, Url};
use crate::value::{EvalResult, Failure, List, Map, Meter, Opaque, Value};

pub(super) const ROWS: &[Row] = &[
    row("url", &["(string) kubernetes.URL"], Cost::Scan, |_, args| {
        let [Value::String(text)] = args else { return Err(Failure::Overload) };
        let wrong = |what| Failure::message(format!("URL parse error during conversion from string: {what}"));
        url::parse(text).map(|url| Value::Opaque(Opaque::Url(Arc::new(url)))).map_err(wrong)
    }),
    row("isURL", &["(string) bool"], Cost::One, |_, args| {
        let [Value::String(text)] = args else { return Err(Failure::Overload) };
        Ok(Value::Bool(url::check(text).is_ok()))
    }),
    row("getScheme", &["kubernetes.URL.() string"], Cost::One, |_, args| {
        part(args, |url| url.scheme.clone())
    }),
    row("getHost", &["kubernetes.URL.() string"], Cost::One, |_, args| part(args, |url| url.host.clone())),
    row("getHostname", &["kubernetes.URL.() string"], Cost::One, |_, args| {
        part(args, |url| url.split_host().0)
    }),
    row("getPort", &["kubernetes.URL.() string"], Cost::One, |_, args| part(args, |url| url.split_host().1)),
    row("getEscapedPath", &["kubernetes.URL.() string"], Cost::One, |_, args| {
        part(args, |url| url.path.clone())
    }),
    row("getQuery", &["kubernetes.URL.() map(string, list(string))"], Cost::One, query),
];

fn part<'a>(args: &[Value<'a>], of: fn(&Url) -> String) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Url(url))] = args else { return Err(Failure::Overload) };
    Ok(Value::text(of(url)))
}

fn query<'a>(meter: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Url(url))] = args else { return Err(Failure::Overload) };
    let mut entries = super::operators::empty();
    for (key, values) in url.query() {
        entries.insert(Value::text(key), List::texts(values.into_iter()), meter)?;
    }
    Ok(Value::Map(Map::Built(entries)))
}
