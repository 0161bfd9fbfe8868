//! Workload placement: copies objects from a hub namespace to member clusters, and divides Deployment
//! replicas among the clusters.
//!
//! ```text
//!   Placement + objects --hub--> a Work for each member --member--> objects, applied server-side
//!   status: the sum    <--hub--- status of the Work    <--member--- health of workloads
//! ```
//!
//! No Work is created for the hub cluster itself. The original Deployment runs the hub's share of the
//! replicas, which is set through the annotations in [`client::placement`].
//!
//! 1. A cluster scales down only to the extent that the other clusters' assigned replicas are available.
//! 2. An unreachable cluster, a failed read or a name that the hub cannot find never reduces the replicas
//!    assigned to a cluster, and never removes an object.
//! 3. Failover timers do not run while more than half of the clusters in the cluster set are unreachable.
//! 4. Failover never moves the replicas of a Deployment with volumes to another cluster.
//! 5. The hub's only state is the Placement's status, which it writes before acting on it.
//! 6. A member modifies and deletes only objects that it created, and never deletes a claim or a namespace. A
//!    StatefulSet's own policy may delete its claims.
//! 7. A missing Work has no effect, and a Work removes only objects that it has listed. The hub empties a
//!    Work, and deletes it after the member has removed the objects.
//! 8. A workload with claims is sent only to clusters that the spec names, as an independent copy. No cluster
//!    gives up a copy that has claims until the workload is deleted there or on the hub.
//! 9. Members keep a deleted workload as long as the hub has its dependents.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `shares` | replica division and failover timers |
//! | `capacity` | limits for clusters that cannot run their share |
//! | `manifest` | manifest rendering and overrides |
//! | `dependencies` | the ConfigMaps, Secrets and ServiceAccounts that pods use |
//! | `holders` | which Placements keep an object in a member |
//! | `retention` | which copies outlive the deletion or deselection of their source |
//! | `readers` | disruption budgets and autoscalers of divided Deployments |
//! | `health` | the health of one workload in one cluster |
//! | `report` | replica counts and the aggregated status of a Deployment |
//! | `plan`, `status` | the Works and the status of one Placement |
//! | `hub`, `member` | the reads and writes |
//! | `admission` | authorization of Placement writes |
//! | `review` | rechecks of the author's permissions, and hub admission of rendered manifests |

mod access;
mod admission;
mod capacity;
mod dependencies;
mod health;
mod holders;
mod hub;
mod kinds;
mod limits;
mod manifest;
mod member;
mod plan;
mod readers;
mod report;
mod retention;
mod review;
mod shares;
mod status;

use std::sync::LazyLock;

use async_trait::async_trait;
use client::{Client, Context, Permissions, PluginError};

use crate::{Hub, HubResource, Member, Part, names::GROUP};

/// The resources that can be placed by default. None has effects outside its namespace. Hub and member
/// administrators can grant more.
const RESOURCES: [(&str, &[&str]); 7] = [
    ("", &["configmaps", "persistentvolumeclaims", "secrets", "serviceaccounts", "services"]),
    ("apps", &["daemonsets", "deployments", "statefulsets"]),
    ("batch", &["cronjobs"]),
    ("gateway.networking.k8s.io", &["grpcroutes", "httproutes"]),
    ("multicluster.x-k8s.io", &["serviceexports"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
];
/// Prefixes of the namespaces that hold a cluster's own credentials and privileged pods.
const RESERVED_PREFIXES: [&str; 3] = ["kube-", "kontiki-", "clusterset-"];
const READ: &[&str] = &["get", "list", "watch"];

/// The part of a cluster set that places workloads.
#[derive(Debug, Default)]
pub struct Placements;

#[async_trait]
impl Part for Placements {
    fn name(&self) -> &'static str {
        "placement"
    }

    /// Returns the hub manifests with the admission policies first, so that no Placement can bypass them.
    fn hub_manifests(&self) -> Vec<&'static str> {
        static POLICIES: LazyLock<Vec<String>> =
            LazyLock::new(|| admission::policies().iter().map(ToString::to_string).collect());
        let kinds = [include_str!("works.yaml"), include_str!("placements.yaml")];
        POLICIES.iter().map(String::as_str).chain(kinds).collect()
    }

    fn permissions(&self) -> Permissions {
        let verbs = ["get", "list", "watch", "create", "patch", "delete"];
        on_resources(&verbs)
            .allow(&["get", "list", "watch", "create", "patch"], "", &["namespaces"])
            .allow(&["list"], "", &["pods"])
            .allow(&["list", "patch"], GROUP, &["placements"])
    }

    fn hub_permissions(&self) -> Option<Permissions> {
        let permissions = on_resources(READ)
            .allow(&["get"], "", &["namespaces"])
            .allow(&["list"], "", &["pods"])
            .allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"])
            .allow(READ, "apps", &["replicasets"])
            .allow(&["list"], "apps", &["controllerrevisions"])
            .allow(&["list"], "autoscaling", &["horizontalpodautoscalers"])
            .allow(&["list"], "batch", &["jobs"])
            .allow(&["patch"], "apps", &["deployments", "deployments/status"])
            .allow(READ, GROUP, &["placements", "works"])
            .allow(&["patch"], GROUP, &["placements", "placements/status"])
            .allow(&["create", "patch", "delete"], GROUP, &["works"]);
        Some(permissions)
    }

    fn hub_resources(&self) -> Vec<HubResource> {
        vec![HubResource::assigned(kinds::works(), limits::WORKS_MAX)]
    }

    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError> {
        if !member.is_hub {
            member::start(context, member).await;
        }
        Ok(())
    }

    async fn run_hub(&self, context: Context, hub: Hub) -> Result<(), PluginError> {
        hub::start(&context, hub);
        Ok(())
    }

    /// Placed objects keep running and become ordinary local objects.
    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        let api = access::Access(client.clone());
        hub::release_all(&api).await?;
        Ok(member::release_all(&api).await?)
    }
}

/// Marks a member's Works as restored, so that they do not prune objects placed after the backup.
pub(crate) async fn mark_restored(client: &Client, member: &str, revision: u64) -> Result<(), client::Error> {
    let namespace = crate::names::namespace_of(member);
    let patch = serde_json::json!({"metadata": {"annotations": {holders::RESTORED: revision.to_string()}}});
    for work in client.namespaced::<kinds::Work>(&namespace).list().await? {
        client.namespaced::<kinds::Work>(&namespace).merge(client::refs::name(&work), &patch).await?;
    }
    Ok(())
}

fn on_resources(verbs: &[&str]) -> Permissions {
    RESOURCES.iter().fold(Permissions::new(), |permissions, (group, resources)| {
        permissions.allow(verbs, group, resources)
    })
}
