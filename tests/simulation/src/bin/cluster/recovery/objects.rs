//! User operations on the test namespace, and a check that nothing else modifies it.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use api::meta;
use kontiki::client::volume_backups::RECOVERY;
use rand::Rng;
use serde_json::{Value, json};

use super::Recovery;
use super::limits::{RETRY_MS, SETTLE_MS};
use crate::scenarios::expect;

pub const NAMESPACE: &str = "shop";
pub const CLAIMS: &str = "persistentvolumeclaims";
pub const CONFIG_MAPS: &str = "configmaps";
pub const PODS: &str = "pods";
pub const SECRETS: &str = "secrets";
pub const STATEFUL_SETS: &str = "statefulsets";
pub const VOLUMES: &str = "persistentvolumes";
const NAMESPACES: &str = "namespaces";
/// The resources that only the user writes.
pub const WRITTEN: [&str; 3] = [CONFIG_MAPS, SECRETS, STATEFUL_SETS];
/// The StatefulSet whose claims are deleted with their replicas. The other StatefulSet retains its claims.
pub const OWNER: &str = "cache";
/// The StatefulSet whose pods have two volumes and no disruption budget.
const DATABASE: &str = "db";
pub const SETS: [&str; 2] = [OWNER, DATABASE];

/// Each object's data or replica count, keyed by resource and name.
pub type Contents = BTreeMap<(&'static str, String), String>;

/// The namespace, its objects and all PersistentVolumes.
#[derive(Default)]
pub struct Objects {
    pub revision: i64,
    by_resource: BTreeMap<&'static str, Vec<Value>>,
}

impl Objects {
    pub fn find(&self, resource: &str, name: &str) -> Option<&Value> {
        self.all(resource).iter().find(|object| meta::name(object) == name)
    }

    /// Returns the objects of a resource that are not terminating.
    pub fn live(&self, resource: &str) -> Vec<&Value> {
        self.all(resource).iter().filter(|object| !meta::is_terminating(object)).collect()
    }

    pub fn names(&self, resource: &str) -> Vec<String> {
        self.live(resource).into_iter().map(|object| meta::name(object).to_owned()).collect()
    }

    pub fn released_volumes(&self) -> Vec<String> {
        let released =
            self.live(VOLUMES).into_iter().filter(|volume| volume["status"]["phase"] == "Released");
        released.map(|volume| meta::name(volume).to_owned()).collect()
    }

    pub fn node_of(&self, volume: &str) -> Option<String> {
        let path = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        self.find(VOLUMES, volume)?.pointer(path)?.as_str().map(str::to_owned)
    }

    /// Whether a pod refers to the volume's claim. The name of each claim ends with the name of its pod.
    pub fn has_pod(&self, volume: &str) -> bool {
        let claim = self.find(VOLUMES, volume).and_then(|it| it["spec"]["claimRef"]["name"].as_str());
        claim.is_some_and(|claim| self.names(PODS).iter().any(|pod| claim.ends_with(pod)))
    }

    pub fn has_namespace(&self) -> bool {
        self.find(NAMESPACES, NAMESPACE).is_some() && !self.is_namespace_terminating()
    }

    pub fn is_namespace_terminating(&self) -> bool {
        self.find(NAMESPACES, NAMESPACE).is_some_and(meta::is_terminating)
    }

    fn all(&self, resource: &str) -> &[Value] {
        self.by_resource.get(resource).map_or(&[], Vec::as_slice)
    }
}

pub fn collection(resource: &str) -> String {
    match resource {
        NAMESPACES | VOLUMES => format!("/api/v1/{resource}"),
        STATEFUL_SETS => format!("/apis/apps/v1/namespaces/{NAMESPACE}/{resource}"),
        _ => format!("/api/v1/namespaces/{NAMESPACE}/{resource}"),
    }
}

pub fn items(mut list: Value) -> Vec<Value> {
    list["items"].as_array_mut().map(std::mem::take).unwrap_or_default()
}

pub fn contents(resource: &'static str, objects: &[Value]) -> Contents {
    let entry = |object: &Value| {
        let value = object["data"]["value"]
            .as_str()
            .map_or_else(|| object["spec"]["replicas"].to_string(), str::to_owned);
        ((resource, meta::name(object).to_owned()), value)
    };
    objects.iter().filter(|object| !meta::is_terminating(object)).map(entry).collect()
}

/// The names of the volumes of a pod, or of a StatefulSet's pods.
pub fn mounts(name: &str) -> &'static [&'static str] {
    if name.starts_with(DATABASE) { &["data", "journal"] } else { &["data"] }
}

pub fn pod_spec(name: &str) -> Value {
    let mounts: Value =
        mounts(name).iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    json!({
        "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": "docker.io/library/kontiki-hello:1", "volumeMounts": mounts}],
    })
}

pub fn claim_spec() -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}})
}

impl Recovery {
    /// Reads the objects and checks that they match the expected contents.
    pub(super) fn read_objects(&mut self) -> Result<()> {
        for resource in [NAMESPACES, CONFIG_MAPS, SECRETS, STATEFUL_SETS, PODS, CLAIMS, VOLUMES] {
            let list = self.get(&collection(resource))?;
            self.objects.revision =
                list["metadata"]["resourceVersion"].as_str().context("no revision")?.parse()?;
            self.objects.by_resource.insert(resource, items(list));
        }
        let resources = WRITTEN.into_iter().filter(|_| !self.objects.is_namespace_terminating());
        let found: Contents =
            resources.flat_map(|resource| contents(resource, self.objects.all(resource))).collect();
        Ok(expect(found == self.expected, "objects", || {
            format!("expected {:?}, found {found:?}", self.expected)
        })?)
    }

    pub(super) fn write(&mut self) -> Result<()> {
        // Eight hexadecimal digits are valid Base64.
        let value = format!("{:08x}", self.cluster.chance.random::<u32>());
        for (resource, kind) in [(CONFIG_MAPS, "ConfigMap"), (SECRETS, "Secret")] {
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "settings"}, "data": {"value": value}});
            self.put(resource, object)?;
        }
        Ok(())
    }

    pub(super) fn apply_set(&mut self, name: &str, replicas: u32) -> Result<()> {
        self.cluster.note(format_args!("{name} gets {replicas} replicas"));
        let policy = if name == OWNER { "Delete" } else { "Retain" };
        let claim = |name| json!({"metadata": {"name": name, "annotations": {RECOVERY: "automatic"}}, "spec": claim_spec()});
        // The database keeps writing while it terminates.
        let stop_after = if name == DATABASE { "1s" } else { "0s" };
        let metadata =
            json!({"labels": {"app": name}, "annotations": {"simulated.kontiki.io/stop-after": stop_after}});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
            "spec": {
                "replicas": replicas, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": name}},
                "persistentVolumeClaimRetentionPolicy": {"whenScaled": policy, "whenDeleted": policy},
                "template": {"metadata": metadata, "spec": pod_spec(name)},
                "volumeClaimTemplates": mounts(name).iter().map(claim).collect::<Value>(),
            },
        });
        self.give_up_replicas(name, replicas)?;
        self.put(STATEFUL_SETS, set)
    }

    pub(super) fn apply_budget(&mut self) -> Result<()> {
        let budget = json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": OWNER},
            "spec": {"maxUnavailable": 1, "selector": {"matchLabels": {"app": OWNER}}},
        });
        self.apply(&format!("/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets"), &budget)
    }

    pub(super) fn delete_set(&mut self, name: &str) -> Result<()> {
        self.give_up_replicas(name, 0)?;
        self.delete(STATEFUL_SETS, name)
    }

    pub(super) fn delete_claim(&mut self, name: &str) -> Result<()> {
        self.give_up_claims(|claim| claim == name)?;
        self.delete(CLAIMS, name)
    }

    pub(super) fn delete_volume(&mut self, name: &str) -> Result<()> {
        self.give_up_volume(name);
        self.delete(VOLUMES, name)
    }

    pub(super) fn delete_namespace(&mut self) -> Result<()> {
        self.give_up_claims(|_| true)?;
        self.expected.clear();
        self.delete(NAMESPACES, NAMESPACE)?;
        let (server, path) = (self.any_member(), format!("{}/{NAMESPACE}", collection(NAMESPACES)));
        // The namespace keeps terminating while any node that hosts one of its pods is down.
        for _ in 0..SETTLE_MS / RETRY_MS {
            self.cluster.pass(RETRY_MS)?;
            if self.request(server, "GET", &path, &Value::Null)?.0 == 404 {
                break;
            }
        }
        Ok(())
    }

    fn put(&mut self, resource: &'static str, object: Value) -> Result<()> {
        if !self.objects.has_namespace() {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
            self.apply(&collection(NAMESPACES), &namespace)?;
        }
        self.apply(&collection(resource), &object)?;
        self.expected.extend(contents(resource, &[object]));
        Ok(())
    }

    fn delete(&mut self, resource: &'static str, name: &str) -> Result<()> {
        self.expected.remove(&(resource, name.to_owned()));
        self.require("DELETE", &format!("{}/{name}", collection(resource)), &Value::Null).map(drop)
    }

    fn give_up_replicas(&mut self, set: &str, from: u32) -> Result<()> {
        let prefix = format!("data-{set}-");
        let ordinal = |claim: &str| claim.strip_prefix(&prefix)?.parse::<u32>().ok();
        if set == OWNER { self.give_up_claims(|claim| ordinal(claim) >= Some(from)) } else { Ok(()) }
    }

    /// Records that the user is about to delete the claims with these names, directly or through their owner.
    fn give_up_claims(&mut self, is_deleted: impl Fn(&str) -> bool) -> Result<()> {
        for claim in
            items(self.get(&collection(CLAIMS))?).iter().filter(|claim| is_deleted(meta::name(claim)))
        {
            let uid = meta::uid(claim);
            self.deleted_claims.insert(uid.to_owned());
            // A claim may have been restored to a state from before it was bound, so fall back to the volume
            // name derived from its UID.
            self.give_up_volume(claim["spec"]["volumeName"].as_str().unwrap_or(&format!("pvc-{uid}")));
        }
        Ok(())
    }
}
