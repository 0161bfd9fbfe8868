//! Each test starts its own cluster, and uses it through kube-rs as a user's test would.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::{
    apps::v1::Deployment,
    coordination::v1::Lease,
    core::v1::{ConfigMap, Namespace, Secret},
    rbac::v1::RoleBinding,
};
use kube::{
    Api, ResourceExt as _,
    api::{
        ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
        PostParams, WatchEvent, WatchParams,
    },
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};

use super::{Cluster, Error, Webhooks, limits, wait_for};
use crate::{Context, ControlPlane, KubeContext as _, Permissions, Plugin, PluginError};

fn object<K: DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

pub(super) async fn create_map(maps: &Api<ConfigMap>, name: &str) -> kube::Result<ConfigMap> {
    maps.create(&PostParams::default(), &object(json!({"metadata": {"name": name}}))).await
}

/// The status code of a request that the server refused.
fn refusal<T>(outcome: kube::Result<T>) -> Option<u16> {
    match outcome {
        Err(kube::Error::Api(status)) => Some(status.code),
        _ => None,
    }
}

/// Creates a Deployment, and waits until its pods are ready.
pub(super) async fn deploy(client: kube::Client, name: &str) {
    let deployments = &Api::<Deployment>::default_namespaced(client);
    let labels = json!({"app": name});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "nginx"}]}});
    let spec = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
    let deployment: Deployment = object(json!({"metadata": {"name": name}, "spec": spec}));
    deployments.create(&PostParams::default(), &deployment).await.unwrap();
    let are_ready =
        move || async move { deployments.get(name).await.ok()?.status?.ready_replicas.filter(|n| *n == 3) };
    wait_for("the pods", are_ready).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_namespace_deletes_its_contents() {
    let cluster = Cluster::builder().start().await.unwrap();
    let namespaces = &Api::<Namespace>::all(cluster.client().unwrap());
    namespaces.create(&PostParams::default(), &object(json!({"metadata": {"name": "a"}}))).await.unwrap();
    let maps = Api::<ConfigMap>::namespaced(cluster.client().unwrap(), "a");
    create_map(&maps, "content").await.unwrap();
    namespaces.delete("a", &DeleteParams::default()).await.unwrap();
    let is_gone = move || async move { refusal(namespaces.get("a").await).filter(|code| *code == 404) };
    wait_for("the namespace to go", is_gone).await.unwrap();
    assert_eq!(refusal(maps.get("content").await), Some(404));
}

#[tokio::test]
async fn dependents_follow_their_owner() {
    let cluster = Cluster::builder().start().await.unwrap();
    let maps = &Api::<ConfigMap>::default_namespaced(cluster.client().unwrap());
    let uid = create_map(maps, "owner").await.unwrap().uid();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid});
    let dependent: ConfigMap = object(json!({"metadata": {"name": "dependent", "ownerReferences": [owner]}}));
    maps.create(&PostParams::default(), &dependent).await.unwrap();
    maps.delete("owner", &DeleteParams::default()).await.unwrap();
    let is_gone = move || async move { refusal(maps.get("dependent").await).filter(|code| *code == 404) };
    wait_for("the dependent to go", is_gone).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_become_ready_on_simulated_nodes() {
    let cluster = Cluster::builder().nodes(2).start().await.unwrap();
    deploy(cluster.client().unwrap(), "web").await;
}

const MANIFESTS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: ignored}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Boat, plural: boats}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: no-boats}
webhooks:
  - name: boats.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: system, name: webhook, path: /validate}}
    rules: [{apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [boats]}]
";

fn manifests() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("boats.yaml"), MANIFESTS).unwrap();
    std::fs::write(directory.path().join("README.md"), "{ not a manifest").unwrap();
    directory
}

async fn create_boat(cluster: &Cluster) -> kube::Result<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", "Boat"));
    let boats = Api::<DynamicObject>::all_with(cluster.client().unwrap(), &resource);
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    boats.create(&dry_run, &DynamicObject::new("raft", &resource)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_crds_of_a_directory_are_served_at_once() {
    let (directory, empty) = (manifests(), tempfile::tempdir().unwrap());
    let cluster = Cluster::builder().crd_directory(directory.path()).start().await.unwrap();
    create_boat(&cluster).await.unwrap();
    assert_eq!(refusal(Api::<Namespace>::all(cluster.client().unwrap()).get("ignored").await), Some(404));
    let started = Cluster::builder().crd_directory(empty.path()).start().await;
    assert!(matches!(started, Err(Error::NoManifest { .. })));
}

/// Denies every request, and includes the request path in the message.
async fn deny(request: http::Request<Incoming>) -> Result<http::Response<Full<Bytes>>, Infallible> {
    let message = format!("denied at {}", request.uri().path());
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let review: Value = serde_json::from_slice(&body).unwrap();
    let response = json!({"uid": review["request"]["uid"], "allowed": false, "status": {"message": message}});
    let review =
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    let reply = http::Response::builder().header("content-type", "application/json");
    Ok(reply.body(Full::from(review.to_string())).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_on_localhost_is_called_in_the_place_of_its_service() {
    let (directory, listener) = (manifests(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let webhooks =
        Webhooks::on_port(listener.local_addr().unwrap().port()).unwrap().directory(directory.path());
    let chain = vec![CertificateDer::from_pem_slice(webhooks.certificate().as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(webhooks.key().as_bytes()).unwrap();
    let cluster =
        &Cluster::builder().crd_directory(directory.path()).webhooks(webhooks).start().await.unwrap();
    let tls = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    tokio::spawn(async move {
        loop {
            let stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(deny)));
        }
    });
    let denied =
        wait_for("the webhook", move || async move { create_boat(cluster).await.err() }).await.unwrap();
    assert!(denied.to_string().contains("denied at /validate"), "{denied}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_additional_user_has_its_rbac_permissions() {
    let cluster = Cluster::builder().start().await.unwrap();
    let kubeconfig = cluster.user("ann", &["developers"]).unwrap().kubeconfig();
    let kubeconfig = kube::config::Kubeconfig::from_yaml(&kubeconfig).unwrap();
    let options = kube::config::KubeConfigOptions::default();
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await.unwrap();
    config.proxy_url = None;
    let maps = &Api::<ConfigMap>::default_namespaced(kube::Client::try_from(config).unwrap());
    assert_eq!(refusal(create_map(maps, "hers").await), Some(403));
    let binding: RoleBinding = object(json!({
        "metadata": {"name": "developers"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "developers"}],
    }));
    let bindings = Api::<RoleBinding>::default_namespaced(cluster.client().unwrap());
    bindings.create(&PostParams::default(), &binding).await.unwrap();
    wait_for("the binding", move || async move { create_map(maps, "hers").await.ok() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_controllers_and_nodes_outlive_the_leader() {
    let control_plane = ControlPlane::builder().configure(|options| options.leadership_s = 3);
    let mut cluster =
        Cluster::builder().control_plane(control_plane).servers(3).nodes(1).start().await.unwrap();
    let client = cluster.client().unwrap();
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    create_map(&maps, "before").await.unwrap();
    let killed = cluster.kill_leader().await.unwrap();
    assert_ne!(cluster.leader().await.unwrap().name(), killed);
    maps.get("before").await.unwrap();
    deploy(client, "after").await;
    assert!(matches!(cluster.kill_leader().await, Err(Error::Quorum(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_in_memory_watches_and_is_authorized() {
    let server = ControlPlane::builder().in_memory().start().await.unwrap();
    let maps = Api::<ConfigMap>::default_namespaced(server.kube_client());
    let selected = WatchParams::default().fields("metadata.name=seen").disable_bookmarks();
    let mut events = maps.watch(&selected, "0").await.unwrap().boxed();
    create_map(&maps, "seen").await.unwrap();
    let event = tokio::time::timeout(limits::WAIT_MAX, events.try_next()).await.unwrap().unwrap();
    assert!(matches!(event, Some(WatchEvent::Added(_))), "{event:?}");
    let maps = Api::<ConfigMap>::default_namespaced(server.kube_client_as("ann", &[]));
    assert_eq!(refusal(maps.get("seen").await), Some(403));
}

/// A plugin that hands its API client to the test each time it becomes the leader.
struct Lender(mpsc::Sender<kube::Client>);

#[async_trait::async_trait]
impl Plugin for Lender {
    fn name(&self) -> &str {
        "lender"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new().write::<ConfigMap>()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        _ = self.0.try_send(context.kube_client()?);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_client_has_its_permissions_and_fence() {
    let (sender, mut clients) = mpsc::channel(1);
    let server = ControlPlane::builder().in_memory().plugin(Lender(sender)).start().await.unwrap();
    let client = tokio::time::timeout(limits::WAIT_MAX, clients.recv()).await.unwrap().unwrap();
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    create_map(&maps, "leading").await.unwrap();
    let secrets = Api::<Secret>::default_namespaced(client);
    assert_eq!(refusal(secrets.list(&ListParams::default()).await), Some(403));

    let leases = Api::<Lease>::namespaced(server.kube_client(), "kube-system");
    let taken = Patch::Merge(json!({"spec": {"holderIdentity": "other", "leaseDurationSeconds": 600}}));
    leases.patch("lender", &PatchParams::default(), &taken).await.unwrap();
    assert_eq!(refusal(create_map(&maps, "deposed").await), Some(409));
}
