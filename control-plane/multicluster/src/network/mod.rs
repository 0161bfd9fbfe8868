//! The inter-cluster network. Distributes each member's node endpoints to the nodes of all other members.
//!
//! ```text
//!   Nodes of a ──publish──▶ ClusterNetwork at the hub ──validate──▶ ConfigMap in b ──▶ node agents of b
//! ```
//!
//! Node agents manage the WireGuard tunnels. This module distributes keys, endpoints and pod CIDRs, and
//! accepts a node's pod CIDR only if it is within the CIDRs in the publishing cluster's ClusterProfile. A
//! remote node is removed when its cluster stops listing it or leaves the cluster set, never because the hub
//! is unavailable.

mod limits;
mod plan;

use std::sync::Arc;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Permissions, PluginError, Queue,
    driver::{After, Reconcile},
    remote_nodes::{self, RemoteNode},
    typed::resource_of,
};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Node},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Serialize};

use crate::{HubResource, Member, Part};

/// The name of each member's singleton ClusterNetwork.
const NAME: &str = "nodes";

/// A member's node list, stored in the member's namespace on the hub.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNetwork {
    /// Standard object metadata.
    pub metadata: ObjectMeta,
    /// The data published by the member.
    pub spec: ClusterNetworkSpec,
}

/// The content of a [`ClusterNetwork`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNetworkSpec {
    /// The nodes that have a WireGuard key and pod CIDRs.
    pub nodes: Vec<RemoteNode>,
}

client::kind!(
    ClusterNetwork,
    "multicluster.kontiki.io",
    "v1alpha1",
    "clusternetworks",
    NamespaceResourceScope
);

/// The cluster set feature that connects the members' pod networks.
pub struct Network;

#[async_trait]
impl Part for Network {
    fn name(&self) -> &'static str {
        "network"
    }

    fn hub_manifests(&self) -> Vec<&'static str> {
        vec![include_str!("crd.yaml")]
    }

    fn permissions(&self) -> Permissions {
        let verbs = ["get", "list", "watch", "update", "delete"];
        let mirror = Permissions::new().allow_named(&verbs, "", &["configmaps"], &[remote_nodes::NAME]);
        let mirror = mirror.allow(&["create"], "", &["configmaps"]);
        Permissions::new().read::<Node>().in_namespace(remote_nodes::NAMESPACE, mirror)
    }

    fn hub_resources(&self) -> Vec<HubResource> {
        vec![HubResource::published(resource_of::<ClusterNetwork>(), 1)]
    }

    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError> {
        let controller = Controller {
            client: context.client.clone(),
            nodes: context.informers.get(),
            mirror: context.informers.select(crate::by_name(remote_nodes::NAMESPACE, remote_nodes::NAME)),
            networks: member.hub_informers.get(),
            member,
        };
        let queue = Queue::<Task>::default();
        let soon = |task: Task| {
            let queue = queue.clone();
            Arc::new(move || queue.add_after(task, limits::BATCH_DELAY))
        };
        let (publish, mirror) = (soon(Task::Publish), soon(Task::Mirror));
        let (also_publish, also_mirror, at_once) = (publish.clone(), mirror.clone(), queue.clone());
        controller.networks.on_change(move |_| {
            also_publish();
            also_mirror();
        });
        controller.nodes.on_change(move |_| publish());
        controller.mirror.on_change(move |_| mirror());
        // Skip batching, so that nodes block a new member's pod CIDRs before its endpoints arrive.
        controller.member.clusters.on_change(move |_| at_once.add(Task::Mirror));
        queue.add(Task::Publish);
        context.controller_with_queue("clusterset-network", queue).run(controller);
        Ok(())
    }

    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        Ok(crate::delete::<ConfigMap>(client, remote_nodes::NAMESPACE, remote_nodes::NAME).await?)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Task {
    /// Write this cluster's nodes to the hub.
    Publish,
    /// Write the other clusters' nodes into the local ConfigMap.
    Mirror,
}

struct Controller {
    client: Client,
    member: Member,
    nodes: Informer<Node>,
    mirror: Informer<ConfigMap>,
    /// The ClusterNetworks on the hub.
    networks: Informer<ClusterNetwork>,
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Task;

    async fn reconcile(&self, task: &Task) -> Result<After, Error> {
        match task {
            // Wait for a successful list. An informer also counts as synced while a starting hub does not
            // serve its resource.
            Task::Publish if self.networks.revision() == 0 => return Ok(After::Delay(limits::BATCH_DELAY)),
            Task::Publish => self.publish().await?,
            Task::Mirror => self.mirror().await?,
        }
        Ok(After::Change)
    }
}

impl Controller {
    async fn publish(&self) -> Result<(), Error> {
        let Member { hub, namespace, .. } = &self.member;
        let spec = ClusterNetworkSpec { nodes: plan::own_nodes(self.nodes.list()) };
        match self.networks.find(namespace, NAME) {
            Some(published) if published.spec == spec => Ok(()),
            Some(published) => {
                hub.update(&ClusterNetwork { metadata: published.metadata.clone(), spec }).await.map(drop)
            }
            None => {
                let (namespace, name) = (Some(namespace.clone()), Some(NAME.to_owned()));
                let metadata = ObjectMeta { namespace, name, ..ObjectMeta::default() };
                hub.create(&ClusterNetwork { metadata, spec }).await.map(drop)
            }
        }
    }

    async fn mirror(&self) -> Result<(), Error> {
        let clusters = &self.member.clusters;
        // Wait until this cluster's own profile is cached, because the member list is incomplete without it.
        // If another cluster's keys were dropped now, they could not be restored while the hub is
        // unreachable.
        if clusters.get(&self.member.name).is_none() {
            return Ok(());
        }
        let current = self.mirror.protected(&api::protected::REMOTE_NODES);
        let mut claims = current.as_ref().map(remote_nodes::read).unwrap_or_default();
        let accept = |network| client::protected::accept(&api::protected::CLUSTER_NETWORKS, network);
        for network in self
            .networks
            .list()
            .into_iter()
            .filter_map(accept)
            .filter(|one| one.metadata.name.as_deref() == Some(NAME))
        {
            if let Some(writer) = clusters.writer_of(client::refs::namespace(&*network)) {
                claims.entry(writer.name).or_default().nodes.clone_from(&network.spec.nodes);
            }
        }
        let mut others = clusters.list();
        others.retain(|cluster| cluster.name != self.member.name);
        let wanted = remote_nodes::config_map(&plan::remote_clusters(&others, &claims));
        let data = |map: &ConfigMap| map.data.clone().unwrap_or_default();
        match current {
            Some(current) if data(&current) == data(&wanted) => Ok(()),
            Some(current) => self
                .client
                .update(&ConfigMap { metadata: current.metadata.clone(), ..wanted })
                .await
                .map(drop),
            None => self.client.create(&wanted).await.map(drop),
        }
    }
}
