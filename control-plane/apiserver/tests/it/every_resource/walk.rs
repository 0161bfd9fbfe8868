//! Lists everything in discovery, creates an object of each resource, and sends requests over each transport.

use std::collections::BTreeMap;

use api::Status;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Method;
use kontiki_apiserver::pki;
use proto::objects::{
    self as wire, objects_client::ObjectsClient, patch_request::Type, watch_request::Action,
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::harness::{ACCOUNTS, Client, Cluster, named, wait_for};

/// The user whose requests are tested. The administrator prepares them.
pub const USER: &str = "walker";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Rest,
    Grpc,
}

/// A resource or subresource in discovery.
#[derive(Clone, Debug)]
pub struct Entry {
    pub group: String,
    pub version: String,
    pub resource: String,
    pub subresource: String,
    /// The namespace of the object; empty if the resource is cluster-scoped.
    pub namespace: &'static str,
    /// The name of the object.
    pub name: String,
    pub kind: String,
    /// The verbs in discovery, and `apply` if `patch` is among them.
    pub verbs: Vec<String>,
    /// The body of a create request, or null.
    pub body: Value,
}

impl Entry {
    pub fn serves(&self, verb: &str) -> bool {
        self.verbs.iter().any(|served| served == verb)
    }

    /// Whether this is a stream from a node or a pod.
    pub fn is_stream(&self) -> bool {
        self.kind.ends_with("Options") || self.subresource == "log"
    }

    fn collection(&self) -> String {
        let prefix = if self.group.is_empty() { "/api".into() } else { format!("/apis/{}", self.group) };
        let namespace = if self.namespace.is_empty() { "" } else { "/namespaces/default" };
        format!("{prefix}/{}{namespace}/{}", self.version, self.resource)
    }

    /// Returns the path of the object, without the subresource.
    pub fn object(&self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }

    pub fn path(&self) -> String {
        format!("{}/{}", self.object(), self.subresource).trim_end_matches('/').to_owned()
    }
}

/// One request. `verb` may be `apply`, which is forced.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub entry: &'a Entry,
    pub verb: &'a str,
    pub body: &'a Value,
    pub manager: &'a str,
    pub dry_run: bool,
}

pub struct Walk {
    pub entries: Vec<Entry>,
    pub admin: Client,
    /// The verb, group, version, resource and subresource of every request that [`USER`] has sent.
    pub sent: Vec<[String; 5]>,
    rest: Client,
    grpc: ObjectsClient<Channel>,
}

impl Walk {
    /// Creates one object of every stored resource, including a custom resource.
    pub async fn prepare(cluster: &Cluster) -> Self {
        let csr = pki::signing_request(&pki::signing_key().unwrap(), "a", "b", &[]).unwrap();
        let der: String = csr.lines().filter(|line| !line.starts_with('-')).collect();
        let text = include_str!("objects.yaml")
            .replace("$CA", &json!(cluster.authority.certificate()).to_string())
            .replace("$CSR_DER", &der)
            .replace("$CSR", &STANDARD.encode(&csr));
        let bodies: BTreeMap<String, Value> = serde_saphyr::from_str(&text).unwrap();
        let mut admin = cluster.admin().await;
        admin.post(ACCOUNTS, &named("ServiceAccount", "default")).await;
        let definition = &bodies["customresourcedefinitions.apiextensions.k8s.io"];
        admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
        wait_for("the CRD", async || admin.get("/apis/example.com/v1").await.code == 200).await;
        let entries = discover(&mut admin, &bodies).await;
        assert!(entries.iter().any(|entry| entry.resource == "boats" && entry.subresource == "scale"));
        let mut faults = Vec::new();
        for entry in entries.iter().filter(|entry| entry.subresource.is_empty() && entry.serves("update")) {
            let response = admin.post(&entry.collection(), &entry.body).await;
            if response.code != 201 && response.code != 409 {
                faults.push(format!("{}: {}", entry.collection(), response.message()));
            }
        }
        assert!(faults.is_empty(), "objects.yaml has invalid objects:\n{}", faults.join("\n"));
        let rest = cluster.as_user(USER, &["system:masters"]).await;
        let grpc = ObjectsClient::new(cluster.channel_as(USER, &["system:masters"]));
        Self { entries, admin, sent: Vec::new(), rest, grpc }
    }

    /// Sends a request as [`USER`].
    pub async fn send(
        &mut self,
        cluster: &Cluster,
        by: Transport,
        request: Request<'_>,
    ) -> Result<(), Status> {
        let Entry { group, version, resource, subresource, .. } = request.entry;
        let verb = request.verb.replace("apply", "patch");
        self.sent.push([&verb, group, version, resource, subresource].map(String::clone));
        match by {
            Transport::Rest => self.by_rest(cluster, request).await,
            Transport::Grpc => self.by_grpc(request).await.map_err(|failure| {
                let status = failure.metadata().get_bin("kontiki-status-bin").unwrap().to_bytes().unwrap();
                serde_json::from_slice(&status).unwrap()
            }),
        }
    }

    async fn by_rest(&mut self, cluster: &Cluster, request: Request<'_>) -> Result<(), Status> {
        let Request { entry, verb, body, manager, dry_run } = request;
        // A connect request cannot be a dry run.
        let dry_run = dry_run && !entry.is_stream();
        let options = format!("fieldManager={manager}{}", if dry_run { "&dryRun=All" } else { "" });
        let one = format!("{}?{options}", entry.path());
        let all = format!("{}?{options}", entry.collection());
        let selected = format!("{all}&fieldSelector=metadata.name%3D{}", entry.name);
        let (method, path, media) = match verb {
            "get" => (Method::GET, one, ""),
            "list" => (Method::GET, all, ""),
            "watch" => {
                // A watch occupies its HTTP/1.1 connection.
                let mut client = cluster.as_user(USER, &["system:masters"]).await;
                let response = client.open(Method::GET, &format!("{all}&watch=1"), "", "").await;
                return if response.status() == 200 {
                    Ok(())
                } else {
                    Err(Status::internal(response.status()))
                };
            }
            "create" if entry.subresource.is_empty() => (Method::POST, all, "application/json"),
            "create" => (Method::POST, one, "application/json"),
            "update" => (Method::PUT, one, "application/json"),
            "patch" => (Method::PATCH, one, "application/merge-patch+json"),
            "apply" => (Method::PATCH, format!("{one}&force=true"), "application/apply-patch+yaml"),
            "delete" => (Method::DELETE, one, ""),
            "deletecollection" => (Method::DELETE, selected, ""),
            _ => panic!("discovery has the unknown verb {verb}"),
        };
        let body = if media.is_empty() || entry.is_stream() { String::new() } else { body.to_string() };
        let response = self.rest.send(method, &path, media, body).await;
        if response.code.is_success() {
            Ok(())
        } else {
            Err(serde_json::from_slice(&response.body).unwrap_or_else(|_| Status::internal(response.code)))
        }
    }

    async fn by_grpc(&mut self, request: Request<'_>) -> Result<(), tonic::Status> {
        let Request { verb, dry_run, .. } = request;
        let Entry { group, version, resource, subresource, name, namespace, .. } = request.entry.clone();
        let (resource, namespace) = (Some(wire::Resource { group, version, resource }), namespace.to_owned());
        let (body, field_manager) = (request.body.to_string().into(), request.manager.to_owned());
        let (options, fence) = (if dry_run { r#"{"dryRun": ["All"]}"# } else { "" }.into(), None);
        let grpc = &mut self.grpc;
        match verb {
            "get" => {
                let request =
                    wire::GetRequest { resource, namespace, name, subresource, ..Default::default() };
                grpc.get(request).await.map(drop)
            }
            "list" => {
                grpc.list(wire::ListRequest { resource, namespace, ..Default::default() }).await.map(drop)
            }
            "watch" => {
                let start =
                    wire::WatchStart { resource, namespace, send_initial_events: true, ..Default::default() };
                let request = wire::WatchRequest { watch_id: 1, action: Some(Action::Start(start)) };
                let first = grpc.watch(tokio_stream::once(request)).await?.into_inner().message().await?;
                assert!(first.as_ref().is_some_and(|first| !first.ended), "{first:?}");
                Ok(())
            }
            "create" => {
                let request = wire::CreateRequest {
                    resource,
                    namespace,
                    name,
                    subresource,
                    body,
                    dry_run,
                    field_manager,
                    fence,
                };
                grpc.create(request).await.map(drop)
            }
            "update" => {
                let request = wire::UpdateRequest {
                    resource,
                    namespace,
                    name,
                    subresource,
                    body,
                    dry_run,
                    field_manager,
                    fence,
                };
                grpc.update(request).await.map(drop)
            }
            "patch" | "apply" => {
                let force = verb == "apply";
                let r#type = if force { Type::Apply } else { Type::Merge }.into();
                let request = wire::PatchRequest {
                    resource,
                    namespace,
                    name,
                    subresource,
                    r#type,
                    body,
                    dry_run,
                    field_manager,
                    force,
                    fence,
                };
                grpc.patch(request).await.map(drop)
            }
            "delete" => {
                grpc.delete(wire::DeleteRequest { resource, namespace, name, options, fence }).await.map(drop)
            }
            "deletecollection" => {
                let field_selector = format!("metadata.name={name}");
                let request = wire::DeleteCollectionRequest {
                    resource,
                    namespace,
                    field_selector,
                    options,
                    ..Default::default()
                };
                grpc.delete_collection(request).await.map(drop)
            }
            _ => panic!("discovery has the unknown verb {verb}"),
        }
    }
}

async fn discover(admin: &mut Client, bodies: &BTreeMap<String, Value>) -> Vec<Entry> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut versions = vec![(String::new(), "v1".to_owned(), "/api/v1".to_owned())];
    for group in admin.get("/apis").await.json()["groups"].as_array().unwrap() {
        for version in group["versions"].as_array().unwrap() {
            let path = format!("/apis/{}", text(&version["groupVersion"]));
            versions.push((text(&group["name"]), text(&version["version"]), path));
        }
    }
    let mut entries = Vec::new();
    for (group, version, path) in versions {
        let body_of = |name: &str| {
            let keys = [format!("{name}.{group}/{version}"), format!("{name}.{group}")];
            keys.iter().find_map(|key| bodies.get(key.trim_end_matches('.'))).cloned()
        };
        for listed in admin.get(&path).await.json()["resources"].as_array().unwrap() {
            let qualified = text(&listed["name"]);
            let (resource, subresource) = qualified.split_once('/').unwrap_or((&qualified, ""));
            let name = body_of(resource).and_then(|body| body.pointer("/metadata/name").map(text));
            let mut entry = Entry {
                group: group.clone(),
                version: version.clone(),
                resource: resource.into(),
                subresource: subresource.into(),
                namespace: if listed["namespaced"] == true { "default" } else { "" },
                name: name
                    .unwrap_or_else(|| if resource == "componentstatuses" { "etcd-0" } else { "x" }.into()),
                kind: text(&listed["kind"]),
                verbs: listed["verbs"].as_array().unwrap().iter().map(text).collect(),
                body: Value::Null,
            };
            if entry.serves("patch") && !entry.is_stream() {
                entry.verbs.push("apply".into());
            }
            if entry.serves("create") && !entry.is_stream() {
                entry.body =
                    body_of(&qualified).unwrap_or_else(|| panic!("objects.yaml lacks {path}/{qualified}"));
                if !entry.kind.ends_with("Review") {
                    entry.body["metadata"]["name"] = entry.name.as_str().into();
                }
            }
            entries.push(entry);
        }
    }
    entries
}
