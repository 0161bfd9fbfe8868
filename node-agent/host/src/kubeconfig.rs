//! Finds and derives kubeconfigs, and connects to the API as a kubeconfig's user.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use api::objects::Scope;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use http::{Method, Request, header};
use http_body_util::{BodyExt as _, Limited};
pub use kube::config::Kubeconfig;
use kube::{
    client::Body,
    config::{KubeConfigOptions, KubeconfigError},
};
use operations::files::failed;
use registry::past::{self, PointInTime};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use volume_backups::{
    admin::{Connection, Response},
    resources::VolumeOperation,
};

use crate::target::{self, Target};

/// Maximum size of a buffered response body, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Timeout for the response headers, and separately for a buffered body. Slightly longer than the server's
/// request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);
const VOLUME_OPERATIONS: &str = "/apis/kontiki.io/v1alpha1/volumeoperations";

/// An error from using a kubeconfig or sending an API request.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("no kubeconfig was found: pass --kubeconfig, or set KUBECONFIG")]
    NotFound,
    #[error("{0} and {1} select different clusters: pass --kubeconfig, or set KUBECONFIG")]
    Ambiguous(PathBuf, PathBuf),
    #[error("cannot use the kubeconfig")]
    Invalid(#[from] KubeconfigError),
    #[error("cannot use the kubeconfig")]
    Client(#[from] Box<kube::Error>),
    #[error("no current context is set: pass --context")]
    NoCurrentContext,
    #[error("there is no context {0}")]
    NoContext(Value),
    #[error("the context has no cluster")]
    NoCluster,
    #[error("the cluster has no server")]
    NoServer,
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("cannot reach the server at {server}")]
    Unreachable { server: http::Uri, source: Box<dyn std::error::Error + Send + Sync> },
    #[error(transparent)]
    Status(#[from] api::Status),
    #[error("the server returned {code}: {body}")]
    Http { code: http::StatusCode, body: String },
    #[error("cannot read the server's response")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("timed out reading the server's response")]
    Timeout,
    #[error("cannot decode the server's response")]
    Decode(#[source] serde_json::Error),
}

/// An API client that authenticates with a kubeconfig.
#[derive(Clone)]
pub struct Api {
    client: kube::Client,
    config: std::sync::Arc<kube::Config>,
    /// The server's address.
    pub server: http::Uri,
    /// The namespace of the context, or `default`.
    pub namespace: String,
}

/// Reads the kubeconfig at `path` or, if that is unset, the one of the first [target](target::candidates) that
/// has a kubeconfig.
///
/// Refuses to prefer the installed kubeconfig to one for another cluster. The user may expect the cluster that
/// `kubectl` shows, and commands such as `rollback` would change this machine's instead.
pub fn find(path: Option<&Path>) -> Result<Kubeconfig, Error> {
    let mut files = Vec::new();
    for target in target::candidates(path, None) {
        match target {
            Target::Kubeconfig(file) if path.is_some() => return Ok(Kubeconfig::read_from(file)?),
            Target::KubeconfigVariable => return Kubeconfig::from_env()?.ok_or(Error::NotFound),
            Target::Kubeconfig(file) => files.push(file),
            Target::Directory(dir) => files.push(dir.join("kubeconfig")),
            Target::Machine => files.push(target::KUBECONFIG.into()),
        }
    }
    read_first(files, Path::new(target::KUBECONFIG))
}

/// Reads the first of `files` that exists. If that is `installed`, the next one must have the same cluster CA.
fn read_first(files: Vec<PathBuf>, installed: &Path) -> Result<Kubeconfig, Error> {
    let mut files = files.into_iter().filter(|file| file.exists());
    let first = files.next().ok_or(Error::NotFound)?;
    let kubeconfig = Kubeconfig::read_from(&first)?;
    if first.as_path() == installed
        && let Some(next) = files.next()
        && current_ca(&Kubeconfig::read_from(&next)?) != current_ca(&kubeconfig)
    {
        return Err(Error::Ambiguous(first, next));
    }
    Ok(kubeconfig)
}

/// Returns the embedded CA certificates of the current context's cluster.
fn current_ca(kubeconfig: &Kubeconfig) -> Option<&str> {
    let current = kubeconfig.current_context.as_ref()?;
    let context = kubeconfig.contexts.iter().find(|named| named.name == *current)?.context.as_ref()?;
    let cluster = kubeconfig.clusters.iter().find(|named| named.name == context.cluster)?;
    cluster.cluster.as_ref()?.certificate_authority_data.as_deref()
}

impl Api {
    /// Connects with the current context.
    #[boxed]
    pub async fn connect(kubeconfig: Kubeconfig) -> Result<Self, Error> {
        let mut config =
            kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        // An interactive command should fail immediately if the server is not ready.
        config.default_retry = false;
        Self::new(config)
    }

    fn new(config: kube::Config) -> Result<Self, Error> {
        let (server, namespace) = (config.cluster_url.clone(), config.default_namespace.clone());
        let client = kube::Client::try_from(config.clone()).map_err(Box::new)?;
        Ok(Self { client, config: config.into(), server, namespace })
    }

    /// Returns a client for another address of the same cluster. The server certificate must be signed by the
    /// same CA.
    pub fn at(&self, server: http::Uri) -> Result<Self, Error> {
        let mut config = kube::Config::clone(&self.config);
        config.cluster_url = server;
        Self::new(config)
    }

    /// Sends a JSON request and decodes the JSON response. PATCH requests use merge patch. `path` includes
    /// the query string.
    pub async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Error> {
        let media = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let response = read(self.send(method, path, media, body).await?).await?;
        api::json::from_slice(&response).map_err(Error::Decode)
    }

    /// Sends a GET request and streams the response body, which may be long-lived.
    #[boxed]
    pub async fn stream(&self, path: &str) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let body = self.send(Method::GET, path, "application/json", Vec::new()).await?;
        Ok(body.into_data_stream().map(|piece| piece.map_err(|why| Error::Body(why.into()))).boxed())
    }

    /// Sends a request with any media type, and returns the response body on success.
    #[boxed]
    pub async fn send(&self, method: Method, path: &str, media: &str, body: Vec<u8>) -> Result<Body, Error> {
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media);
        let sending = Box::pin(self.client.send(request.body(Body::from(body))?));
        let unreachable = |source| Error::Unreachable { server: self.server.clone(), source };
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, sending).await;
        let response =
            response.map_err(|why| unreachable(why.into()))?.map_err(|why| unreachable(why.into()))?;
        let code = response.status();
        if code.is_success() {
            return Ok(response.into_body());
        }
        let text = read(response.into_body()).await?;
        Err(match api::json::from_slice::<api::Status>(&text) {
            Ok(status) => status.into(),
            Err(_) => Error::Http { code, body: String::from_utf8_lossy(&text).trim().to_owned() },
        })
    }
}

impl Connection for Api {
    fn list_json(&self, Scope { resource, namespace }: Scope, fields: String) -> Response<'_, Vec<Bytes>> {
        let root = if resource.group.is_empty() { "api" } else { "apis" };
        let within = if namespace.is_empty() { namespace } else { format!("/namespaces/{namespace}") };
        let path = format!(
            "/{root}/{}{within}/{}?fieldSelector={fields}",
            resource.api_version(),
            resource.resource
        );
        Box::pin(async move {
            let list: Result<Value, _> = self.json(Method::GET, &path, None).await;
            let list = list.map_err(|why| client_error("list", resource.resource, why))?;
            Ok(list["items"].as_array().into_iter().flatten().map(|item| item.to_string().into()).collect())
        })
    }

    fn create_operation(&self, operation: VolumeOperation) -> Response<'_, ()> {
        let body = json!(operation);
        Box::pin(async move {
            let created: Result<Value, _> = self.json(Method::POST, VOLUME_OPERATIONS, Some(&body)).await;
            created.map(drop).map_err(|why| client_error("create", "a VolumeOperation".to_owned(), why))
        })
    }

    fn patch_operation(&self, name: String, patch: Value) -> Response<'_, ()> {
        Box::pin(async move {
            let path = format!("{VOLUME_OPERATIONS}/{name}");
            let patched: Result<Value, _> = self.json(Method::PATCH, &path, Some(&patch)).await;
            patched.map(drop).map_err(|why| client_error("patch", name, why))
        })
    }
}

fn client_error(doing: &'static str, what: String, error: Error) -> client::Error {
    let status = match error {
        Error::Status(status) => status,
        Error::Http { code: http::StatusCode::NOT_FOUND, .. } => api::Status::no_such_resource(),
        other => api::Status::unavailable(client::error::chain(&other)),
    };
    client::Error::Api { doing, what, source: Box::new(status) }
}

async fn read(body: Body) -> Result<Bytes, Error> {
    let read = tokio::time::timeout(RESPONSE_TIMEOUT, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
    let read = read.map_err(|_| Error::Timeout)?;
    Ok(read.map_err(Error::Body)?.to_bytes())
}

/// Derives a kubeconfig that contains only the current context and views the cluster at a past point in time.
pub fn at_point_in_time(kubeconfig: &Kubeconfig, at: PointInTime) -> Result<Value, Error> {
    let kubeconfig = json!(kubeconfig);
    let find = |list: &str, name: &Value| {
        kubeconfig[list].as_array().into_iter().flatten().find(|entry| entry["name"] == *name).cloned()
    };
    let current = &kubeconfig["current-context"];
    let name = format!("{}-at-{at}", current.as_str().ok_or(Error::NoCurrentContext)?);
    let mut context = find("contexts", current).ok_or_else(|| Error::NoContext(current.clone()))?;
    let mut cluster = find("clusters", &context["context"]["cluster"]).ok_or(Error::NoCluster)?;
    let mut user = find("users", &context["context"]["user"]);
    let address = address_at(cluster["cluster"]["server"].as_str().ok_or(Error::NoServer)?, at);
    cluster["cluster"]["server"] = address.into();
    cluster["name"] = name.as_str().into();
    context["name"] = name.as_str().into();
    context["context"]["cluster"] = name.as_str().into();
    // Make paths absolute, because the new file may be saved in another directory.
    for entry in user.iter_mut().chain([&mut cluster]) {
        for file in [
            "/cluster/certificate-authority",
            "/user/client-certificate",
            "/user/client-key",
            "/user/tokenFile",
        ] {
            if let Some(Value::String(path)) = entry.pointer_mut(file).filter(|path| **path != "") {
                *path = std::path::absolute(&*path)
                    .map_err(failed("resolve", &*path))?
                    .to_string_lossy()
                    .into_owned();
            }
        }
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name,
        "clusters": [cluster], "contexts": [context], "users": user.as_slice(),
    }))
}

/// Returns the server URL for reading at the point in time `at`, replacing any point in time already in
/// `url`.
pub fn address_at(url: &str, at: PointInTime) -> String {
    let server = url.split_once(past::PREFIX).map_or(url, |(server, _)| server);
    format!("{}{}{at}", server.trim_end_matches('/'), past::PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_kubeconfig_does_not_hide_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        for (name, ca) in [("installed", "YQ=="), ("copy", "YQ=="), ("other", "Yg==")] {
            let kubeconfig = json!({
                "current-context": name,
                "contexts": [{"name": name, "context": {"cluster": "a", "user": "a"}}],
                "clusters": [{"name": "a", "cluster": {"certificate-authority-data": ca}}],
            });
            std::fs::write(dir.path().join(name), kubeconfig.to_string()).unwrap();
        }
        let read = |names: &[&str]| {
            let files = names.iter().map(|name| dir.path().join(name)).collect();
            read_first(files, &dir.path().join("installed")).map(|found| found.current_context.unwrap())
        };
        assert_eq!(read(&["installed", "missing", "copy"]).unwrap(), "installed");
        assert_eq!(read(&["missing", "other", "installed"]).unwrap(), "other");
        assert!(matches!(read(&["installed", "missing", "other"]), Err(Error::Ambiguous(..))));
    }
}
