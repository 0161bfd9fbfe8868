//! OpenAPI documents of extension servers. They are fetched on demand, and only the parts for the server's
//! own group are used.

use std::collections::BTreeSet;

use api::Status;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde_json::Value;

use super::{Aggregator, Backend, availability::own_identity, extension_server, proxy};
use crate::limits;

async fn fetch(aggregator: &Aggregator, backend: &Backend, path: &str) -> Result<Bytes, String> {
    let requester = own_identity();
    let read = proxy::read(aggregator, &requester, backend, path, limits::EXTENSION_RESPONSE_BYTES_MAX);
    let response = tokio::time::timeout(limits::AVAILABILITY_TIMEOUT, read).await;
    let (code, body) = response.map_err(|_| "context deadline exceeded")??;
    if code.is_success() { Ok(body) } else { Err(format!("bad status: {}", code.as_u16())) }
}

/// Returns the hash that a server's OpenAPI v3 index lists for a group version, if any.
pub(super) async fn v3_hash(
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
        Some((format!("apis/{group}/{version}"), discovered.served.as_ref()?.openapi_v3.clone()?))
    });
    documents.collect()
}

/// Fetches the OpenAPI v3 document of a group version from its extension server.
pub async fn v3_document(aggregator: &Aggregator, group: &str, version: &str) -> Result<Bytes, Status> {
    let path = format!("apis/{group}/{version}");
    let is_listed = v3_index(aggregator).iter().any(|(listed, _)| *listed == path);
    let to = extension_server(&aggregator.registry, &format!("/{path}")).filter(|_| is_listed);
    let to = to.ok_or_else(Status::no_such_resource)?;
    let document = fetch(aggregator, &to.backend, &format!("/openapi/v3/{path}")).await;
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
        let served = discovered.iter().filter(|(_, discovered)| discovered.served.is_some());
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
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
    fn a_document_with_a_dangling_reference_adds_nothing() {
        let ours = merged(&json!({"Thing": {"$ref": "#/definitions/Missing"}}));
        assert_eq!(ours, json!({"paths": {}, "definitions": {"Meta": "ours"}}));
    }
}
