//! OpenAPI 3.0: one document per group version, plus an index.

use std::hash::{DefaultHasher, Hasher as _};

use serde_json::{Map, Value, json};

use super::ResourceDoc;
use super::paths::{Body, Operation, Parameter, ResponseBody, operations, successes};
use super::schema::{Dialect, Schemas, gvk_value};
use crate::GroupVersionKind;
use crate::schema::Table;

pub(super) const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
pub(super) const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";

/// Schema name of watch responses.
const WATCH_EVENT: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.WatchEvent";

/// Generates the document for one group version. `resources` must list all of its resources.
pub fn group_document(resources: &[ResourceDoc<'_>]) -> Value {
    let mut schemas = Schemas::new(Dialect::V3);
    let mut paths: Map<String, Value> = Map::new();
    schemas.add_named(STATUS);
    schemas.add_named(DELETE_OPTIONS);
    for resource in resources {
        for operation in operations(resource) {
            let written = write(&operation, resource, &mut schemas);
            let item = paths.entry(operation.path.clone()).or_insert_with(|| json!({}));
            item[operation.method] = written;
        }
    }
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": crate::openapi::LEVEL},
        "paths": paths,
        "components": {"schemas": schemas.finish()},
    })
}

/// Returns a group version's path relative to `/openapi/v3`, such as `api/v1` or `apis/apps/v1`.
pub fn path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Hashes an OpenAPI document for the `/openapi/v3` index. Clients use the hash as a cache key.
pub fn hash(document: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(document);
    format!("{:016X}", hasher.finish())
}

/// Builds the `/openapi/v3` index, which maps each [`path`] to a URL with the document's [`hash`].
pub fn index<'a>(documents: impl IntoIterator<Item = (&'a str, &'a str)>) -> Value {
    let paths: Map<String, Value> = documents
        .into_iter()
        .map(|(path, hash)| {
            (path.to_owned(), json!({"serverRelativeURL": format!("/openapi/v3/{path}?hash={hash}")}))
        })
        .collect();
    json!({ "paths": paths })
}

fn write(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Value {
    let mut out = json!({
        "tags": [operation.tag],
        "description": operation.description,
        "operationId": operation.id,
        "responses": responses(operation, resource, schemas),
    });
    // Omit an empty parameter list. Go clients drop empty lists when they re-encode the document, so it would
    // not round-trip.
    if !operation.parameters.is_empty() {
        out["parameters"] = operation.parameters.iter().map(|p| parameter(p)).collect();
    }
    extend(&mut out, operation);
    if let Some(body) = request_body(operation, resource, schemas) {
        out["requestBody"] = body;
    }
    out
}

/// Adds the `x-kubernetes-*` extensions that kubectl reads. Non-resource paths have none.
pub(super) fn extend(out: &mut Value, operation: &Operation) {
    if !operation.action.is_empty() {
        out["x-kubernetes-action"] = operation.action.into();
        out["x-kubernetes-group-version-kind"] = gvk_value(&operation.gvk);
    }
}

fn parameter(parameter: &Parameter) -> Value {
    let mut out = json!({
        "name": parameter.name,
        "in": parameter.place,
        "description": parameter.description,
        "schema": {"type": parameter.kind, "uniqueItems": true},
    });
    if parameter.place == "path" {
        out["required"] = true.into();
    }
    out
}

fn request_body(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Option<Value> {
    let patch = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";
    let (content_types, name): (&[&str], String) = match operation.body {
        Body::None => return None,
        Body::Object => (operation.body_types(), kind_schema(operation, resource, schemas)?),
        Body::DeleteOptions => (operation.body_types(), DELETE_OPTIONS.to_owned()),
        Body::Patch { strategic } => {
            schemas.add_named(patch);
            let all: &[&str] = &[
                "application/apply-patch+yaml",
                "application/json-patch+json",
                "application/merge-patch+json",
                "application/strategic-merge-patch+json",
            ];
            (if strategic { all } else { &all[..3] }, patch.to_owned())
        }
    };
    let required = operation.body != Body::DeleteOptions;
    Some(json!({"content": content(content_types, &name), "required": required}))
}

/// Returns the schema name of a successful response, or `None` for plain text.
pub(super) fn response_schema(
    operation: &Operation,
    resource: &ResourceDoc<'_>,
    schemas: &mut Schemas,
) -> Option<String> {
    match operation.response_body {
        ResponseBody::Text => None,
        ResponseBody::Status => Some(STATUS.to_owned()),
        ResponseBody::Object => kind_schema(operation, resource, schemas),
        ResponseBody::List => list_schema(operation, resource, schemas),
        ResponseBody::Events => schemas.add_named(WATCH_EVENT),
        ResponseBody::Discovery(name) => schemas.add_named(name),
    }
}

fn responses(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Value {
    let content = match response_schema(operation, resource, schemas) {
        Some(name) => content(&["application/json", "application/yaml"], &name),
        None => json!({"*/*": {"schema": {"type": "string"}}}),
    };
    let success = |(code, description): &(&str, &str)| {
        ((*code).to_owned(), json!({"description": description, "content": content}))
    };
    let mut out: Map<String, Value> = successes(operation).iter().map(success).collect();
    out.insert("401".into(), json!({"description": "Unauthorized"}));
    Value::Object(out)
}

fn content(types: &[&str], name: &str) -> Value {
    let reference = json!({"schema": {"$ref": Dialect::V3.reference(name)}});
    Value::Object(types.iter().map(|of| ((*of).to_owned(), reference.clone())).collect())
}

/// Adds the schema of the operation's kind. A custom resource's subresource may have a built-in kind.
pub(super) fn kind_schema(
    operation: &Operation,
    resource: &ResourceDoc<'_>,
    schemas: &mut Schemas,
) -> Option<String> {
    schemas
        .add_kind(resource.table, &operation.gvk)
        .or_else(|| schemas.add_kind(Table::builtin(), &operation.gvk))
}

/// Returns the list schema for the operation's kind.
fn list_schema(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Option<String> {
    let gvk = &operation.gvk;
    if resource.table.is_custom() {
        let item = schemas.add_kind(resource.table, gvk)?;
        return Some(schemas.add_custom_list(gvk, resource.list_kind, &item));
    }
    let list = GroupVersionKind::new(&gvk.group, &gvk.version, &format!("{}List", gvk.kind));
    schemas.add_kind(resource.table, &list)
}
