//! Parses the matches of HTTPRoute and GRPCRoute rules.

use http::{HeaderName, Method};
use serde_json::Value;

use super::kinds::{Match, ValueMatch};
use crate::{
    pattern::{Budget, Pattern},
    table::{Conditions, Path, Text},
};

pub(super) fn read(
    one: &Match,
    is_grpc: bool,
    budget: &mut Budget<'_>,
) -> Result<(Path, Conditions), String> {
    let mut conditions = Conditions::default();
    let path = if is_grpc {
        conditions.method = Some(Method::POST);
        grpc_method_path(&one.method, budget)?
    } else {
        if let Some(method) = one.method.as_str() {
            conditions.method =
                Some(method.parse().map_err(|_| format!("{method:?} is not a valid method"))?);
        }
        match &one.path {
            None => Path::prefix("/"),
            Some(path) => read_path(path, budget)?,
        }
    };
    for header in &one.headers {
        let name: HeaderName =
            header.name.parse().map_err(|_| format!("{:?} is not a valid header name", header.name))?;
        // Only the first match for each header name applies.
        if !conditions.headers.iter().any(|(known, _)| *known == name) {
            conditions.headers.push((name, text(header, budget)?));
        }
    }
    for parameter in &one.query_params {
        if !conditions.query.iter().any(|(known, _)| *known == parameter.name) {
            conditions.query.push((parameter.name.clone(), text(parameter, budget)?));
        }
    }
    Ok((path, conditions))
}

fn read_path(path: &ValueMatch, budget: &mut Budget<'_>) -> Result<Path, String> {
    let value = if path.value.is_empty() { "/" } else { &path.value };
    match path.kind.as_deref().unwrap_or("PathPrefix") {
        "Exact" => Ok(Path::exact(value)),
        "PathPrefix" => Ok(Path::prefix(value)),
        "RegularExpression" => path_pattern(value, budget),
        other => Err(format!("unsupported path match type {other}")),
    }
}

/// Converts a gRPC method match to a path match.
fn grpc_method_path(method: &Value, budget: &mut Budget<'_>) -> Result<Path, String> {
    let part = |name: &str| method.get(name).and_then(Value::as_str).filter(|part| !part.is_empty());
    let (service, name) = (part("service"), part("method"));
    if part("type") == Some("RegularExpression") {
        let any = "[^/]+";
        return path_pattern(&format!("/(?:{})/(?:{})", service.unwrap_or(any), name.unwrap_or(any)), budget);
    }
    match (service, name) {
        (None, None) => Ok(Path::prefix("/")),
        (Some(service), None) => Ok(Path::prefix(&format!("/{service}"))),
        (Some(service), Some(name)) => Ok(Path::Exact(format!("/{service}/{name}"))),
        (None, Some(name)) => path_pattern(&format!("/[^/]+/{}", regex::escape(name)), budget),
    }
}

fn text(of: &ValueMatch, budget: &mut Budget<'_>) -> Result<Text, String> {
    match of.kind.as_deref().unwrap_or("Exact") {
        "Exact" => Ok(Text::Exact(of.value.clone())),
        "RegularExpression" => pattern(&of.value, budget).map(Text::Pattern),
        other => Err(format!("unsupported match type {other}")),
    }
}

fn pattern(text: &str, budget: &mut Budget<'_>) -> Result<Pattern, String> {
    budget.compile(&format!("^(?:{text})$")).map_err(|why| format!("\"{text:.100}\" {why}"))
}

fn path_pattern(text: &str, budget: &mut Budget<'_>) -> Result<Path, String> {
    Ok(Path::Pattern { regex: pattern(text, budget)?, length: text.len() })
}
