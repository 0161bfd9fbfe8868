//! Applies attach/detach plans. Every operation is idempotent.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{Error, ObjectKey, attachments, clock, driver::After, refs};
use k8s_openapi::{
    api::{
        core::v1::{AttachedVolume, CSIPersistentVolumeSource, Node, PersistentVolume},
        storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;
use tracing::info;

use super::{
    BY_VOLUME, Controller,
    plan::{self, Host, State, Step, World},
};
use crate::{limits, pods::Pod, writes::if_found};

/// The pods that need a volume, by node name.
type PodsByNode = BTreeMap<String, Vec<Arc<Pod>>>;

/// The volume being reconciled.
struct Subject<'a> {
    /// The unique volume name used in Node status.
    name: &'a str,
    volume: &'a PersistentVolume,
    source: &'a CSIPersistentVolumeSource,
}

impl Subject<'_> {
    fn attachment(&self, node: &str) -> String {
        attachments::attachment_name(&self.source.driver, &self.source.volume_handle, node)
    }
}

impl Controller {
    pub(super) async fn apply(
        &self,
        name: &str,
        volume: &PersistentVolume,
        source: &CSIPersistentVolumeSource,
        wanted: &PodsByNode,
    ) -> Result<After, Error> {
        let subject = Subject { name, volume, source };
        let present = self.existing_attachments(&subject);
        self.unwanted
            .lock()
            .retain(|(of, node), _| of != name || present.contains_key(node) && !wanted.contains_key(node));
        self.refused.lock().retain(|(of, node)| of != name || wanted.contains_key(node));
        let host = |node: &str| self.nodes.by_name(node).map(|node| Host::of(&node, name));
        let world = World { wanted, present: &present, is_shared: plan::is_shared(volume) };
        let unmount_timeout = limits::UNMOUNT_TIMEOUT;
        let mut after = After::Change;
        for (node, step) in plan::plan(&world, host, |node| self.unwanted_for(name, node), unmount_timeout) {
            let pods = wanted.get(&node).map_or(&[][..], Vec::as_slice);
            match step {
                Step::Attach => self.attach(&subject, &node).await?,
                Step::ReportAttached => {
                    if self.report_attached(&subject, &node, true).await? {
                        let text =
                            format!("AttachVolume.Attach succeeded for volume {:?}", refs::name(volume));
                        pods.iter().for_each(|pod| {
                            self.recorder.normal(&**pod, "SuccessfulAttachVolume", text.clone())
                        });
                    }
                }
                Step::Detach => self.detach(&subject, &node).await?,
                Step::Wait => after = After::Delay(unmount_timeout),
                Step::MultiAttach(holders) => self.refuse(&subject, &node, pods, &holders, wanted),
                Step::Failed(why) => {
                    let text =
                        format!("AttachVolume.Attach failed for volume {:?} : {why}", refs::name(volume));
                    pods.iter()
                        .for_each(|pod| self.recorder.warning(&**pod, "FailedAttachVolume", text.clone()));
                }
            }
        }
        Ok(after)
    }

    /// Returns this controller's VolumeAttachments by node, ignoring those created by other clients.
    fn existing_attachments(&self, subject: &Subject<'_>) -> BTreeMap<String, State> {
        let volumes = self.volumes.by_index(super::BY_NAME, subject.name);
        let all =
            volumes.iter().flat_map(|volume| self.attachments.by_index(BY_VOLUME, refs::name(&**volume)));
        let is_ours =
            |each: &Arc<VolumeAttachment>| refs::name(&**each) == subject.attachment(&each.spec.node_name);
        all.filter(is_ours).map(|each| (each.spec.node_name.clone(), State::of(&each))).collect()
    }

    /// Returns how long the volume has been attached to the node without a pod that needs it.
    fn unwanted_for(&self, name: &str, node: &str) -> Duration {
        let now = clock::now();
        let since = *self.unwanted.lock().entry((name.to_owned(), node.to_owned())).or_insert(now);
        Duration::try_from(now.duration_since(since)).unwrap_or_default()
    }

    async fn attach(&self, subject: &Subject<'_>, node: &str) -> Result<(), Error> {
        let volume = refs::name(subject.volume);
        let attachment = VolumeAttachment {
            metadata: ObjectMeta { name: Some(subject.attachment(node)), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec {
                attacher: subject.source.driver.clone(),
                node_name: node.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(volume.to_owned()),
                    ..VolumeAttachmentSource::default()
                },
            },
            status: None,
        };
        match self.client.create(&attachment).await {
            Ok(created) => {
                // Make the next reconcile wait until the cache has this attachment. Otherwise the volume
                // would appear free to attach to another node.
                self.written.note(&ObjectKey::cluster(subject.name), refs::revision(&created.metadata));
                info!(volume, node, "requested volume attachment");
            }
            // An earlier reconcile already created the VolumeAttachment.
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn detach(&self, subject: &Subject<'_>, node: &str) -> Result<(), Error> {
        self.report_attached(subject, node, false).await?;
        let name = subject.attachment(node);
        if if_found(self.client.all::<VolumeAttachment>().delete(&name).await)?.is_some() {
            info!(volume = refs::name(subject.volume), node, "requested volume detachment");
        }
        Ok(())
    }

    /// Adds the volume to or removes it from the node's `status.volumesAttached`, and returns whether that
    /// changed anything. If the node updated its status meanwhile, for example to mark the volume in use
    /// again, the write conflicts and the check is repeated.
    async fn report_attached(
        &self,
        subject: &Subject<'_>,
        node: &str,
        is_attached: bool,
    ) -> Result<bool, Error> {
        let turn = {
            let mut turns = self.node_locks.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(node.to_owned()).or_default())
        };
        let _turn = turn.lock().await;
        for attempt in 1.. {
            let Some(found) = self.client.all::<Node>().get_opt(node).await? else { return Ok(false) };
            let host = Host::of(&found, subject.name);
            if host.is_reported_attached == is_attached {
                return Ok(false);
            }
            if !is_attached
                && !host.can_detach(self.unwanted_for(subject.name, node), limits::UNMOUNT_TIMEOUT)
            {
                let why = "the volume is in use on the node again";
                return Err(Error::internal("detach a volume from", node, why));
            }
            let status = found.status.unwrap_or_default();
            let mut all: Vec<AttachedVolume> = status.volumes_attached.unwrap_or_default();
            all.retain(|each| each.name != subject.name);
            if is_attached {
                all.push(AttachedVolume { name: subject.name.to_owned(), device_path: String::new() });
            }
            let version = found.metadata.resource_version;
            let patch = json!({"metadata": {"resourceVersion": version}, "status": {"volumesAttached": all}});
            match self.client.all::<Node>().merge_status(node, &patch).await {
                Err(error) if error.is_conflict() && attempt < limits::CONFLICT_TRIES => {}
                Err(error) if error.is_not_found() => return Ok(false),
                other => return other.map(|_| true),
            }
        }
        Ok(false)
    }

    /// Records a Multi-Attach event once for each waiting pod.
    fn refuse(
        &self,
        subject: &Subject<'_>,
        node: &str,
        pods: &[Arc<Pod>],
        holders: &[String],
        wanted: &PodsByNode,
    ) {
        if !self.refused.lock().insert((subject.name.to_owned(), node.to_owned())) {
            return;
        }
        let others: Vec<Arc<Pod>> =
            holders.iter().filter_map(|node| wanted.get(node)).flatten().cloned().collect();
        for pod in pods {
            let text = plan::multi_attach_message(refs::name(subject.volume), pod, &others);
            self.recorder.warning(&**pod, "FailedAttachVolume", text);
        }
    }
}
