//! Provisions and deletes local volumes. Every operation is idempotent.

use client::{
    Error, clock,
    driver::After,
    local_volumes::{self, REMOVED},
    refs,
    typed::DeleteParams,
    volumes::{self, SELECTED_NODE, annotation},
};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::{
    Controller,
    plan::{self, FINALIZER, Provision, RetainReason, Retire},
};
use crate::{limits, storage::is_on, writes::if_found};

impl Controller {
    pub(super) async fn provision(&self, claim: &PersistentVolumeClaim) -> Result<After, Error> {
        if !plan::needs_provisioning(claim) {
            return Ok(After::Change);
        }
        let class_name = volumes::class_of_claim(claim).unwrap_or("");
        let class = self.classes.by_name(class_name);
        let node = annotation(&claim.metadata, SELECTED_NODE).and_then(|name| self.nodes.by_name(name));
        let refused =
            |why: &str| format!("failed to provision volume with StorageClass {class_name:?}: {why}");
        match plan::provision(claim, class.as_deref(), node.as_deref()) {
            Provision::Nothing => {}
            Provision::Create(volume) => {
                match self.client.create(&*volume).await {
                    Ok(_) => {}
                    // An earlier reconcile created the volume, and the PersistentVolume controller has not
                    // seen it yet.
                    Err(error) if error.is_already_exists() => return Ok(After::Change),
                    Err(error) => return Err(error),
                }
                let message = format!("Successfully provisioned volume {}", refs::name(&*volume));
                self.recorder.normal(claim, "ProvisioningSucceeded", message);
            }
            Provision::Refuse(why) => self.recorder.warning(claim, "ProvisioningFailed", refused(&why)),
            Provision::Reschedule(why) => {
                self.recorder.warning(claim, "ProvisioningFailed", refused(&why));
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                self.client.merge_if_unchanged(claim, patch).await?;
            }
        }
        Ok(After::Change)
    }

    pub(super) async fn retire(&self, known: &PersistentVolume) -> Result<After, Error> {
        if plan::retire(known) == Retire::Nothing {
            return Ok(After::Change);
        }
        // Reread the volume before deleting data, because a user may have just chosen to retain it.
        let found = self.client.all::<PersistentVolume>().get_opt(refs::name(known)).await?;
        let Some(volume) = found.filter(|found| refs::uid(found) == refs::uid(known)) else {
            return Ok(After::Change);
        };
        let name = refs::name(&volume);
        let node = self.nodes.list().into_iter().find(|node| is_on(&volume, node));
        match plan::retire(&volume) {
            Retire::Nothing => return Ok(After::Change),
            Retire::Adopt => {
                // The volume was restored after a deletion, so cancel that deletion's request to remove the
                // data. The request is still pending if the node is down.
                if let Some(node) = node {
                    if_found(
                        local_volumes::annotate(&self.client, refs::name(&*node), REMOVED, name, None).await,
                    )?;
                }
                client::finalizer::add(&self.client, &volume, FINALIZER).await?;
                return Ok(After::Change);
            }
            Retire::Remove if !refs::is_terminating(&volume) => {
                if let Some(after) = self.retention_delay(&volume).await? {
                    return Ok(after);
                }
                let deletion = DeleteParams::of_uid(refs::uid(&volume))
                    .resource_version(volume.metadata.resource_version.clone());
                self.client.all::<PersistentVolume>().delete_with(refs::name(&volume), &deletion).await?;
                // The deletion triggers another reconcile, which removes the data and the finalizer.
                return Ok(After::Change);
            }
            Retire::Remove => {
                // Ask the node's agent to remove the data. If the Node has been deleted, there is no agent to
                // ask.
                if let Some(node) = node {
                    if local_volumes::removed(&node).count() >= limits::REMOVED_VOLUMES {
                        return Ok(After::Delay(limits::REMOVED_VOLUMES_RECHECK));
                    }
                    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
                    let uid = claim.and_then(|claim| claim.uid.as_deref()).unwrap_or("");
                    if_found(
                        local_volumes::annotate(&self.client, refs::name(&*node), REMOVED, name, Some(uid))
                            .await,
                    )?;
                }
            }
            Retire::Forget => {}
        }
        client::finalizer::remove(&self.client, &volume, FINALIZER).await?;
        Ok(After::Change)
    }

    /// Returns when to recheck a released volume, or `None` if it can be deleted now.
    async fn retention_delay(&self, volume: &PersistentVolume) -> Result<Option<After>, Error> {
        let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let key =
            reference.and_then(|reference| reference.namespace.as_deref().zip(reference.name.as_deref()));
        let mut claim = match key {
            Some((namespace, name)) => {
                self.client.namespaced::<PersistentVolumeClaim>(namespace).get_opt(name).await?
            }
            None => None,
        };
        // A recreated PVC may get the volume back only if its namespace has not been recreated too. Skip that
        // check if the volume references the PVC by UID, because an authorized client has then already bound
        // them.
        let remembered = reference.and_then(|reference| reference.uid.as_deref());
        if let Some(new) = claim.as_ref().filter(|claim| remembered != Some(refs::uid(*claim))) {
            let namespace = self.client.all::<Namespace>().get_opt(refs::namespace(new)).await?;
            if !namespace.is_some_and(|namespace| plan::was_created_in(volume, &namespace)) {
                claim = None;
            }
        }
        let node = self.nodes.list().into_iter().find(|node| is_on(volume, node));
        Ok(match plan::decide_retention(volume, claim.as_ref(), node.as_deref(), self.grace, clock::now()) {
            RetainReason::None => None,
            RetainReason::Wait(left) => Some(After::Delay(left)),
            RetainReason::Rebind(uid) => {
                let patch = json!({"spec": {"claimRef": {"uid": uid, "resourceVersion": null}}});
                self.client.merge_if_unchanged(volume, patch).await?;
                Some(After::Change)
            }
            RetainReason::Rebound => Some(After::Change),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{Client, Informers, events::Recorder, fake};
    use k8s_openapi::api::core::v1::{Node, PersistentVolume};
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stale_cache_does_not_delete_retained_data() {
        let objects = Arc::new(fake::Objects::new());
        let (client, shutdown) = (Client::new(objects.clone()), CancellationToken::new());
        let node = json!({"metadata": {"name": "n", "labels": {"kubernetes.io/hostname": "n"}}});
        client.create::<Node>(&serde_json::from_value(node).unwrap()).await.unwrap();
        let informers = Informers::new(objects, shutdown.clone());
        let _stop = shutdown.drop_guard();
        let controller = Controller {
            client: client.clone(),
            recorder: Recorder::new(client.clone(), "test", "").0,
            claims: informers.get(),
            volumes: informers.get(),
            classes: informers.get(),
            nodes: informers.get(),
            grace: std::time::Duration::ZERO,
        };
        informers.wait_synced().await;
        let terms = json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n"]}]}]);
        let volume = json!({
            "metadata": {"name": "v", "finalizers": [FINALIZER],
                         "annotations": {volumes::PROVISIONED_BY: local_volumes::PROVISIONER}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete", "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
            "status": {"phase": "Released"}});
        // The stale cached copy, from before the reclaim policy changes.
        let known: PersistentVolume = client.create(&serde_json::from_value(volume).unwrap()).await.unwrap();
        let policy = |policy: &str| json!({"spec": {"persistentVolumeReclaimPolicy": policy}});
        client.all::<PersistentVolume>().merge("v", &policy("Retain")).await.unwrap();
        let reconcile = async || {
            controller.retire(&known).await.unwrap();
            let doomed = local_volumes::removed(&client.all::<Node>().get("n").await.unwrap()).count();
            (
                client
                    .all::<PersistentVolume>()
                    .get_opt("v")
                    .await
                    .unwrap()
                    .map(|v| refs::is_terminating(&v)),
                doomed,
            )
        };
        assert_eq!(reconcile().await, (Some(false), 0));
        client.all::<PersistentVolume>().merge("v", &policy("Delete")).await.unwrap();
        assert_eq!(reconcile().await, (Some(true), 0));
        assert_eq!(reconcile().await, (None, 1));

        let mut undeleted = known.clone();
        (undeleted.metadata.uid, undeleted.metadata.resource_version) = (None, None);
        undeleted.metadata.finalizers = None;
        controller.retire(&client.create(&undeleted).await.unwrap()).await.unwrap();
        assert_eq!(reconcile().await, (Some(false), 0), "an undelete withdraws the order");
        let adopted: PersistentVolume = client.all().get("v").await.unwrap();
        assert_eq!(adopted.metadata.finalizers.unwrap(), [FINALIZER]);
    }
}
