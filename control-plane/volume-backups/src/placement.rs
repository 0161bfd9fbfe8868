//! Finds the nodes to which volumes can move without leaving their pods unschedulable.

use std::collections::BTreeMap;

use api::objects::Scope;
use async_trait::async_trait;
use client::{
    Informers, Permissions, refs,
    typed::{decode, resource_of},
    volumes,
};
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    batch::v1::Job,
    core::v1::{Pod, ReplicationController},
};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Error, admin::Connection as _, controller::Shared, objects, resources::OperationType};

/// The number of rejected nodes that an error explains.
const REFUSALS_MAX: usize = 5;

/// The scheduler's filters and scores.
#[async_trait]
pub trait Placement: Send + Sync {
    /// The permissions for the informers that `rank` uses.
    fn permissions(&self) -> Permissions;

    /// Returns the best of `nodes` for the replacements of all `pods`, in order, each with the reason if they do
    /// not fit. The pods in `arriving` count as if they had been replaced on the given nodes.
    async fn rank(
        &self,
        informers: &Informers,
        pods: &[Pod],
        arriving: &[(String, Vec<Pod>)],
        nodes: &[String],
    ) -> Vec<(String, Option<String>)>;
}

/// Returns the available nodes that fit the pods of `volumes`, best first. A node that has all of the volumes
/// is considered only if it is `wanted`.
pub(super) async fn candidates(
    shared: &Shared,
    volumes: &[String],
    wanted: Option<&str>,
    type_: OperationType,
) -> Result<Vec<String>, Error> {
    let current: Vec<_> = volumes.iter().filter_map(|name| shared.volumes.by_name(name)).collect();
    let is_new = |node: &str| current.iter().any(|volume| objects::affinity(volume) != Some(node));
    let available = shared.nodes.list().into_iter().filter(|node| objects::is_available(node));
    let mut nodes: Vec<_> = available.map(|node| refs::name(&*node).to_owned()).collect();
    nodes.retain(|node| wanted.map_or_else(|| is_new(node), |wanted| wanted == node));
    let pods = unpinned_pods(shared, volumes.iter().map(String::as_str));
    match wanted {
        Some(node) if nodes.is_empty() => return Err(Error::NodeUnavailable(node.to_owned())),
        None if nodes.is_empty() => return Err(Error::NoTarget("no other node is ready".to_owned())),
        // Only the administrator knows which taints the future pods tolerate.
        Some(_) if pods.is_empty() => return Ok(nodes),
        _ => {}
    }
    // A restore is exempt, because the pods of a lost node are down anyway.
    for pod in pods.iter().filter(|_| type_ == OperationType::Move) {
        let Some(pinned) = template_node(shared, pod).await? else { continue };
        nodes.retain(|node| *node == pinned);
        if nodes.is_empty() {
            return Err(Error::PinnedPod(refs::name(pod).to_owned()));
        }
    }
    let others = shared.operations.list().into_iter().filter(|other| {
        other.is_running()
            && other.spec.type_ != OperationType::Backup
            && !other.status.node.is_empty()
            && !volumes.contains(&other.spec.volume)
    });
    let arriving: Vec<_> =
        others.map(|other| (other.status.node.clone(), unpinned_pods(shared, other.volumes()))).collect();
    let (mut fitting, mut refusals) = (Vec::new(), Vec::new());
    for (node, refusal) in shared.placement.rank(&shared.context.informers, &pods, &arriving, &nodes).await {
        match refusal {
            Some(reason) => refusals.push(format!("node {node}: {reason}")),
            None => fitting.push(node),
        }
    }
    if let Some(volume) = current.first().filter(|_| pods.is_empty()) {
        // Volumes of one namespace and node may belong to a pod that does not exist now, so they get the same
        // target.
        let origin =
            format!("{}/{}", objects::claim_key(volume).0, objects::affinity(volume).unwrap_or_default());
        fitting.sort_by_cached_key(|node| Sha256::digest(format!("{origin}/{node}")).to_vec());
    }
    refusals.truncate(REFUSALS_MAX);
    if fitting.is_empty() { Err(Error::NoTarget(refusals.join("; "))) } else { Ok(fitting) }
}

/// Returns the `nodeName` with which the pod's replacement would bypass the scheduler.
async fn template_node(shared: &Shared, pod: &Pod) -> Result<Option<String>, client::Error> {
    let Some(owner) = refs::controller_of(&pod.metadata) else { return Ok(None) };
    let resource = match (&*owner.api_version, &*owner.kind) {
        ("apps/v1", "ReplicaSet") => resource_of::<ReplicaSet>(),
        ("apps/v1", "StatefulSet") => resource_of::<StatefulSet>(),
        ("batch/v1", "Job") => resource_of::<Job>(),
        ("v1", "ReplicationController") => resource_of::<ReplicationController>(),
        _ => return Ok(None),
    };
    let scope = Scope { resource, namespace: refs::namespace(pod).to_owned() };
    let found = shared.client.list_json(scope, format!("metadata.name={}", owner.name)).await?;
    let owner: Value = found.first().map(|json| decode(json)).transpose()?.unwrap_or_default();
    Ok(owner["spec"]["template"]["spec"]["nodeName"].as_str().filter(|name| !name.is_empty()).map(Into::into))
}

/// Returns the pods of the named volumes, without the claims of those volumes.
fn unpinned_pods<'a>(shared: &Shared, names: impl Iterator<Item = &'a str>) -> Vec<Pod> {
    let mut pods = BTreeMap::new();
    for volume in names.filter_map(|name| shared.volumes.by_name(name)) {
        let claim = Some(objects::claim_key(&volume).1);
        for user in shared.users(&volume) {
            let pod = pods.entry(refs::name(&*user).to_owned()).or_insert_with(|| Pod::clone(&user));
            if let Some(declared) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
                declared.retain(|one| volumes::claim_of(&user, one).as_deref() != claim);
            }
        }
    }
    pods.into_values().collect()
}
