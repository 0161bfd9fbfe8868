//! What a part of the cluster set declares, and what it is given.

use api::GroupVersionResource;
use async_trait::async_trait;
use client::{Client, Context, Informers, PluginError, Rights};

use crate::Clusters;

/// One capability of a cluster set, such as Services.
///
/// While the cluster is a member, a part runs as the plugin `clusterset-NAME`, and at the hub also as `clusterset-NAME-hub`. Each has an
/// identity of its own, and all share one election and one set of local informers.
#[async_trait]
pub trait Part: Send + Sync + 'static {
    /// A DNS label.
    fn name(&self) -> &'static str;

    /// YAML documents that are applied in every member, in this order, before the part runs: CRDs, admission policies, roles.
    fn manifests(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// The same, at the hub only.
    fn hub_manifests(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// What [`Part::run_member`] and [`Part::leave`] may do in their own cluster. The right to read ClusterProfiles is added.
    fn rights(&self) -> Rights;

    /// What [`Part::run_hub`] may do. `None` says that the part has nothing to run at the hub.
    fn hub_rights(&self) -> Option<Rights> {
        None
    }

    /// What a member may do at the hub.
    fn hub_resources(&self) -> Vec<HubResource>;

    /// Runs in every member, the hub too, as [`client::Plugin::run`] does. It starts whether or not the hub is in reach.
    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError>;

    /// Runs at the hub, as [`client::Plugin::run`] does.
    async fn run_hub(&self, _context: Context, _hub: Hub) -> Result<(), PluginError> {
        Ok(())
    }

    /// Removes from this cluster what the part has made of other clusters' objects. [`Part::run_member`] has ended, and the hub may be
    /// gone. It is called again until it succeeds.
    async fn leave(&self, client: &Client) -> Result<(), PluginError>;
}

/// A namespaced resource at the hub that members use.
#[derive(Clone, Debug)]
pub struct HubResource {
    /// A custom resource of the part. Never a built-in one that is shared: members would read the hub's own objects.
    pub resource: GroupVersionResource,
    /// What a member may do in its own namespace besides reading, such as `create`.
    pub verbs: &'static [&'static str],
    /// What it may do to the subresource `status` there.
    pub status_verbs: &'static [&'static str],
    /// Whether members may read it in all namespaces.
    pub is_shared: bool,
    /// The quota of one member's namespace, in objects.
    pub count_max: u32,
}

impl HubResource {
    /// A resource that each member writes in its own namespace, and reads in all.
    pub fn published(resource: GroupVersionResource, count_max: u32) -> Self {
        let verbs = &["create", "update", "patch", "delete"];
        Self { resource, verbs, status_verbs: &[], is_shared: true, count_max }
    }

    /// A resource that the hub writes for one member, which reads it and writes its status.
    pub fn assigned(resource: GroupVersionResource, count_max: u32) -> Self {
        Self { resource, verbs: &[], status_verbs: &["update", "patch"], is_shared: false, count_max }
    }
}

/// What a part is given in a member, besides its local context.
#[derive(Clone)]
pub struct Member {
    /// The name of this cluster in the set.
    pub name: String,
    /// Its namespace at the hub.
    pub namespace: String,
    /// Whether this cluster is the hub too.
    pub is_hub: bool,
    /// The hub, with this member's rights. Objects that it writes may have labels, but no annotations, finalizers or owners.
    pub hub: Client,
    /// Informers of the hub, which end with the run. A controller does not wait for them, and without the hub they never sync: wait
    /// for [`Informers::wait_synced`] before taking the absence of an object for its deletion.
    pub hub_informers: Informers,
    /// All members. The context's informers include it.
    pub clusters: Clusters,
}

/// What a part is given at the hub, besides its context.
#[derive(Clone)]
pub struct Hub {
    /// The name of this cluster in the set.
    pub name: String,
    /// All members. The context's informers include it.
    pub clusters: Clusters,
    pub(crate) server: std::sync::Arc<dyn crate::Server>,
}
