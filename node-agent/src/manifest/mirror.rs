//! Mirror pods, which represent static pods in the API.

use std::sync::Arc;

use client::{Client, error::chain, typed::DeleteParams};
use k8s_openapi::{
    api::core::v1::{Node, Pod, PodStatus},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use tracing::warn;

use super::{MIRROR, Pods, SEEN};
use crate::spec;

/// Returns the static pod UID in a mirror pod's annotation, or `None` for other pods. The annotation is
/// untrusted; see [`static_pod`].
pub fn hash(pod: &Pod) -> Option<&str> {
    spec::annotations(&pod.metadata).get(MIRROR).map(String::as_str)
}

/// Returns the static pod that `mirror` represents. The names must match, or a forged mirror would grant
/// access to another pod.
pub fn static_pod<'a>(statics: &'a Pods, mirror: &Pod) -> Option<&'a Arc<Pod>> {
    statics.get(hash(mirror)?).filter(|of| name(of) == name(mirror))
}

fn name(pod: &Pod) -> (&str, &str) {
    (spec::namespace(pod), spec::name(pod))
}

/// The mirror pods to delete and create.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Mirror pods that are terminating, or whose static pod was removed or changed.
    pub delete: Vec<Arc<Pod>>,
    /// Static pods without a mirror pod.
    pub create: Vec<Arc<Pod>>,
}

/// Compares the static pods with this node's pods in the API.
pub fn plan(statics: &Pods, present: &[Arc<Pod>]) -> Plan {
    let mirrors = present.iter().filter(|pod| hash(pod).is_some());
    let delete = mirrors.filter(|pod| static_pod(statics, pod).is_none() || spec::is_deleting(pod));
    // A mirror pod cannot be created while another pod has its name.
    let taken = |pod: &Pod| present.iter().any(|other| name(other) == name(pod));
    Plan {
        delete: delete.cloned().collect(),
        create: statics.values().filter(|pod| !taken(pod)).cloned().collect(),
    }
}

/// Applies a plan. Failed operations are retried by the next plan.
pub async fn apply(client: Client, node: String, plan: Plan) {
    for mirror in plan.delete {
        let uid = mirror.metadata.uid.as_deref().unwrap_or_default();
        let deletion = DeleteParams::of_uid(uid).grace_period(0);
        let deleted = client
            .namespaced::<Pod>(spec::namespace(&mirror))
            .delete_with(spec::name(&mirror), &deletion)
            .await;
        if let Err(error) = deleted
            && !error.is_not_found()
        {
            warn!(pod = spec::name(&mirror), error = chain(&error), "a mirror pod could not be deleted");
        }
    }
    if plan.create.is_empty() {
        return;
    }
    let owner = match client.all::<Node>().get(&node).await {
        Ok(owner) => owner.metadata.uid.unwrap_or_default(),
        Err(error) => {
            return warn!(error = chain(&error), "mirror pods cannot be created yet");
        }
    };
    for pod in plan.create {
        if let Err(error) = client.create(&mirror(&pod, &node, &owner)).await {
            warn!(pod = spec::name(&pod), error = chain(&error), "a mirror pod could not be created");
        }
    }
}

fn mirror(pod: &Pod, node: &str, node_uid: &str) -> Pod {
    let mut mirror = pod.clone();
    let hash = mirror.metadata.uid.take().unwrap_or_default();
    let annotations = mirror.metadata.annotations.get_or_insert_default();
    annotations.insert(MIRROR.into(), hash);
    annotations.insert(SEEN.into(), format!("{:.9}", client::clock::now()));
    let owner = OwnerReference { controller: Some(true), ..crate::node::owner_reference(node, node_uid) };
    mirror.metadata.owner_references = Some(vec![owner]);
    mirror.status = Some(PodStatus { phase: Some("Pending".into()), ..PodStatus::default() });
    mirror
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, uid: &str, mirrors: Option<&str>) -> Arc<Pod> {
        let annotations = mirrors.map_or(json!({}), |hash| json!({ MIRROR: hash }));
        let meta = json!({"name": name, "namespace": "default", "uid": uid, "annotations": annotations});
        Arc::new(serde_json::from_value::<Pod>(json!({ "metadata": meta })).unwrap())
    }

    #[test]
    fn every_static_pod_has_one_mirror() {
        let statics: Pods =
            ["a", "b"].map(|n| (format!("hash-{n}"), pod(n, &format!("hash-{n}"), None))).into();
        let names = |pods: &[Arc<Pod>]| pods.iter().map(|p| spec::name(p).to_owned()).collect::<Vec<_>>();
        for (present, delete, create) in [
            (vec![], vec![], vec!["a", "b"]),
            (vec![pod("a", "1", Some("hash-a")), pod("x", "2", None)], vec![], vec!["b"]),
            (vec![pod("a", "1", Some("older")), pod("b", "2", Some("hash-b"))], vec!["a"], vec![]),
            (vec![pod("gone", "1", Some("hash-gone"))], vec!["gone"], vec!["a", "b"]),
        ] {
            let plan = plan(&statics, &present);
            assert_eq!(
                (names(&plan.delete), names(&plan.create)),
                (delete.iter().map(|s| (*s).into()).collect(), create.iter().map(|s| (*s).into()).collect())
            );
        }
        let mirrored = mirror(&statics["hash-a"], "n1", "node-uid");
        assert_eq!((hash(&mirrored), mirrored.metadata.uid.as_deref()), (Some("hash-a"), None));
        assert_eq!(super::static_pod(&statics, &mirrored).map(|of| spec::name(of)), Some("a"));
        spec::annotations(&mirrored.metadata)[SEEN].parse::<jiff::Timestamp>().unwrap();
        let forged = pod("mine", "7", Some("hash-a"));
        assert!(super::static_pod(&statics, &forged).is_none());
        let owner = json!(mirrored.metadata.owner_references);
        assert_eq!(owner[0]["uid"], Value::from("node-uid"));
    }
}
