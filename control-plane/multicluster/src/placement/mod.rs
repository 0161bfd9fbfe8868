//! Placement: objects of a namespace at the hub are copied to members, and the replicas of Deployments are divided among them.
//!
//! ```text
//!   Placement + objects --hub--> a Work for each member --member--> objects, applied server-side
//!   status: the sum    <--hub--- status of the Work    <--member--- status of Deployments
//! ```
//!
//! The hub has no Work. Its share of a Deployment is run by the original, which [`client::placement`] limits to that share.
//!
//! 1. A share shrinks only as far as the other clusters have their own shares available.
//! 2. No share shrinks and no object is removed because a cluster is out of reach, or because something could not be read.
//! 3. No timer of fail-over runs while more than half of the set is out of reach.
//! 4. Fail-over never changes the shares of a Deployment with volumes.
//! 5. The hub remembers nothing but the status of the Placement, and writes that before it acts on it.
//! 6. A member changes and deletes only objects that it has made, and never a claim or a namespace. A StatefulSet's own policy may delete its claims.
//! 7. A missing Work orders nothing. The hub empties a Work, and deletes it when the member has carried that out.
//!
//! | file | knows |
//! |---|---|
//! | `shares` | division and the timers of fail-over |
//! | `manifest` | what of an object is sent, and overrides |
//! | `holders` | which Placements keep an object in a member |
//! | `report` | what members say, and the sum |
//! | `plan` | the Works and the status of one Placement |
//! | `hub`, `member` | the reads and writes |
//! | `admission` | who may place what |
//! | `review` | whether the author still may, and whether the hub would admit what members are sent |

mod access;
mod admission;
mod holders;
mod hub;
mod kinds;
mod limits;
mod manifest;
mod member;
mod plan;
mod report;
mod review;
mod shares;

use std::sync::LazyLock;

use async_trait::async_trait;
use client::{Client, Context, PluginError, Rights};

use crate::{Hub, HubResource, Member, Part, names::GROUP};

/// What can be placed unless the administrators of the hub and of a member grant more. None of it reaches beyond its namespace.
const RESOURCES: [(&str, &[&str]); 7] = [
    ("", &["configmaps", "persistentvolumeclaims", "secrets", "serviceaccounts", "services"]),
    ("apps", &["daemonsets", "deployments", "statefulsets"]),
    ("batch", &["cronjobs"]),
    ("gateway.networking.k8s.io", &["grpcroutes", "httproutes"]),
    ("multicluster.x-k8s.io", &["serviceexports"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
];
/// Namespaces that begin so hold a cluster's own credentials and privileged pods.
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

    /// The policies come first, so that no Placement is ever admitted without them.
    fn hub_manifests(&self) -> Vec<&'static str> {
        static POLICIES: LazyLock<Vec<String>> =
            LazyLock::new(|| admission::policies().iter().map(ToString::to_string).collect());
        let kinds = [include_str!("works.yaml"), include_str!("placements.yaml")];
        POLICIES.iter().map(String::as_str).chain(kinds).collect()
    }

    fn rights(&self) -> Rights {
        let verbs = ["get", "list", "watch", "create", "patch", "delete"];
        on_resources(&verbs).allow(&["get", "list", "watch", "create", "patch"], "", &["namespaces"]).allow(
            &["list", "patch"],
            GROUP,
            &["placements"],
        )
    }

    fn hub_rights(&self) -> Option<Rights> {
        let rights = on_resources(READ)
            .allow(&["get"], "", &["namespaces"])
            .allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"])
            .allow(READ, "apps", &["replicasets"])
            .allow(&["patch"], "apps", &["deployments", "deployments/status"])
            .allow(READ, GROUP, &["placements", "works"])
            .allow(&["patch"], GROUP, &["placements", "placements/status"])
            .allow(&["create", "patch", "delete"], GROUP, &["works"]);
        Some(rights)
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

    /// What was placed goes on running, and belongs to this cluster from now on.
    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        let api = access::Access(client.clone());
        hub::release_all(&api).await?;
        Ok(member::release_all(&api).await?)
    }
}

/// Marks the Works of a member as restored, so that they take away nothing that was placed after the backup.
pub(crate) async fn mark_restored(client: &Client, member: &str, revision: u64) -> Result<(), client::Error> {
    let namespace = crate::names::namespace_of(member);
    let patch = serde_json::json!({"metadata": {"annotations": {holders::RESTORED: revision.to_string()}}});
    for work in client.list::<kinds::Work>(&namespace, "").await? {
        client.merge::<kinds::Work>(&namespace, client::refs::name(&work), &patch).await?;
    }
    Ok(())
}

fn on_resources(verbs: &[&str]) -> Rights {
    RESOURCES.iter().fold(Rights::new(), |rights, (group, resources)| rights.allow(verbs, group, resources))
}
