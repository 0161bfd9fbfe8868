//! Test fixture: a registry with a namespace, and helpers for calling it.

use std::{sync::Arc, time::Duration};

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
};
use futures::StreamExt as _;
use registry::{
    Caller, Deleted, Event, EventKind, FieldValidation, ListOptions, Listed, Options, PatchBody, Registry,
    WatchOptions, WatchStream, WriteOptions, Written, encryption::Encryption,
};
use serde_json::{Value, json};
use store_client::memory::MemoryKv;
use tokio_util::sync::CancellationToken;

pub struct World {
    pub registry: Registry,
    pub kv: MemoryKv,
    pub caller: Caller,
    pub shutdown: CancellationToken,
}

impl Drop for World {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

pub async fn bare() -> World {
    with_options(Options::default()).await
}

pub async fn with_options(options: Options) -> World {
    let kv = MemoryKv::with_retention(&options.history.store_retention());
    let world = World::start(kv, options, Encryption::default()).await;
    world.registry.ready().await.unwrap();
    world
}

/// Starts a registry with the namespace `d` and its default service account.
pub async fn world() -> World {
    let world = bare().await;
    world.populate().await;
    world
}

pub fn gvr(plural: &str) -> GroupVersionResource {
    let (group, version) = match plural {
        "deployments" | "replicasets" | "statefulsets" | "daemonsets" => ("apps", "v1"),
        "jobs" | "cronjobs" => ("batch", "v1"),
        "leases" => ("coordination.k8s.io", "v1"),
        "ipaddresses" | "servicecidrs" => ("networking.k8s.io", "v1"),
        "deviceclasses" | "resourceclaims" => ("resource.k8s.io", "v1"),
        "runtimeclasses" => ("node.k8s.io", "v1"),
        "storageclasses" => ("storage.k8s.io", "v1"),
        "poddisruptionbudgets" => ("policy", "v1"),
        "horizontalpodautoscalers" => ("autoscaling", "v1"),
        _ if is_admission(plural) => ("admissionregistration.k8s.io", "v1"),
        _ => ("", "v1"),
    };
    GroupVersionResource::new(group, version, plural)
}

fn is_admission(plural: &str) -> bool {
    plural.ends_with("webhookconfigurations") || plural.contains("admissionpolic")
}

pub fn at(plural: &str, name: &str) -> Target {
    const CLUSTER: [&str; 8] = [
        "deviceclasses",
        "namespaces",
        "nodes",
        "ipaddresses",
        "servicecidrs",
        "runtimeclasses",
        "storageclasses",
        "persistentvolumes",
    ];
    let is_global = CLUSTER.contains(&plural) || is_admission(plural);
    let namespace = if is_global { "" } else { "d" };
    Target::new(gvr(plural), namespace, name)
}

pub fn scope(plural: &str) -> Scope {
    at(plural, "").scope
}

/// The identity of a node agent.
pub fn as_node(name: &str) -> Caller {
    Caller { user: format!("system:node:{name}"), groups: vec!["system:nodes".into()], ..Caller::default() }
}

impl World {
    /// Starts a server on a store, without waiting until it is ready.
    pub async fn start(kv: MemoryKv, options: Options, encryption: Encryption) -> Self {
        let (store, shutdown) = (Arc::new(kv.clone()), CancellationToken::new());
        let registry = Registry::start_encrypted(store, options, encryption, shutdown.clone()).await.unwrap();
        let caller = Caller::new("alice", &["system:masters"]);
        Self { registry, kv, caller, shutdown }
    }

    pub async fn populate(&self) {
        self.create("namespaces", json!({"metadata": {"name": "d"}})).await.unwrap();
        self.create("serviceaccounts", json!({"metadata": {"name": "default"}})).await.unwrap();
    }

    pub fn strict() -> WriteOptions {
        WriteOptions {
            field_validation: FieldValidation::Strict,
            field_manager: "test".into(),
            ..WriteOptions::default()
        }
    }

    pub async fn create(&self, plural: &str, object: Value) -> Result<Value, Status> {
        self.create_at(&at(plural, ""), object).await
    }

    pub async fn create_with(
        &self,
        plural: &str,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Written, Status> {
        self.registry.create(&self.caller, &at(plural, ""), body, options).await
    }

    pub async fn create_at(&self, target: &Target, object: Value) -> Result<Value, Status> {
        let written = self.registry.create(&self.caller, target, object, &Self::strict()).await?;
        Ok(serde_json::from_slice(&written.json).unwrap())
    }

    pub async fn update(&self, plural: &str, object: Value) -> Result<Value, Status> {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        self.update_at(&at(plural, &name), object).await
    }

    pub async fn update_at(&self, target: &Target, object: Value) -> Result<Value, Status> {
        let written = self.registry.update(&self.caller, target, object, &Self::strict()).await?;
        Ok(serde_json::from_slice(&written.json).unwrap())
    }

    pub async fn patch(&self, target: &Target, patch: PatchBody) -> Result<Value, Status> {
        let written = self.registry.patch(&self.caller, target, patch, &Self::strict()).await?;
        Ok(serde_json::from_slice(&written.json).unwrap())
    }

    /// Patches with the default write options.
    pub async fn patch_as(&self, user: &Caller, target: &Target, body: PatchBody) -> Result<Written, Status> {
        self.registry.patch(user, target, body, &WriteOptions::default()).await
    }

    /// Applies a JSON merge patch.
    pub async fn merge(&self, target: &Target, patch: Value) -> Result<Value, Status> {
        self.patch(target, PatchBody::Merge(patch)).await
    }

    pub async fn bind(&self, name: &str, node: &str) -> Result<Value, Status> {
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"kind": "Node", "name": node}});
        self.create_at(&at("pods", name).subresource("binding"), binding).await
    }

    pub async fn get(&self, plural: &str, name: &str) -> Result<Value, Status> {
        self.read(&at(plural, name)).await
    }

    pub async fn read(&self, target: &Target) -> Result<Value, Status> {
        self.registry.get(target, "").await.map(|json| serde_json::from_slice(&json).unwrap())
    }

    pub async fn delete(&self, plural: &str, name: &str, options: Value) -> Result<Deleted, Status> {
        let write = WriteOptions::default();
        let deletion = self.registry.delete(&self.caller, &at(plural, name), options, &write).await?;
        Ok(deletion.deleted)
    }

    pub async fn list(&self, plural: &str, options: ListOptions) -> Result<Listed, Status> {
        self.registry.list(&scope(plural), &options).await
    }

    pub async fn watch(&self, plural: &str, options: WatchOptions) -> Result<WatchStream, Status> {
        self.registry.watch(&scope(plural), &options).await
    }
}

/// The next event of a stream: kind, name, revision.
pub async fn next(stream: &mut WatchStream) -> (EventKind, String, i64) {
    let event = event(stream).await;
    (event.kind, event.object.map(|object| object.name.clone()).unwrap_or_default(), event.revision)
}

pub async fn event(stream: &mut WatchStream) -> Event {
    tokio::time::timeout(Duration::from_secs(120), stream.next())
        .await
        .expect("an event in time")
        .unwrap()
        .unwrap()
}

/// Polls until a condition holds.
pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..500 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for {what}");
}

pub fn names(listed: &Listed) -> Vec<&str> {
    listed.items.iter().map(|object| object.name.as_str()).collect()
}

pub fn config_map(name: &str, labels: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": {"k": "v"}})
}

pub fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "x"}},
        "spec": {"containers": [{"name": "c", "image": "nginx:1.0"}]}})
}

pub fn deployment(name: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}},
                "spec": {"containers": [{"name": "web", "image": "nginx:1.0"}, {"name": "side", "image": "side:1"}]}}}})
}

pub fn service(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}
