//! The user's manifests, and the driver's requests.

use std::collections::BTreeSet;

use anyhow::Result;
use api::objects::{ListOptions, Objects, PatchType, Target, WriteOptions};
use api::{GroupVersionResource, Reason, Status};
use serde_json::{Value, json};

use super::{NAMES, Sets};

pub const NAMESPACE: &str = "shop";

/// A group, version, resource and kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind(&'static str, &'static str, &'static str, &'static str);

pub const BUDGETS: Kind = Kind("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget");
pub const CLAIMS: Kind = Kind("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim");
pub const CONFIG_MAPS: Kind = Kind("", "v1", "configmaps", "ConfigMap");
pub const DEPLOYMENTS: Kind = Kind("apps", "v1", "deployments", "Deployment");
pub const NAMESPACES: Kind = Kind("", "v1", "namespaces", "Namespace");
pub const PLACEMENTS: Kind = Kind("multicluster.kontiki.io", "v1alpha1", "placements", "Placement");
pub const PODS: Kind = Kind("", "v1", "pods", "Pod");
pub const PROFILES: Kind = Kind("multicluster.x-k8s.io", "v1alpha1", "clusterprofiles", "ClusterProfile");
pub const STATEFUL_SETS: Kind = Kind("apps", "v1", "statefulsets", "StatefulSet");
pub const WORKS: Kind = Kind("multicluster.kontiki.io", "v1alpha1", "works", "Work");

impl Kind {
    /// Targets an object in the application's namespace.
    pub fn named(self, name: &str) -> Target {
        self.within(NAMESPACE, name)
    }

    pub fn within(self, namespace: &str, name: &str) -> Target {
        Target::new(GroupVersionResource::new(self.0, self.1, self.2), namespace, name)
    }

    /// Returns an entry of a Placement's `spec.objects`.
    fn selector(self, name: &str) -> Value {
        json!({"group": self.0, "resource": self.2, "name": name})
    }
}

/// An error in the Placements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    /// The name of this cluster is misspelled.
    Cluster(usize),
    /// The names of the workloads are misspelled.
    Workload,
    /// The overrides for this cluster cannot be applied.
    Override(usize),
}

/// The application: the divided Deployment `web` with a ConfigMap and a budget, and the copied StatefulSet
/// `db`, whose claim is deleted with it. Each has a Placement of the same name.
#[derive(Debug)]
pub struct Manifests {
    pub version: u32,
    pub replicas: i64,
    /// The size of the claim template, which is immutable.
    pub storage_mib: u32,
    pub clusters: BTreeSet<usize>,
    pub mistake: Option<Mistake>,
}

impl Manifests {
    pub fn web(&self) -> Value {
        let container =
            json!({"name": "main", "image": "app", "envFrom": [{"configMapRef": {"name": "web"}}]});
        let metadata =
            json!({"labels": {"app": "web"}, "annotations": {"version": self.version.to_string()}});
        json!({"spec": {"replicas": self.replicas, "revisionHistoryLimit": 1, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": metadata, "spec": {"containers": [container]}}}})
    }

    pub fn db(&self) -> Value {
        let requests = json!({"storage": format!("{}Mi", self.storage_mib)});
        let claim = json!({"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": requests}}});
        let container =
            json!({"name": "main", "image": "app", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let pod = json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [container]}});
        json!({"spec": {"replicas": 1, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}}, "template": pod,
            "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}})
    }

    /// Returns the Placement of a workload.
    pub fn placement(&self, kind: Kind, name: &str) -> Value {
        let spelled = |name: &str, mistake: Mistake| {
            if self.mistake == Some(mistake) { format!("{name}x") } else { name.to_owned() }
        };
        let names: Vec<String> =
            self.clusters.iter().map(|&one| spelled(NAMES[one], Mistake::Cluster(one))).collect();
        let mut objects = vec![kind.selector(&spelled(name, Mistake::Workload))];
        let mut spec = json!({"clusters": {"names": names}});
        if kind == DEPLOYMENTS {
            objects.push(BUDGETS.selector(name));
            spec["strategy"] = json!("Divide");
            spec["includeDependencies"] = json!(true);
            spec["failover"] = json!({"afterSeconds": 5, "returnAfterSeconds": 5});
        }
        spec["objects"] = json!(objects);
        if let Some(Mistake::Override(cluster)) = self.mistake {
            let patch = json!([{"op": "remove", "path": "/absent"}]);
            spec["overrides"] = json!([{"cluster": NAMES[cluster], "resource": kind.2, "patch": patch}]);
        }
        json!({"spec": spec})
    }
}

#[derive(Clone)]
enum Request {
    Get,
    List,
    Patch(PatchType, Value),
    /// A deletion with this propagation policy.
    Delete(&'static str),
}

impl Sets {
    /// Returns null if the object does not exist.
    pub(super) fn get(&mut self, cluster: usize, target: Target) -> Result<Value> {
        self.send(cluster, target, Request::Get)
    }

    /// Lists the objects of the target's resource and namespace.
    pub(super) fn list(&mut self, cluster: usize, target: Target) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.send(cluster, target, Request::List)?)?)
    }

    pub(super) fn merge(&mut self, cluster: usize, target: Target, patch: Value) -> Result<()> {
        self.send(cluster, target, Request::Patch(PatchType::Merge, patch)).map(drop)
    }

    pub(super) fn apply(
        &mut self,
        cluster: usize,
        kind: Kind,
        target: Target,
        mut object: Value,
    ) -> Result<()> {
        object["apiVersion"] = json!(target.scope.resource.api_version());
        object["kind"] = json!(kind.3);
        object["metadata"] = json!({"name": target.name});
        self.send(cluster, target, Request::Patch(PatchType::Apply { force: true }, object)).map(drop)
    }

    pub(super) fn delete(&mut self, cluster: usize, target: Target, policy: &'static str) -> Result<()> {
        self.send(cluster, target, Request::Delete(policy)).map(drop)
    }

    /// Repeats a request until the server accepts or refuses it.
    fn send(&mut self, cluster: usize, target: Target, request: Request) -> Result<Value> {
        let what = format!("a request for {target:?} in {}", NAMES[cluster]);
        let response = self.cluster.call(&what, cluster, move |server| {
            let (target, request) = (target.clone(), request.clone());
            async move {
                match perform(&*server, &target, request).await {
                    Err(status) if matches!(status.code, 409 | 429 | 500..) => Err(status),
                    response => Ok(response),
                }
            }
        })?;
        response.map_err(|status| anyhow::anyhow!("{what}: {}", status.message))
    }
}

pub async fn list(server: &dyn Objects, target: &Target) -> Result<Vec<Value>, Status> {
    let listed = server.list(&target.scope, &ListOptions::default()).await?;
    listed.items.iter().map(|body| serde_json::from_slice(body).map_err(Status::internal)).collect()
}

async fn perform(server: &dyn Objects, target: &Target, request: Request) -> Result<Value, Status> {
    let options = WriteOptions { field_manager: "user".to_owned(), ..WriteOptions::default() };
    let may_be_absent = matches!(request, Request::Get | Request::Delete(_));
    let response = match request {
        Request::Get => server.get(target).await,
        Request::List => return list(server, target).await.map(Value::from),
        Request::Patch(kind, patch) => server.patch(target, kind, patch.to_string().into(), &options).await,
        Request::Delete(policy) => {
            let body = json!({"propagationPolicy": policy}).to_string();
            server.delete(target, body.into(), &options).await
        }
    };
    match response {
        Err(status) if may_be_absent && status.is(Reason::NotFound) => Ok(Value::Null),
        response => serde_json::from_slice(&response?).map_err(Status::internal),
    }
}
