//! Applies volume expansion plans. Every operation is idempotent.

use std::sync::Arc;

use client::{
    Error, clock,
    driver::After,
    local_volumes::{self, GROWN},
    refs,
    volumes::{self, PRE_RESIZE_CAPACITY, annotation},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::{
    Controller,
    plan::{self, Step},
};
use crate::{limits, storage::is_on, writes::merge_status};

impl Controller {
    pub(super) async fn apply(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<After, Error> {
        match plan::next(claim, volume) {
            Step::Nothing => Ok(After::Change),
            Step::Wait => {
                let message = "waiting for an external controller to expand this PVC";
                self.recorder.normal(claim, "ExternalExpanding", message);
                Ok(After::Change)
            }
            Step::Grow(size) => self.grow(claim, volume, &size).await,
            Step::Finish => self.finish(claim, volume).await,
            Step::Forget => {
                let patch = json!({"metadata": {"annotations": {PRE_RESIZE_CAPACITY: null}}});
                self.client.merge_if_unchanged(volume, patch).await.map(|_| After::Change)
            }
        }
    }

    fn node(&self, volume: &PersistentVolume) -> Option<Arc<Node>> {
        self.nodes.list().into_iter().find(|node| is_on(volume, node))
    }

    /// Starts expanding a volume. The PVC is updated last, so a crash partway through causes all steps to be
    /// repeated.
    async fn grow(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        size: &str,
    ) -> Result<After, Error> {
        let node = self.node(volume);
        if node.as_ref().is_some_and(|node| local_volumes::grown(node).count() >= limits::GROWN_VOLUMES) {
            return Ok(After::Delay(limits::REMOVED_VOLUMES_RECHECK));
        }
        let had = annotation(&volume.metadata, PRE_RESIZE_CAPACITY).map(str::to_owned);
        let patch = json!({
            "metadata": {"annotations": {PRE_RESIZE_CAPACITY: had.unwrap_or_else(|| plan::size_text(claim))}},
            "spec": {"capacity": {"storage": size}},
        });
        self.client.merge_if_unchanged(volume, patch).await?;
        if let Some(node) = node {
            let key = format!("{GROWN}{}", refs::name(volume));
            let patch = json!({"metadata": {"annotations": {key: size}}});
            self.client.all::<Node>().merge(refs::name(&*node), &patch).await?;
        }
        let status = json!({
            "allocatedResources": {"storage": size},
            "allocatedResourceStatuses": {"storage": plan::NODE_PENDING},
            "conditions": plan::pending(claim, clock::time()),
        });
        merge_status(&self.client, claim, status).await.map(|_| After::Change)
    }

    async fn finish(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<After, Error> {
        if let Some(node) = self.node(volume) {
            // The cached Node may predate this controller's resize request.
            let node = self.client.all::<Node>().get_opt(refs::name(&*node)).await?;
            let is_named =
                |node: &Node| local_volumes::grown(node).any(|(name, _)| name == refs::name(volume));
            if node.as_ref().is_some_and(is_named) {
                return Ok(After::Change);
            }
        }
        let status = json!({
            "capacity": {"storage": volumes::capacity(volume).to_string()},
            "allocatedResourceStatuses": {"storage": null},
            "conditions": plan::conditions_after_resize(claim),
        });
        merge_status(&self.client, claim, status).await?;
        let message = format!("MountVolume.NodeExpandVolume succeeded for volume {:?}", refs::name(volume));
        self.recorder.normal(claim, "FileSystemResizeSuccessful", message);
        Ok(After::Change)
    }
}
