//! The authorizer library: `authorizer.group('apps').resource('deployments').check('create')`.

use std::sync::Arc;

use api::names::{is_dns_label, is_dns_subdomain};

use super::{Row, row};
use crate::authorizer::{Check, Decision, Stage};
use crate::cost::Cost;
use crate::value::{EvalResult, Failure, Meter, Opaque, Value};

const RESOURCE: &[&str] =
    &["kubernetes.authorization.ResourceCheck.(string) kubernetes.authorization.ResourceCheck"];
const CHECK: &[&str] = &[
    "kubernetes.authorization.PathCheck.(string) kubernetes.authorization.Decision",
    "kubernetes.authorization.ResourceCheck.(string) kubernetes.authorization.Decision",
];
const FACT: &[&str] = &["kubernetes.authorization.Decision.() bool"];
const TEXT: &[&str] = &["kubernetes.authorization.Decision.() string"];

pub(super) const ROWS: &[Row] = &[
    row(
        "path",
        &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.PathCheck"],
        Cost::One,
        |_, args| {
            next(args, Stage::Authorizer, Stage::Path, |check, text| {
                check.path = Some(text);
                if check.path.as_ref().is_some_and(|path| path.trim().is_empty()) {
                    Some("path must not be empty")
                } else {
                    None
                }
            })
        },
    ),
    row(
        "group",
        &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.GroupCheck"],
        Cost::One,
        |_, args| next(args, Stage::Authorizer, Stage::Group, |check, text| set(&mut check.group, text)),
    ),
    row(
        "serviceAccount",
        &["kubernetes.authorization.Authorizer.(string, string) kubernetes.authorization.Authorizer"],
        Cost::One,
        service_account,
    ),
    row(
        "resource",
        &["kubernetes.authorization.GroupCheck.(string) kubernetes.authorization.ResourceCheck"],
        Cost::One,
        |_, args| {
            next(args, Stage::Group, Stage::Resource, |check, text| {
                check.resource = text;
                if check.resource.trim().is_empty() { Some("resource must not be empty") } else { None }
            })
        },
    ),
    row("subresource", RESOURCE, Cost::One, |_, args| {
        refine(args, |check, text| set(&mut check.subresource, text))
    }),
    row("namespace", RESOURCE, Cost::One, |_, args| {
        refine(args, |check, text| set(&mut check.namespace, text))
    }),
    row("name", RESOURCE, Cost::One, |_, args| refine(args, |check, text| set(&mut check.name, text))),
    row("fieldSelector", RESOURCE, Cost::Selector, |_, args| {
        refine(args, |check, text| set(&mut check.field_selector, text))
    }),
    row("labelSelector", RESOURCE, Cost::Selector, |_, args| {
        refine(args, |check, text| set(&mut check.label_selector, text))
    }),
    row("check", CHECK, Cost::Authorize, |_, args| {
        let [Value::Opaque(Opaque::Check(check)), Value::String(verb)] = args else {
            return Err(Failure::Overload);
        };
        if !matches!(check.stage, Stage::Path | Stage::Resource) {
            return Err(Failure::Overload);
        }
        let decision = check.authorizer.authorize(check, verb);
        Ok(Value::Opaque(Opaque::Decision(Arc::new(decision))))
    }),
    row("allowed", FACT, Cost::One, |_, args| map_decision(args, |decision| Value::Bool(decision.allowed))),
    row("errored", FACT, Cost::One, |_, args| {
        map_decision(args, |decision| Value::Bool(decision.error.is_some()))
    }),
    row("reason", TEXT, Cost::One, |_, args| map_decision(args, |decision| Value::text(&*decision.reason))),
    row("error", TEXT, Cost::One, |_, args| {
        map_decision(args, |decision| Value::text(decision.error.as_deref().unwrap_or_default()))
    }),
];

/// A function that sets one field of an authorization check. It returns an error message if the value is
/// invalid.
type Change = fn(&mut Check<'_>, String) -> Option<&'static str>;

fn set(field: &mut String, text: String) -> Option<&'static str> {
    *field = text;
    None
}

fn next<'a>(args: &[Value<'a>], from: Stage, to: Stage, change: Change) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Check(check)), Value::String(text)] = args else {
        return Err(Failure::Overload);
    };
    if check.stage != from {
        return Err(Failure::Overload);
    }
    let mut check = Check { stage: to, ..(**check).clone() };
    match change(&mut check, text.to_string()) {
        Some(fault) => Err(Failure::message(fault)),
        None => Ok(Opaque::check(check)),
    }
}

fn refine<'a>(args: &[Value<'a>], change: Change) -> EvalResult<'a> {
    next(args, Stage::Resource, Stage::Resource, change)
}

fn map_decision<'a>(args: &[Value<'a>], of: fn(&Decision) -> Value<'static>) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Decision(decision))] = args else { return Err(Failure::Overload) };
    Ok(of(decision))
}

fn service_account<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Check(check)), Value::String(namespace), Value::String(name)] = args else {
        return Err(Failure::Overload);
    };
    if !is_dns_subdomain(name) {
        return Err(Failure::message("Invalid service account name"));
    }
    if !is_dns_label(namespace) {
        return Err(Failure::message("Invalid service account namespace"));
    }
    let account = Some((namespace.to_string(), name.to_string()));
    Ok(Opaque::check(Check { service_account: account, ..(**check).clone() }))
}
