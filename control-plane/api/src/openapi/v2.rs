//! OpenAPI 2.0 (Swagger): a single document that covers all API groups.

use serde_json::{Map, Value, json};

use super::ResourceDoc;
use super::paths::{
    ALL, Body, Operation, Parameter, ResponseBody, discovery, group_names, operations, successes,
};
use super::schema::{Dialect, Schemas};
use super::v3::{DELETE_OPTIONS, STATUS, extend, kind_schema, response_schema};

const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";

/// Generates the document for all resources.
pub fn document(resources: &[ResourceDoc<'_>]) -> Value {
    let mut schemas = Schemas::new(Dialect::V2);
    let mut paths: Map<String, Value> = Map::new();
    for native in [STATUS, DELETE_OPTIONS, PATCH] {
        schemas.add_named(native);
    }
    for resource in resources {
        for operation in operations(resource).into_iter().chain(about_server(resource)) {
            let written = write(&operation, resource, &mut schemas);
            let item = paths.entry(operation.path.clone()).or_insert_with(|| json!({}));
            item[operation.method] = written;
        }
    }
    let parameters: Map<String, Value> = ALL.iter().map(|p| (p.name.to_owned(), parameter(p))).collect();
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": crate::openapi::LEVEL},
        "paths": paths,
        "definitions": schemas.finish(),
        "parameters": parameters,
    })
}

/// Returns the discovery operation of a resource's group, or the server-wide operations for the core group.
/// The caller deduplicates them by path.
fn about_server(resource: &ResourceDoc<'_>) -> Vec<Operation> {
    const VERSIONS: &str = "get available API versions";
    const META: (&str, &str) = (VERSIONS, "io.k8s.apimachinery.pkg.apis.meta.v1.APIVersions");
    const GROUPS: (&str, &str) = (VERSIONS, "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroupList");
    const GROUP: (&str, &str) =
        ("get information of a group", "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroup");
    const CODE: (&str, &str) =
        ("get the version information for this server", "io.k8s.apimachinery.pkg.version.Info");
    const KEYS: (&str, &str) =
        ("get service account issuer OpenID JSON Web Key Set (contains public token verification keys)", "");
    const ISSUER: (&str, &str) =
        ("get service account issuer OpenID configuration, also known as the 'OIDC discovery doc'", "");
    if !resource.group.is_empty() {
        let (id, tag) = group_names(resource.group);
        let path = format!("/apis/{}/", resource.group);
        return vec![discovery(&path, &format!("get{id}APIGroup"), &tag, GROUP)];
    }
    vec![
        discovery("/api/", "getCoreAPIVersions", "core", META),
        discovery("/apis/", "getAPIVersions", "apis", GROUPS),
        discovery("/version/", "getCodeVersion", "version", CODE),
        discovery("/openid/v1/jwks/", "getServiceAccountIssuerOpenIDKeyset", "openid", KEYS),
        discovery(
            "/.well-known/openid-configuration/",
            "getServiceAccountIssuerOpenIDConfiguration",
            "WellKnown",
            ISSUER,
        ),
    ]
}

fn write(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Value {
    let mut parameters: Vec<Value> =
        operation.parameters.iter().map(|p| json!({"$ref": format!("#/parameters/{}", p.name)})).collect();
    let body = match operation.body {
        Body::None => None,
        Body::Object => kind_schema(operation, resource, schemas),
        Body::Patch { .. } => Some(PATCH.to_owned()),
        Body::DeleteOptions => Some(DELETE_OPTIONS.to_owned()),
    };
    if let Some(name) = body {
        let required = operation.body != Body::DeleteOptions;
        let schema = json!({"$ref": Dialect::V2.reference(&name)});
        parameters.push(json!({"name": "body", "in": "body", "required": required, "schema": schema}));
    }
    let mut out = json!({
        "tags": [operation.tag],
        "description": operation.description,
        "operationId": operation.id,
        "consumes": consumes(operation),
        "produces": produces(operation, resource),
        "parameters": parameters,
        "responses": responses(operation, resource, schemas),
    });
    extend(&mut out, operation);
    out
}

fn produces(operation: &Operation, resource: &ResourceDoc<'_>) -> &'static [&'static str] {
    const ALL: &[&str] = &[
        "application/json",
        "application/yaml",
        "application/vnd.kubernetes.protobuf",
        "application/json;stream=watch",
        "application/vnd.kubernetes.protobuf;stream=watch",
    ];
    match operation.response_body {
        ResponseBody::Text => &["*/*"],
        ResponseBody::Discovery("") => &ALL[..1],
        _ if resource.table.is_custom() => &ALL[..2],
        ResponseBody::List | ResponseBody::Events => ALL,
        ResponseBody::Object | ResponseBody::Status | ResponseBody::Discovery(_) => &ALL[..3],
    }
}

fn consumes(operation: &Operation) -> &'static [&'static str] {
    match operation.body {
        Body::Patch { strategic: true } => &[
            "application/json-patch+json",
            "application/merge-patch+json",
            "application/strategic-merge-patch+json",
            "application/apply-patch+yaml",
        ],
        Body::Patch { strategic: false } => {
            &["application/json-patch+json", "application/merge-patch+json", "application/apply-patch+yaml"]
        }
        Body::None | Body::Object | Body::DeleteOptions => operation.body_types(),
    }
}

fn responses(operation: &Operation, resource: &ResourceDoc<'_>, schemas: &mut Schemas) -> Value {
    let schema = match response_schema(operation, resource, schemas) {
        Some(name) => json!({"$ref": Dialect::V2.reference(&name)}),
        None => json!({"type": "string"}),
    };
    let success = |(code, description): &(&str, &str)| {
        ((*code).to_owned(), json!({"description": description, "schema": schema}))
    };
    let mut out: Map<String, Value> = successes(operation).iter().map(success).collect();
    out.insert("401".into(), json!({"description": "Unauthorized"}));
    Value::Object(out)
}

fn parameter(parameter: &Parameter) -> Value {
    let mut out = json!({
        "name": parameter.name,
        "in": parameter.place,
        "description": parameter.description,
        "type": parameter.kind,
        "uniqueItems": true,
    });
    if parameter.place == "path" {
        out["required"] = true.into();
    }
    out
}
