//! OpenAPI documents of extension servers. They are fetched on demand, and only the parts for the server's
//! own group are used.

use std::{collections::BTreeSet, time::Duration};

use api::Status;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{Aggregator, Backend, availability::own_identity, extension_server, proxy};
use crate::{limits, reply::JSON};

/// Fetches a document with a short timeout, so that one slow server does not delay the others.
async fn fetch(aggregator: &Aggregator, backend: &Backend, path: &str) -> Result<Bytes, String> {
    fetch_within(aggregator, backend, path, limits::AVAILABILITY_TIMEOUT).await
}

async fn fetch_within(
    aggregator: &Aggregator,
    backend: &Backend,
    path: &str,
    timeout: Duration,
) -> Result<Bytes, String> {
    let requester = own_identity();
    let read = proxy::read(aggregator, &requester, backend, path, JSON, limits::EXTENSION_RESPONSE_BYTES_MAX);
    let response = tokio::time::timeout(timeout, read).await;
    let (code, body) = response.map_err(|_| "context deadline exceeded")??;
    if code.is_success() { Ok(body) } else { Err(format!("bad status: {}", code.as_u16())) }
}

/// Returns the hash of a server's OpenAPI v3 document for a group version, if it has one.
pub(super) async fn v3_hash(
    aggregator: &Aggregator,
    backend: &Backend,
    group: &str,
    version: &str,
) -> Option<String> {
    match listed_hash(aggregator, backend, group, version).await {
        Some(hash) => Some(hash),
        None => Some(api::openapi::v3::hash(&converted(aggregator, backend, group, version).await?)),
    }
}

/// Derives an OpenAPI v3 document for a server that publishes only OpenAPI v2.
async fn converted(aggregator: &Aggregator, backend: &Backend, group: &str, version: &str) -> Option<Bytes> {
    let json = fetch(aggregator, backend, "/openapi/v2").await.ok()?;
    V2Document { prefix: format!("/apis/{group}/{version}/"), json }.to_v3()
}

async fn listed_hash(
    aggregator: &Aggregator,
    backend: &Backend,
    group: &str,
    version: &str,
) -> Option<String> {
    let index: Value = api::json::from_slice(&fetch(aggregator, backend, "/openapi/v3").await.ok()?).ok()?;
    let url = index["paths"][format!("apis/{group}/{version}")]["serverRelativeURL"].as_str()?;
    let hash = url.split_once("hash=").map_or("", |(_, hash)| hash);
    Some(hash.chars().take_while(char::is_ascii_alphanumeric).collect())
}

/// Returns the path under `/openapi/v3` and the hash of each available extension server's document.
pub fn v3_index(aggregator: &Aggregator) -> Vec<(String, String)> {
    let discovered = aggregator.discovered.lock();
    let documents = discovered.iter().filter_map(|((group, version), discovered)| {
        Some((format!("apis/{group}/{version}"), discovered.openapi_v3.clone()?))
    });
    documents.collect()
}

/// Fetches the OpenAPI v3 document of a group version from its extension server.
pub async fn v3_document(aggregator: &Aggregator, group: &str, version: &str) -> Result<Bytes, Status> {
    let path = format!("apis/{group}/{version}");
    let is_listed = v3_index(aggregator).iter().any(|(listed, _)| *listed == path);
    let to = extension_server(&aggregator.registry, &format!("/{path}")).filter(|_| is_listed);
    let to = to.ok_or_else(Status::no_such_resource)?;
    let path = format!("/openapi/v3/{path}");
    let document = match fetch_within(aggregator, &to.backend, &path, limits::REQUEST_TIMEOUT).await {
        Err(why) => converted(aggregator, &to.backend, group, version).await.ok_or(why),
        fetched => fetched,
    };
    document.map_err(|why| Status::unavailable(format!("error trying to reach service: {why}")))
}

/// An extension server's OpenAPI v2 document, with the path prefix of the group version it was fetched for.
pub struct V2Document {
    prefix: String,
    json: Bytes,
}

/// Fetches the OpenAPI v2 documents of all available extension servers, skipping failures.
pub async fn v2_documents(aggregator: &Aggregator) -> Vec<V2Document> {
    let prefixes: Vec<String> = {
        let discovered = aggregator.discovered.lock();
        let served = discovered.iter().filter(|(_, discovered)| discovered.is_available);
        served.map(|((group, version), _)| format!("/apis/{group}/{version}/")).collect()
    };
    let one = |prefix: String| async move {
        let to = extension_server(&aggregator.registry, &prefix)?;
        let json = fetch(aggregator, &to.backend, "/openapi/v2").await;
        let json = json
            .inspect_err(|why| {
                tracing::debug!(prefix, why, "failed to fetch OpenAPI v2 from an extension server")
            })
            .ok()?;
        Some(V2Document { prefix, json })
    };
    let documents: Vec<_> =
        stream::iter(prefixes).map(one).buffered(limits::AVAILABILITY_PARALLEL).collect().await;
    documents.into_iter().flatten().collect()
}

impl V2Document {
    /// Returns a value that changes whenever the document or its prefix does.
    pub fn fingerprint(&self) -> String {
        format!("{}{}", self.prefix, api::openapi::v3::hash(&self.json))
    }

    /// Adds this document's paths and the definitions they reference to `ours`, without overwriting existing
    /// entries. If a reference cannot be resolved, nothing is merged, because clients would reject the entire
    /// merged document.
    pub fn merge_into(&self, ours: &mut Value) {
        let Ok(theirs) = api::json::from_slice::<Value>(&self.json) else { return };
        let paths = theirs["paths"].as_object().into_iter().flatten();
        let paths =
            paths.filter(|(path, _)| path.starts_with(&self.prefix) && ours["paths"].get(path).is_none());
        let mut added: Vec<(&str, &str, &Value)> =
            paths.map(|(path, item)| ("paths", path.as_str(), item)).collect();
        let mut unread: Vec<&Value> = added.iter().map(|(_, _, item)| *item).collect();
        let mut seen = BTreeSet::new();
        while let Some(value) = unread.pop() {
            unread.extend(value.as_array().into_iter().flatten());
            unread.extend(value.as_object().into_iter().flat_map(|fields| fields.values()));
            let Some(reference) = value["$ref"].as_str().filter(|reference| seen.insert(*reference)) else {
                continue;
            };
            let permit = reference.strip_prefix("#/").and_then(|permit| permit.split_once('/'));
            let Some((section @ ("definitions" | "parameters"), name)) = permit else { return };
            if ours[section].get(name).is_none() {
                let Some(found) = theirs[section].get(name) else { return };
                added.push((section, name, found));
                unread.push(found);
            }
        }
        for (section, name, value) in added {
            ours[section][name] = value.clone();
        }
    }

    /// Converts the group version's part of the document to OpenAPI v3. Returns `None` if that part is empty.
    fn to_v3(&self) -> Option<Bytes> {
        let mut v2 = json!({"definitions": {}, "parameters": {}});
        self.merge_into(&mut v2);
        let mut paths = v2.get_mut("paths")?.take();
        for item in paths.as_object_mut()?.values_mut() {
            convert_operation(item, &v2["parameters"]);
            for operation in item.as_object_mut().into_iter().flat_map(|item| item.values_mut()) {
                convert_operation(operation, &v2["parameters"]);
            }
        }
        let v3 = json!({"openapi": "3.0.0", "info": {"title": "Kubernetes", "version": "unversioned"},
            "paths": paths, "components": {"schemas": v2["definitions"]}});
        Some(v3.to_string().replace("\"#/definitions/", "\"#/components/schemas/").into())
    }
}

/// Converts the parameters and responses of an operation or a path to OpenAPI v3. `shared` holds the parameters
/// that references name.
fn convert_operation(operation: &mut Value, shared: &Value) {
    let Some(operation) = operation.as_object_mut() else { return };
    let content = |media: Option<&Value>, schema: &Value| -> Value {
        let mut media: Vec<&str> =
            media.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect();
        media.extend(media.is_empty().then_some("application/json"));
        media.into_iter().map(|media| (media, json!({"schema": schema}))).collect()
    };
    let (consumes, produces) = (operation.remove("consumes"), operation.remove("produces"));
    operation.remove("schemes");
    if let Some(Value::Array(parameters)) = operation.remove("parameters") {
        let mut converted = Vec::new();
        for one in &parameters {
            let name = one["$ref"].as_str().and_then(|reference| reference.strip_prefix("#/parameters/"));
            let one = name.map_or(one, |name| &shared[name]);
            if one["in"] == "body" {
                operation.insert(
                    "requestBody".into(),
                    json!({"content": content(consumes.as_ref(), &one["schema"])}),
                );
            } else {
                converted.push(json!({"name": one["name"], "in": one["in"], "required": one["required"] == true,
                    "description": one["description"].as_str().unwrap_or_default(), "schema": {"type": one["type"]}}));
            }
        }
        operation.insert("parameters".into(), converted.into());
    }
    let responses = operation.get_mut("responses").and_then(Value::as_object_mut);
    for response in responses.into_iter().flat_map(|all| all.values_mut()).filter_map(Value::as_object_mut) {
        if let Some(schema) = response.remove("schema") {
            response.insert("content".into(), content(produces.as_ref(), &schema));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(definitions: &Value) -> Value {
        let paths = json!({"/apis/a.io/v1/things": {"$ref": "#/definitions/Thing"}, "/api/v1/pods": {"$ref": "#/definitions/Pod"}});
        let json = json!({"paths": paths, "definitions": definitions}).to_string().into();
        let mut ours = json!({"paths": {}, "definitions": {"Meta": "ours"}});
        V2Document { prefix: "/apis/a.io/v1/".into(), json }.merge_into(&mut ours);
        ours
    }

    #[test]
    fn a_server_adds_its_own_group_and_changes_nothing_else() {
        let thing = json!({"items": [{"$ref": "#/definitions/Meta"}, {"$ref": "#/definitions/Thing"}]});
        let ours = merged(&json!({"Thing": thing, "Meta": "theirs", "Pod": {}}));
        assert_eq!(ours["definitions"], json!({"Meta": "ours", "Thing": thing}));
        assert_eq!(ours["paths"].as_object().unwrap().keys().collect::<Vec<_>>(), ["/apis/a.io/v1/things"]);
    }

    #[test]
    fn a_v2_document_is_converted_to_v3() {
        let schema = json!({"$ref": "#/definitions/Thing"});
        let post =
            json!({"parameters": [{"$ref": "#/parameters/b"}], "responses": {"200": {"schema": schema}}});
        let v2 = json!({"paths": {"/apis/a.io/v1/things": {"post": post}}, "definitions": {"Thing": {}},
            "parameters": {"b": {"in": "body", "schema": schema}}});
        let convert =
            |prefix: &str| V2Document { prefix: prefix.into(), json: v2.to_string().into() }.to_v3();
        let v3: Value = api::json::from_slice(&convert("/apis/a.io/v1/").unwrap()).unwrap();
        let body =
            json!({"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Thing"}}}});
        let expected = json!({"parameters": [], "requestBody": body, "responses": {"200": body}});
        assert_eq!(v3["paths"]["/apis/a.io/v1/things"]["post"], expected);
        assert_eq!(v3["components"]["schemas"], json!({"Thing": {}}));
        assert_eq!(convert("/apis/b.io/v1/"), None);
    }

    #[test]
    fn a_document_with_a_dangling_reference_adds_nothing() {
        let ours = merged(&json!({"Thing": {"$ref": "#/definitions/Missing"}}));
        assert_eq!(ours, json!({"paths": {}, "definitions": {"Meta": "ours"}}));
    }
}
