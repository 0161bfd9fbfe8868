//! Parses the filters, timeouts and retries of HTTPRoute and GRPCRoute rules.

use std::time::Duration;

use http::{HeaderName, HeaderValue};
use serde_json::Value;

use super::kinds::{ObjectRef, RouteRule};
use crate::{
    backends::{Fraction, Target},
    behavior::{Behavior, HeaderChanges, Redirect, RedirectTarget, Retry, Rewrite, Timeouts},
    cors::Cors,
    limits,
};

/// The specification's default preflight cache time, in seconds.
const CORS_MAX_AGE_SECONDS: u64 = 5;

/// Adds route filters to a rule's processing settings. `find` resolves a mirror's backend, or returns `None`
/// if it is unusable.
pub(super) fn add(
    behavior: &mut Behavior,
    filters: &[Value],
    find: &mut dyn FnMut(&ObjectRef) -> Option<Target>,
) -> Result<(), String> {
    for filter in filters {
        match filter["type"].as_str().unwrap_or_default() {
            "RequestHeaderModifier" => {
                behavior.request_headers.push(headers(&filter["requestHeaderModifier"])?)
            }
            "ResponseHeaderModifier" => {
                behavior.response_headers.push(headers(&filter["responseHeaderModifier"])?)
            }
            "RequestRedirect" => behavior.redirect = Some(redirect(&filter["requestRedirect"])?),
            "URLRewrite" => {
                let rewrite = &filter["urlRewrite"];
                let host = rewrite["hostname"].as_str().map(HeaderValue::from_str).transpose();
                behavior.rewrite_host = host.map_err(|_| "the hostname is not a valid header value")?;
                behavior.rewrite = new_path(&rewrite["path"])?;
            }
            "RequestMirror" => {
                let mirror = &filter["requestMirror"];
                let backend = api::json::from_value(mirror["backendRef"].clone());
                let target = find(&backend.map_err(|_| "a RequestMirror filter has no valid backendRef")?);
                behavior.mirrors.extend(target.map(|target| (fraction(mirror), target)));
            }
            "CORS" => behavior.cors = Some(cors(&filter["cors"])),
            other => return Err(format!("the filter {other} is not supported")),
        }
    }
    Ok(())
}

/// Parses a rule's timeouts. A zero duration disables a timeout. The default response timeout does not apply
/// if the rule sets any timeout. It also does not apply to gRPC routes, because gRPC calls carry their own
/// deadline.
pub(super) fn timeouts(rule: &RouteRule, is_grpc: bool) -> Result<Timeouts, String> {
    let read = |name: &str| -> Result<Option<Duration>, String> {
        let limit = rule.timeouts.get(name).map(|text| checked_duration(text)).transpose()?;
        Ok(limit.filter(|limit| !limit.is_zero()))
    };
    let usual = Timeouts::default();
    let response = usual.response.filter(|_| rule.timeouts.is_empty() && !is_grpc);
    Ok(Timeouts { response, backend_request: read("backendRequest")?, request: read("request")?, ..usual })
}

pub(super) fn retry(of: &Value) -> Result<Option<Retry>, String> {
    if of.is_null() {
        return Ok(None);
    }
    let codes = of["codes"].as_array().into_iter().flatten().filter_map(number).collect();
    let attempts = number(&of["attempts"]).unwrap_or(limits::RETRIES).min(limits::RETRIES_MAX);
    let backoff = of["backoff"].as_str().map(checked_duration).transpose()?.unwrap_or(limits::RETRY_BACKOFF);
    Ok(Some(Retry { codes, attempts, backoff }))
}

fn number<T: TryFrom<u64>>(of: &Value) -> Option<T> {
    of.as_u64()?.try_into().ok()
}

fn fraction(mirror: &Value) -> Fraction {
    let numerator = number(&mirror["fraction"]["numerator"]).or(number(&mirror["percent"])).unwrap_or(100);
    Fraction { numerator, denominator: number(&mirror["fraction"]["denominator"]).unwrap_or(100) }
}

fn cors(of: &Value) -> Cors {
    let list = |name: &str| {
        of[name].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    Cors {
        origins: list("allowOrigins"),
        methods: list("allowMethods"),
        headers: list("allowHeaders"),
        exposed: list("exposeHeaders"),
        allows_credentials: of["allowCredentials"] == true,
        max_age_seconds: number(&of["maxAge"]).unwrap_or(CORS_MAX_AGE_SECONDS),
        follows_nginx: false,
    }
}

fn checked_duration(text: &str) -> Result<Duration, String> {
    let duration = go_duration::parse(text).map_err(|_| format!("{text:?} is not a valid duration"))?;
    Ok(duration.min(limits::TIMEOUT_MAX))
}

fn headers(changes: &Value) -> Result<HeaderChanges, String> {
    let read = |one: &Value| -> Result<(HeaderName, HeaderValue), String> {
        let (name, value) =
            (one["name"].as_str().unwrap_or_default(), one["value"].as_str().unwrap_or_default());
        let both = name.parse::<HeaderName>().ok().zip(HeaderValue::from_str(value).ok());
        both.ok_or_else(|| format!("{name:?}: {value:?} is not a valid header"))
    };
    let list = |name: &str| changes[name].as_array().into_iter().flatten();
    let names = list("remove").filter_map(|name| name.as_str()?.parse().ok());
    Ok(HeaderChanges {
        set: list("set").map(read).collect::<Result<_, _>>()?,
        add: list("add").map(read).collect::<Result<_, _>>()?,
        remove: names.collect(),
    })
}

fn redirect(of: &Value) -> Result<Redirect, String> {
    let text = |name: &str| of[name].as_str().map(str::to_owned);
    let port = of["port"].as_u64().and_then(|port| u16::try_from(port).ok());
    let code = of["statusCode"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap_or(302);
    let to = RedirectTarget::Parts {
        scheme: text("scheme"),
        host: text("hostname"),
        port,
        path: new_path(&of["path"])?,
    };
    Ok(Redirect { code, to })
}

fn new_path(of: &Value) -> Result<Option<Rewrite>, String> {
    let text = |name: &str| of[name].as_str().unwrap_or_default().to_owned();
    match of["type"].as_str() {
        None => Ok(None),
        Some("ReplaceFullPath") => Ok(Some(Rewrite::Whole(text("replaceFullPath")))),
        Some("ReplacePrefixMatch") => Ok(Some(Rewrite::Prefix(text("replacePrefixMatch")))),
        Some(other) => Err(format!("unsupported path modifier type {other}")),
    }
}
