//! The references from pods to other objects, for the Node authorizer.
//!
//! A node lists and watches each ConfigMap and Secret that its pods use, and every event of those watches is
//! authorized. Parsing pods would dominate the cost of each decision, so their references are cached. The
//! watch cache remains the source of truth: an entry is valid only while the pod is on the node and its
//! revision matches the entry's.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, LazyLock},
};

use api::{GroupVersionResource, pointer::text, scan::Selection};
use parking_lot::RwLock;
use registry::{Encoded, Registry, references};
use serde_json::Value;

use crate::limits;

/// The fields that [`Edges::of`] reads.
static FIELDS: LazyLock<Selection> = LazyLock::new(|| {
    let paths = [
        "metadata.name",
        "metadata.annotations",
        "spec",
        "status.resourceClaimStatuses",
        "status.extendedResourceClaimStatus",
    ];
    Selection::only(paths.map(|path| path.split('.')))
});

/// A lazily populated cache of the objects that pods and Ingresses reference.
#[derive(Default)]
pub(super) struct Graph {
    /// Keyed by pod UID.
    pods: RwLock<HashMap<Box<str>, Edges>>,
    pub(super) ingresses: super::ingress::Cache,
}

/// The objects that a pod references at a given revision, as (resource, name) pairs.
struct Edges {
    revision: i64,
    targets: Box<[(&'static str, Box<str>)]>,
}

impl Graph {
    /// Whether a pod on `node` references the object.
    pub(super) fn connects(
        &self,
        registry: &Registry,
        node: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> bool {
        let Some(pods) = registry.cached(&GroupVersionResource::new("", "v1", "pods")) else { return false };
        self.prune(pods.len(), || pods.iter().map(|pod| &*pod.uid).collect());
        let own = pods.on_node(node);
        self.any_references(own.in_namespace(namespace), resource, name)
    }

    fn any_references<'a>(
        &self,
        pods: impl Iterator<Item = &'a Arc<Encoded>>,
        resource: &str,
        name: &str,
    ) -> bool {
        let mut unread = Vec::new();
        let cached = self.pods.read();
        for pod in pods {
            let edges = cached.get(&*pod.uid);
            // If a pod has changed since its references were cached, it must be parsed again. References
            // rarely change, so start with the pods whose stale cache entry references the requested object.
            match edges.map(|edges| (edges.revision == pod.revision, edges.contains(resource, name))) {
                Some((true, true)) => return true,
                Some((true, false)) => {}
                Some((false, true)) => unread.push((0_u8, pod)),
                None => unread.push((1, pod)),
                Some((false, false)) => unread.push((2, pod)),
            }
        }
        drop(cached);
        unread.sort_by_key(|(rank, pod)| (*rank, Reverse(pod.revision)));
        unread.into_iter().any(|(_, pod)| {
            let edges = Edges::of(pod);
            let found = edges.contains(resource, name);
            self.pods.write().insert(Box::from(&*pod.uid), edges);
            found
        })
    }

    /// Removes entries for deleted pods once enough have accumulated to amortize a scan of all pods.
    fn prune<'a>(&self, pods: usize, uids: impl FnOnce() -> HashSet<&'a str>) {
        let entries = self.pods.read().len();
        if entries > pods + pods / 4 + limits::NODE_GRAPH_SLACK_PODS {
            let live = uids();
            self.pods.write().retain(|uid, _| live.contains(&**uid));
        }
    }
}

impl Edges {
    fn of(stored: &Encoded) -> Self {
        let json = stored.json.bytes();
        let json = std::str::from_utf8(&json).unwrap_or_default();
        let pod: Value =
            FIELDS.parse(json).or_else(|| api::json::trusted::from_str(json).ok()).unwrap_or_default();
        let ephemeral: Vec<String> = references::ephemeral_claims(&pod).collect();
        let mut targets: BTreeSet<(&'static str, &str)> = BTreeSet::new();
        // Nodes create their own mirror pods, so references in a mirror pod must not grant access.
        if !references::is_mirror(&pod) {
            targets.extend(references::of(&pod).into_iter().map(|target| (target.resource, target.name)));
            targets.extend(ephemeral.iter().map(|claim| ("persistentvolumeclaims", claim.as_str())));
        }
        // The names of generated ResourceClaims come from pod status fields. They can be trusted because only
        // the control plane writes those fields.
        let statuses = pod.pointer("/status/resourceClaimStatuses").and_then(Value::as_array);
        let statuses =
            statuses.into_iter().flatten().chain(pod.pointer("/status/extendedResourceClaimStatus"));
        targets.extend(statuses.map(|status| ("resourceclaims", text(status, "/resourceClaimName"))));
        let targets =
            targets.into_iter().map(|(resource, name)| (resource, Box::<str>::from(name))).collect();
        Self { revision: stored.revision, targets }
    }

    fn contains(&self, resource: &str, name: &str) -> bool {
        self.targets.binary_search_by(|target| (target.0, &*target.1).cmp(&(resource, name))).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, revision: i64, secret: &str, annotations: Value) -> Arc<Encoded> {
        let pod = json!({
            "metadata": {"name": "p", "annotations": annotations},
            "spec": {"volumes": [{"name": "a", "secret": {"secretName": secret}}, {"name": "b", "ephemeral": {}}]},
            "status": {"resourceClaimStatuses": [{"resourceClaimName": "c"}], "extendedResourceClaimStatus": {"resourceClaimName": "d"}},
        });
        Arc::new(Encoded { uid: uid.into(), revision, ..Encoded::unstored(pod.to_string()) })
    }

    #[test]
    fn the_spec_of_a_mirror_pod_grants_no_access() {
        let plain = Edges::of(&pod("u", 1, "s", json!({})));
        assert!(plain.contains("secrets", "s") && plain.contains("persistentvolumeclaims", "p-b"));
        assert!(plain.contains("resourceclaims", "c") && plain.contains("resourceclaims", "d"));
        assert!(!plain.contains("secrets", "other") && !plain.contains("configmaps", "s"));
        let mirror = Edges::of(&pod("u", 1, "s", json!({"kubernetes.io/config.mirror": "x"})));
        assert!(!mirror.contains("secrets", "s") && !mirror.contains("persistentvolumeclaims", "p-b"));
    }

    #[test]
    fn cached_references_apply_only_to_the_same_revision_of_the_same_pod() {
        let graph = Graph::default();
        let allows = |uid: &str, revision: i64, secret: &str| {
            let pods = [pod(uid, revision, secret, json!({}))];
            graph.any_references(pods.iter(), "secrets", "s")
        };
        assert!(allows("u", 1, "s"));
        assert!(allows("u", 1, "not parsed again"));
        assert!(!allows("v", 1, "other"));
        assert!(!allows("u", 2, "other"));
        assert!(allows("u", 3, "s"));
    }

    #[test]
    fn entries_of_deleted_pods_are_dropped() {
        let graph = Graph::default();
        let uids = 0..limits::NODE_GRAPH_SLACK_PODS + 2;
        let pods: Vec<_> = uids.map(|uid| pod(&uid.to_string(), 1, "s", json!({}))).collect();
        assert!(!graph.any_references(pods.iter(), "secrets", "other"));
        graph.prune(1, || HashSet::from(["0"]));
        assert_eq!(graph.pods.read().len(), 1);
    }
}
