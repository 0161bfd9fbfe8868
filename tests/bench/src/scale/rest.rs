//! A JSON REST client, so that the same simulated nodes and load can run against kube-apiserver.

use std::{fmt::Write as _, net::SocketAddr, sync::Arc};

use api::{
    Reason, Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchEvent, WatchOptions, WatchStream, Write,
        WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all};
use http::{Method, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use tokio::sync::Mutex;
use tokio_util::{
    codec::{FramedRead, LinesCodec},
    io::StreamReader,
};

use crate::{
    limits::CHANGE_BYTES_MAX,
    wire::{self, Connection, Tls},
};

const JSON: &str = "application/json";

/// An API client on a single connection, to the first of its servers that is reachable.
pub(super) struct Rest {
    servers: Vec<wire::Target>,
    connection: Mutex<Option<Connection>>,
}

impl Rest {
    pub(super) fn new(servers: &[SocketAddr], tls: Option<&Tls>) -> Self {
        let servers = servers.iter().map(|&address| wire::Target { address, tls: tls.cloned() }).collect();
        Self { servers, connection: Mutex::default() }
    }

    /// Returns the current connection, or replaces it if it is closed.
    pub(super) async fn connection(&self) -> Result<Connection, Status> {
        let mut current = self.connection.lock().await;
        if let Some(connection) = current.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(connection.clone());
        }
        let mut errors = Vec::new();
        for server in &self.servers {
            match Connection::open(server).await {
                Ok(connection) => return Ok(current.insert(connection).clone()),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        Err(Status::unavailable(errors.join("; ")))
    }

    async fn open(&self, method: Method, path: &str, media: &str, body: Bytes) -> Result<Incoming, Status> {
        let connection = self.connection().await?;
        let request = connection.request(method, path).header(header::ACCEPT, JSON);
        let request = request.header(header::CONTENT_TYPE, media).body(Full::new(body));
        let response = connection.send(request.map_err(Status::internal)?).await;
        let response = response.map_err(|error| Status::unavailable(format!("{path}: {error}")))?;
        let code = response.status();
        if code.is_success() {
            return Ok(response.into_body());
        }
        let body = whole(response.into_body()).await?;
        Err(serde_json::from_slice(&body).unwrap_or_else(|_| Status::unavailable(format!("{path}: {code}"))))
    }

    async fn call(&self, method: Method, path: &str, media: &str, body: Bytes) -> Result<Bytes, Status> {
        whole(self.open(method, path, media, body).await?).await
    }
}

#[async_trait]
impl Objects for Rest {
    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        Err(Status::failure(Reason::MethodNotAllowed, "the benchmark does not use discovery"))
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        self.read(&object(target)).await
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        self.call(Method::GET, path, JSON, Bytes::new()).await
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        #[derive(Deserialize)]
        struct Page<'a> {
            metadata: Value,
            #[serde(borrow)]
            items: Vec<&'a RawValue>,
        }
        let body = self.read(&selected(scope, options)).await?;
        let page: Page = serde_json::from_slice(&body).map_err(Status::internal)?;
        let text = |name: &str| page.metadata[name].as_str().unwrap_or_default().to_owned();
        let items = page.items.iter().map(|item| body.slice_ref(item.get().as_bytes())).collect();
        Ok(List { resource_version: text("resourceVersion"), continue_token: text("continue"), items })
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        let when = |condition: bool, value: &'static str| if condition { value } else { "" };
        let parameters = [
            ("watch", "true"),
            ("labelSelector", &options.label_selector),
            ("fieldSelector", &options.field_selector),
            ("resourceVersion", &options.resource_version),
            ("allowWatchBookmarks", when(options.bookmarks || options.send_initial_events, "true")),
            ("sendInitialEvents", when(options.send_initial_events, "true")),
            ("resourceVersionMatch", when(options.send_initial_events, "NotOlderThan")),
        ];
        let body = self.open(Method::GET, &query(collection(scope), &parameters), JSON, Bytes::new()).await?;
        let reader = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
        let lines = FramedRead::with_capacity(reader, LinesCodec::new_with_max_length(CHANGE_BYTES_MAX), 0);
        Ok(Box::pin(lines.map(|line| event(&line.map_err(|error| Status::unavailable(error.to_string()))?))))
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        let path = if target.subresource.is_empty() { collection(&target.scope) } else { object(target) };
        self.call(Method::POST, &written(path, options, false), JSON, body).await
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.call(Method::PUT, &written(object(target), options, false), JSON, body).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        let (media, force) = match kind {
            PatchType::Json => ("application/json-patch+json", false),
            PatchType::Merge => ("application/merge-patch+json", false),
            PatchType::Strategic => ("application/strategic-merge-patch+json", false),
            PatchType::Apply { force } => ("application/apply-patch+yaml", force),
        };
        self.call(Method::PATCH, &written(object(target), options, force), media, body).await
    }

    async fn delete(&self, target: &Target, body: Bytes, _: &WriteOptions) -> Result<Bytes, Status> {
        self.call(Method::DELETE, &object(target), JSON, body).await
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        _: &WriteOptions,
    ) -> Result<(), Status> {
        self.call(Method::DELETE, &selected(scope, selectors), JSON, body).await.map(drop)
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        let one = |write| async move {
            match write {
                Write::Create(target, body) => self.create(&target, body, options).await,
                Write::Update(target, body) => self.update(&target, body, options).await,
                Write::Patch(target, kind, body) => self.patch(&target, kind, body, options).await,
                Write::Delete(target, body) => self.delete(&target, body, options).await,
            }
        };
        Ok(join_all(writes.into_iter().map(one)).await)
    }
}

async fn whole(body: Incoming) -> Result<Bytes, Status> {
    Ok(body.collect().await.map_err(|error| Status::unavailable(error.to_string()))?.to_bytes())
}

fn event(line: &str) -> Result<WatchEvent, Status> {
    #[derive(Deserialize)]
    struct Line<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        object: &'a RawValue,
    }
    let Line { r#type, object } = serde_json::from_str(line).map_err(Status::internal)?;
    let bytes = || Bytes::copy_from_slice(object.get().as_bytes());
    match r#type {
        "ADDED" => Ok(WatchEvent::Added(bytes())),
        "MODIFIED" => Ok(WatchEvent::Modified(bytes())),
        "DELETED" => Ok(WatchEvent::Deleted(bytes())),
        "BOOKMARK" => {
            let object: Value = serde_json::from_str(object.get()).map_err(Status::internal)?;
            let metadata = &object["metadata"];
            Ok(WatchEvent::Bookmark {
                resource_version: metadata["resourceVersion"].as_str().unwrap_or_default().to_owned(),
                initial_events_end: metadata["annotations"]["k8s.io/initial-events-end"] == "true",
            })
        }
        _ => Err(serde_json::from_str(object.get()).unwrap_or_else(Status::internal)),
    }
}

fn collection(Scope { resource, namespace }: &Scope) -> String {
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let within = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
    format!("/{root}/{}{within}/{}", resource.api_version(), resource.resource)
}

fn object(target: &Target) -> String {
    let path = format!("{}/{}/{}", collection(&target.scope), target.name, target.subresource);
    path.trim_end_matches('/').to_owned()
}

fn selected(scope: &Scope, options: &ListOptions) -> String {
    let limit = if options.limit == 0 { String::new() } else { options.limit.to_string() };
    let parameters: [(&str, &str); 5] = [
        ("labelSelector", &options.label_selector),
        ("fieldSelector", &options.field_selector),
        ("limit", &limit),
        ("continue", &options.continue_token),
        ("resourceVersion", &options.resource_version),
    ];
    query(collection(scope), &parameters)
}

fn written(path: String, options: &WriteOptions, force: bool) -> String {
    let (dry_run, force) = (if options.dry_run { "All" } else { "" }, if force { "true" } else { "" });
    query(path, &[("fieldManager", &options.field_manager), ("dryRun", dry_run), ("force", force)])
}

/// Appends the parameters that have a value.
fn query(mut path: String, parameters: &[(&str, &str)]) -> String {
    for (at, (name, value)) in parameters.iter().filter(|(_, value)| !value.is_empty()).enumerate() {
        let _ = write!(path, "{}{name}=", if at == 0 { '?' } else { '&' });
        for byte in value.bytes() {
            match byte.is_ascii_alphanumeric() {
                true => path.push(byte.into()),
                false => drop(write!(path, "%{byte:02X}")),
            }
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use api::resource::GroupVersionResource;

    use super::*;

    #[test]
    fn paths_are_those_of_the_rest_api() {
        let pod = Target::new(GroupVersionResource::new("", "v1", "pods"), "shop", "web");
        assert_eq!(object(&pod.clone().subresource("status")), "/api/v1/namespaces/shop/pods/web/status");
        let options = ListOptions { field_selector: "a=b".into(), limit: 5, ..ListOptions::default() };
        assert_eq!(
            selected(&pod.scope, &options),
            "/api/v1/namespaces/shop/pods?fieldSelector=a%3Db&limit=5"
        );
        let driver = Target::new(GroupVersionResource::new("storage.k8s.io", "v1", "csinodes"), "", "n");
        assert_eq!(object(&driver), "/apis/storage.k8s.io/v1/csinodes/n");
    }

    #[test]
    fn an_error_in_a_watch_keeps_its_code() {
        let line =
            r#"{"type":"ERROR","object":{"kind":"Status","apiVersion":"v1","reason":"Expired","code":410}}"#;
        assert_eq!(event(line).unwrap_err().code, 410);
    }
}
