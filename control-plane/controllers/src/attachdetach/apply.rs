//! Applies attach/detach plans. Every operation is idempotent.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{Error, ObjectKey, attachments, clock, refs};
use k8s_openapi::{
    api::{
        core::v1::{AttachedVolume, Node},
        storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;
use tracing::info;

use super::{
    Controller, Usage,
    plan::{self, Host, State, Step, World},
};
use crate::{limits, podcontrol::error_message, pods::Pod, writes::if_found};

/// The pods that need a volume, by node name.
type PodsByNode = BTreeMap<String, Vec<Arc<Pod>>>;

/// The volume being reconciled.
pub(super) struct Subject<'a> {
    /// The unique volume name used in Node status.
    pub(super) name: &'a str,
    pub(super) driver: &'a str,
    pub(super) handle: &'a str,
}

impl Subject<'_> {
    pub(super) fn attachment(&self, node: &str) -> String {
        attachments::attachment_name(self.driver, self.handle, node)
    }
}

/// A change to a node's `status.volumesAttached`.
#[derive(Clone, Copy, PartialEq)]
enum Listing {
    Add,
    /// Remove the volume, or fail if the node uses it.
    RemoveIfUnused,
    Remove,
}

impl Controller {
    /// Returns the time until the next timeout, if one is running. A failure on one node does not affect the
    /// others, and is returned at the end.
    pub(super) async fn apply(
        &self,
        subject: &Subject<'_>,
        usage: &Usage,
        present: &BTreeMap<String, State>,
        reported: &[String],
    ) -> Result<Option<Duration>, Error> {
        let (name, wanted) = (subject.name, &usage.pods);
        self.unwanted
            .lock()
            .retain(|(of, node), _| of != name || present.contains_key(node) && !wanted.contains_key(node));
        self.refused.lock().retain(|(of, node)| of != name || wanted.contains_key(node));
        let host = |node: &str| {
            self.nodes.by_name(node).map(|node| Host::of(&node, name)).or_else(|| {
                let is_using = attachments::is_in_use(self.deleted_nodes.lock().get(node)?, name);
                Some(Host { is_using, ..Host::default() })
            })
        };
        // A volume that no pod needs is only detached, which requires no PersistentVolume.
        let volume = usage.volume.as_deref().map_or("", refs::name);
        let is_shared = usage.volume.as_deref().is_some_and(plan::is_shared);
        let world = World { wanted, present, reported, is_shared };
        let (mut waits, mut outcome) = (Vec::new(), Ok(()));
        for (node, step) in
            plan::plan(&world, host, |node| self.unwanted_for(name, node), limits::UNMOUNT_TIMEOUT)
        {
            let pods = wanted.get(&node).map_or(&[][..], Vec::as_slice);
            let fail = |why: &str| {
                let text = format!("AttachVolume.Attach failed for volume {volume:?} : {why}");
                pods.iter().for_each(|pod| self.recorder.warning(&**pod, "FailedAttachVolume", text.clone()));
            };
            match step {
                Step::Attach => {
                    let created = self.attach(subject, volume, &node).await;
                    outcome = outcome.and(created.inspect_err(|error| fail(&error_message(error))));
                }
                Step::ReportAttached => {
                    let reported = self.report(subject, &node, Listing::Add).await;
                    if matches!(reported, Ok(true)) {
                        let text = format!("AttachVolume.Attach succeeded for volume {volume:?}");
                        pods.iter().for_each(|pod| {
                            self.recorder.normal(&**pod, "SuccessfulAttachVolume", text.clone())
                        });
                    }
                    outcome = outcome.and(reported.map(drop));
                }
                Step::Detach => outcome = outcome.and(self.detach(subject, &node).await),
                Step::ReportDetached => {
                    let reported = self.report(subject, &node, Listing::Remove).await;
                    outcome = outcome.and(reported.map(drop));
                }
                Step::Wait(left) => waits.push(left),
                Step::MultiAttach(holders) => {
                    if self.refused.lock().insert((name.to_owned(), node.clone())) {
                        self.refuse(volume, pods, &holders, wanted);
                    }
                }
                Step::Failed(why) => {
                    fail(&why);
                    waits.push(limits::ATTACH_TIMEOUT);
                }
            }
        }
        outcome.map(|()| waits.into_iter().min())
    }

    /// Returns how long the volume has been attached to the node without a pod that needs it.
    fn unwanted_for(&self, name: &str, node: &str) -> Duration {
        let now = clock::now();
        let since = *self.unwanted.lock().entry((name.to_owned(), node.to_owned())).or_insert(now);
        Duration::try_from(now.duration_since(since)).unwrap_or_default()
    }

    async fn attach(&self, subject: &Subject<'_>, volume: &str, node: &str) -> Result<(), Error> {
        let attachment = VolumeAttachment {
            metadata: ObjectMeta { name: Some(subject.attachment(node)), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec {
                attacher: subject.driver.to_owned(),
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
        self.report(subject, node, Listing::RemoveIfUnused).await?;
        let name = subject.attachment(node);
        if if_found(self.client.all::<VolumeAttachment>().delete(&name).await)?.is_some() {
            info!(volume = subject.name, node, "requested volume detachment");
        }
        Ok(())
    }

    /// Adds the volume to or removes it from the node's `status.volumesAttached`, and returns whether that
    /// changed anything. If the node updated its status meanwhile, for example to mark the volume in use
    /// again, the write conflicts and the check is repeated.
    async fn report(&self, subject: &Subject<'_>, node: &str, listing: Listing) -> Result<bool, Error> {
        let is_attached = listing == Listing::Add;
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
            if listing == Listing::RemoveIfUnused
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

    /// Records a Multi-Attach event for each waiting pod.
    fn refuse(&self, volume: &str, pods: &[Arc<Pod>], holders: &[String], wanted: &PodsByNode) {
        let others: Vec<Arc<Pod>> =
            holders.iter().filter_map(|node| wanted.get(node)).flatten().cloned().collect();
        for pod in pods {
            let text = plan::multi_attach_message(volume, pod, &others);
            self.recorder.warning(&**pod, "FailedAttachVolume", text);
        }
    }
}
