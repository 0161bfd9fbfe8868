//! A blocking REST client with discovery, for Kontiki and kube-apiserver.

use std::{fmt, sync::Arc};

use anyhow::{Context as _, ensure};
use api::GroupVersionKind;
use bytes::Bytes;
use harness::{Credentials, WAIT_TIMEOUT, wait_for};
use http_body_util::BodyExt as _;
use http_client::tls::Trust;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::corpus::items;

pub const JSON: &str = "application/json";
pub const MERGE_PATCH: &str = "application/merge-patch+json";
/// The path of the tenant's namespace, below an API version.
pub const NAMESPACE: &str = "namespaces/fuzz";

pub struct Client {
    pub runtime: Runtime,
    pool: http_client::Client,
    url: String,
}

pub struct Response {
    pub code: u16,
    pub body: Bytes,
}

/// One version of a resource or subresource.
pub struct Resource {
    pub kind: GroupVersionKind,
    /// The path of the collection.
    pub path: String,
    /// Empty for the resource itself.
    pub subresource: String,
    verbs: Value,
}

impl Client {
    pub fn new(url: &str, credentials: &Credentials) -> anyhow::Result<Self> {
        // The server is on loopback, and kube-apiserver's certificate is self-signed.
        let tls = Trust::insecure().with_identity(&credentials.certificate, &credentials.key)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime, pool: http_client::Client::builder(Arc::new(tls)).build(), url: url.to_owned() })
    }

    /// Sends a request. Only the lack of a response is an error.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> anyhow::Result<Response> {
        let request = http::Request::builder().method(method).uri(format!("{}{path}", self.url));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let exchange = async {
            let response = self.pool.request(request.body(http_client::full(body.into()))?).await?;
            anyhow::Ok(Response {
                code: response.status().as_u16(),
                body: response.into_body().collect().await?.to_bytes(),
            })
        };
        let response = self.runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, exchange).await? });
        response.with_context(|| format!("no response to {method} {path}"))
    }

    pub fn get(&self, path: &str, media_type: &str) -> anyhow::Result<Response> {
        self.send("GET", path, &[("accept", media_type)], String::new())
    }

    /// Creates an object unless it exists.
    pub fn create(&self, path: &str, object: &Value) -> anyhow::Result<()> {
        let response = self.send("POST", path, &[("content-type", JSON)], object.to_string())?;
        ensure!(matches!(response.code, 201 | 409), "POST {path}: {response}");
        Ok(())
    }

    pub fn patch(&self, path: &str, patch: &Value) -> anyhow::Result<Response> {
        self.send("PATCH", path, &[("content-type", MERGE_PATCH)], patch.to_string())
    }

    /// Deletes an object as an administrator would force it: without a grace period or finalizers.
    pub fn remove(&self, path: &str) -> anyhow::Result<()> {
        // The outer error is retried. The inner one is final, because the server is gone.
        wait_for(&format!("{path} is deleted"), || match self.try_remove(path) {
            Ok(Some(obstacle)) => Err(anyhow::Error::msg(obstacle)),
            result => Ok(result.map(drop)),
        })?
    }

    fn try_remove(&self, path: &str) -> anyhow::Result<Option<String>> {
        let delete = format!("{path}?gracePeriodSeconds=0&propagationPolicy=Background");
        let deleted = self.send("DELETE", &delete, &[], String::new())?;
        if deleted.code == 404 || deleted.json().is_ok_and(|status| status["status"] == "Success") {
            return Ok(None);
        }
        let patched = self.patch(path, &json!({"metadata": {"finalizers": null}}))?;
        if let Ok(mut namespace) = patched.json()
            && namespace["kind"] == "Namespace"
        {
            namespace["spec"] = json!({});
            self.send("PUT", &format!("{path}/finalize"), &[("content-type", JSON)], namespace.to_string())?;
        }
        Ok((self.get(path, JSON)?.code != 404).then(|| format!("DELETE: {deleted}; PATCH: {patched}")))
    }

    /// Lists all served resources in all versions, sorted by path.
    pub fn discover(&self) -> anyhow::Result<Vec<Resource>> {
        let groups = self.get("/apis", JSON)?.json()?;
        let versions = items(&groups["groups"]).flat_map(|group| items(&group["versions"]));
        let mut all = Vec::new();
        for version in versions.filter_map(|version| version["groupVersion"].as_str()).chain(["v1"]) {
            let root = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
            for one in items(&self.get(&root, JSON)?.json()?["resources"]) {
                let [name, kind] = ["name", "kind"].map(|field| one[field].as_str().unwrap_or_default());
                let (plural, subresource) = name.split_once('/').unwrap_or((name, ""));
                let path = if one["namespaced"] == true {
                    format!("{root}/{NAMESPACE}/{plural}")
                } else {
                    format!("{root}/{plural}")
                };
                let kind = GroupVersionKind::from_api_version(version, kind);
                all.push(Resource {
                    kind,
                    path,
                    subresource: subresource.to_owned(),
                    verbs: one["verbs"].clone(),
                });
            }
        }
        all.sort_by(|a, b| (&a.path, &a.subresource).cmp(&(&b.path, &b.subresource)));
        Ok(all)
    }
}

impl Response {
    /// Returns the body of a successful response.
    pub fn success(&self) -> anyhow::Result<&[u8]> {
        ensure!(self.code < 300, "{self}");
        Ok(&self.body)
    }

    /// Parses the body of a successful response.
    pub fn json(&self) -> anyhow::Result<Value> {
        Ok(api::schema::parse_json(self.success()?)?.value)
    }

    /// Parses the body of an error response.
    pub fn status(&self) -> Value {
        api::json::from_slice(&self.body).unwrap_or_default()
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status().get("message") {
            Some(message) => write!(f, "{} {:.400}", self.code, message.to_string()),
            None => write!(f, "{} {:.400}", self.code, self.body.escape_ascii().to_string()),
        }
    }
}

impl Resource {
    pub fn allows(&self, verb: &str) -> bool {
        items(&self.verbs).any(|allowed| allowed == verb)
    }

    /// Whether the object is created through this resource.
    pub fn serves(&self, object: &Value) -> bool {
        self.subresource.is_empty()
            && object["kind"] == self.kind.kind
            && object["apiVersion"] == self.kind.api_version()
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = self.path.rsplit('/').next().unwrap_or_default();
        f.write_str(
            format!("{} {plural}/{}", self.kind.api_version(), self.subresource).trim_end_matches('/'),
        )
    }
}
