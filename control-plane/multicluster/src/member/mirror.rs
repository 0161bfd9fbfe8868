//! Mirrors the hub's ClusterProfiles, so that the member list is available without the hub. Also detects this
//! cluster's removal.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Queue,
    driver::{After, Reconcile},
    refs,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::{ClusterProfile, Member, membership::Membership, names::NAMESPACE, profile::HUB_REACHABLE};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Task {
    Mirror,
    /// The hub has deleted this cluster's profile.
    Leave,
}

struct Controller {
    client: Client,
    name: String,
    local: Informer<ClusterProfile>,
    at_hub: Informer<ClusterProfile>,
}

pub(super) fn start(context: &Context, member: &Member) {
    let controller = Controller {
        client: context.client.clone(),
        name: member.name.clone(),
        local: member.clusters.profiles.clone(),
        at_hub: crate::Clusters::new(&member.hub_informers).profiles,
    };
    let queue = Queue::<Task>::default();
    let (of_hub, of_local, name) = (queue.clone(), queue.clone(), member.name.clone());
    controller.at_hub.on_change(move |change| {
        let is_removed = change.new.is_none() && change.key().name == name;
        of_hub.add(if is_removed { Task::Leave } else { Task::Mirror });
    });
    controller.local.on_change(move |_| of_local.add(Task::Mirror));
    context.controller_with_queue("clusterset-profiles", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Task;

    async fn reconcile(&self, task: &Task) -> Result<After, Error> {
        match task {
            Task::Mirror => self.mirror().await?,
            Task::Leave => {
                tracing::warn!("the hub has removed this cluster from the cluster set");
                Membership::update(&self.client, |membership| membership.is_leaving = true).await?;
            }
        }
        Ok(After::Change)
    }
}

impl Controller {
    async fn mirror(&self) -> Result<(), Error> {
        // A list without this cluster is incomplete: the hub has not responded yet, or does not serve the
        // kind.
        if self.at_hub.find(NAMESPACE, &self.name).is_none() {
            return Ok(());
        }
        self.at_hub.wait_synced().await;
        // Delete first, because a new member may reuse the CIDRs of a removed one.
        for local in self.local.list() {
            if self.at_hub.find(NAMESPACE, refs::name(&*local)).is_none() {
                crate::delete::<ClusterProfile>(&self.client, NAMESPACE, refs::name(&*local)).await?;
            }
        }
        for original in self.at_hub.list() {
            self.copy(&original).await?;
        }
        Ok(())
    }

    async fn copy(&self, original: &ClusterProfile) -> Result<(), Error> {
        let ObjectMeta { namespace, name, labels, .. } = original.metadata.clone();
        let mut copy = match self.local.find(NAMESPACE, refs::name(original)) {
            Some(local) => ClusterProfile::clone(&local),
            None => {
                let metadata =
                    ObjectMeta { namespace, name, labels: labels.clone(), ..ObjectMeta::default() };
                self.client.create(&ClusterProfile { metadata, ..original.clone() }).await?
            }
        };
        if copy.metadata.labels != labels || copy.spec != original.spec {
            (copy.metadata.labels, copy.spec) = (labels, original.spec.clone());
            copy = self.client.update(&copy).await?;
        }
        let mut status = original.status.clone();
        status.conditions.extend(copy.condition(HUB_REACHABLE).cloned());
        if copy.status != status {
            copy.status = status;
            self.client.update_status(&copy).await?;
        }
        Ok(())
    }
}
