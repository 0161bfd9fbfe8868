//! The interface between the cluster set runtime and its features, which are called parts.

use api::GroupVersionResource;
use async_trait::async_trait;
use client::{Client, Context, Informers, Permissions, PluginError};

use crate::Clusters;

/// One capability of a cluster set, such as Services.
///
/// While the cluster is a member, each part runs as the plugin `clusterset-NAME`. On the hub it also runs as
/// `clusterset-NAME-hub`. Each plugin has its own identity; all share one leader election and one set of
/// local informers.
#[async_trait]
pub trait Part: Send + Sync + 'static {
    /// The part's name, a DNS label.
    fn name(&self) -> &'static str;

    /// YAML documents that are applied in every member, in this order, before the part runs: CRDs, admission
    /// policies, roles.
    fn manifests(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Like [`Part::manifests`], but applied only on the hub.
    fn hub_manifests(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// The local permissions of [`Part::run_member`] and [`Part::leave`]. Read access to ClusterProfiles is
    /// added automatically.
    fn permissions(&self) -> Permissions;

    /// The permissions of [`Part::run_hub`], or `None` if the part runs nothing on the hub.
    fn hub_permissions(&self) -> Option<Permissions> {
        None
    }

    /// The hub resources that members can access.
    fn hub_resources(&self) -> Vec<HubResource>;

    /// Runs in every member, including the hub, like [`client::Plugin::run`]. Starts even if the hub is
    /// unreachable.
    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError>;

    /// Like [`client::Plugin::run`], but runs only on the hub.
    async fn run_hub(&self, _context: Context, _hub: Hub) -> Result<(), PluginError> {
        Ok(())
    }

    /// Removes the local objects that the part derived from other clusters. Called after [`Part::run_member`]
    /// has stopped, and retried until it succeeds. The hub may be unavailable.
    async fn leave(&self, client: &Client) -> Result<(), PluginError>;
}

/// A namespaced resource at the hub that members use.
#[derive(Clone, Debug)]
pub struct HubResource {
    /// A custom resource of the part. Never share a built-in resource, because members could then read the
    /// hub's own objects.
    pub resource: GroupVersionResource,
    /// The write verbs, such as `create`, that a member has in its own namespace.
    pub verbs: &'static [&'static str],
    /// The verbs that a member has on the `status` subresource in its own namespace.
    pub status_verbs: &'static [&'static str],
    /// Whether members may read this resource in all namespaces.
    pub is_shared: bool,
    /// The object count quota for each member's namespace.
    pub count_max: u32,
}

impl HubResource {
    /// Declares a resource that each member can write in its own namespace and read in all namespaces.
    pub fn published(resource: GroupVersionResource, count_max: u32) -> Self {
        let verbs = &["create", "update", "patch", "delete"];
        Self { resource, verbs, status_verbs: &[], is_shared: true, count_max }
    }

    /// Declares a resource that the hub writes for one member. The member can read it and update its status.
    pub fn assigned(resource: GroupVersionResource, count_max: u32) -> Self {
        Self { resource, verbs: &[], status_verbs: &["update", "patch"], is_shared: false, count_max }
    }
}

/// The cluster set context passed to [`Part::run_member`].
#[derive(Clone)]
pub struct Member {
    /// The name of this cluster in the cluster set.
    pub name: String,
    /// This cluster's namespace on the hub.
    pub namespace: String,
    /// Whether this cluster is the hub too.
    pub is_hub: bool,
    /// A hub client with this member's permissions. Written objects may have labels, but no annotations,
    /// finalizers or owners.
    pub hub: Client,
    /// Informers on the hub, which stop with the part. Controllers do not wait for them, and they never sync
    /// while the hub is unreachable. Wait for [`Informers::wait_synced`] before treating a missing object as
    /// deleted.
    pub hub_informers: Informers,
    /// All members of the cluster set, read from the local ClusterProfile informer.
    pub clusters: Clusters,
}

/// The cluster set context passed to [`Part::run_hub`].
#[derive(Clone)]
pub struct Hub {
    /// The name of this cluster in the cluster set.
    pub name: String,
    /// All members of the cluster set, read from the local ClusterProfile informer.
    pub clusters: Clusters,
    /// The server that hosts the cluster set.
    pub server: std::sync::Arc<dyn crate::Server>,
}
