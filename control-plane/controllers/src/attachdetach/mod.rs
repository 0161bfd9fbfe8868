//! The attach/detach controller.
//!
//! Attaches CSI volumes to the nodes whose pods need them, and detaches them afterward.
//!
//! Owns VolumeAttachments, which the driver's `external-attacher` acts on, and the `status.volumesAttached`
//! of Nodes. Reconciles one volume at a time across all nodes. PersistentVolumes with the same handle count
//! as one volume.

mod apply;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written, attachments,
    driver::{After, Reconcile},
    events::Recorder,
    refs,
};
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIDriver, VolumeAttachment},
};
use parking_lot::Mutex;

use crate::{
    Options,
    catalog::READ,
    limits,
    pods::{self, Pod},
    storage::{claim_key, volume_of},
};

/// A volume name and a node name.
type AttachmentKey = (String, String);

/// Index of PersistentVolumes by the unique volume name used in Node status.
const BY_NAME: &str = "attached name";
/// Index of VolumeAttachments by PersistentVolume.
const BY_VOLUME: &str = "volume";
/// Index of VolumeAttachments by node.
const BY_NODE: &str = "node";

struct Controller {
    client: Client,
    recorder: Recorder,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    attachments: Informer<VolumeAttachment>,
    nodes: Informer<Node>,
    drivers: Informer<CSIDriver>,
    written: Written,
    /// When each attachment stopped being needed by any pod.
    unwanted: Mutex<HashMap<AttachmentKey, Timestamp>>,
    /// Attachments whose pods have already received a Multi-Attach event.
    refused: Mutex<HashSet<AttachmentKey>>,
    /// Per-node locks that serialize Node status writes.
    node_locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["pods", "persistentvolumeclaims", "persistentvolumes", "nodes"])
        .allow(READ, "storage.k8s.io", &["volumeattachments", "csidrivers"])
        .allow(&["create", "delete"], "storage.k8s.io", &["volumeattachments"])
        .allow(&["patch"], "", &["nodes/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let queue = Queue::default();
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("attachdetach-controller"),
        pods: context.informers.get(),
        claims: context.informers.get(),
        volumes: context.informers.get(),
        attachments: context.informers.get(),
        nodes: context.informers.get(),
        drivers: context.informers.get(),
        written: Written::default(),
        unwanted: Mutex::default(),
        refused: Mutex::default(),
        node_locks: Mutex::default(),
    };
    controller.pods.add_index(pods::BY_CLAIM, pods::claims);
    controller
        .volumes
        .add_index(BY_NAME, |volume| source(volume).map(attachments::name_of).into_iter().collect());
    controller.attachments.add_index(BY_VOLUME, |attachment| {
        attachment.spec.source.persistent_volume_name.clone().into_iter().collect()
    });
    controller.attachments.add_index(BY_NODE, |attachment| vec![attachment.spec.node_name.clone()]);
    listen(&controller, &queue);
    context.controller_with_queue("attachdetach", queue).run(controller);
}

/// Registers handlers that enqueue the volumes affected by a change.
fn listen(controller: &Controller, queue: &Queue<String>) {
    let by_volume = {
        let (volumes, queue) = (controller.volumes.clone(), queue.clone());
        move |name: &str| {
            let volume = volumes.by_name(name);
            let source = volume.as_deref().and_then(source);
            source.into_iter().for_each(|source| queue.add(attachments::name_of(source)));
        }
    };
    controller.pods.on_change({
        let (claims, by_volume) = (controller.claims.clone(), by_volume.clone());
        move |change| {
            for key in pods::claims(change.object()) {
                let (namespace, name) = key.split_once('/').unwrap_or_default();
                let claim = claims.find(namespace, name);
                claim.as_deref().and_then(volume_of).into_iter().for_each(&by_volume);
            }
        }
    });
    controller.claims.on_change({
        let by_volume = by_volume.clone();
        move |change| volume_of(change.object()).into_iter().for_each(&by_volume)
    });
    controller.attachments.on_change({
        let by_volume = by_volume.clone();
        move |change| {
            let name = change.object().spec.source.persistent_volume_name.as_deref();
            name.into_iter().for_each(&by_volume);
        }
    });
    controller.volumes.on_change({
        let queue = queue.clone();
        move |change| {
            let source = source(change.object());
            source.into_iter().for_each(|source| queue.add(attachments::name_of(source)));
        }
    });
    controller.drivers.on_change({
        let (volumes, queue) = (controller.volumes.clone(), queue.clone());
        move |change| {
            let driver = refs::name(&**change.object());
            let all = volumes.list();
            let theirs =
                all.iter().filter_map(|volume| source(volume)).filter(|source| source.driver == driver);
            theirs.for_each(|source| queue.add(attachments::name_of(source)));
        }
    });
    controller.nodes.on_change({
        let (queue, present) = (queue.clone(), controller.attachments.clone());
        move |change| {
            let states = [&change.old, &change.new].map(|node| node.as_deref().map(relevant_state));
            if states[0] == states[1] {
                return;
            }
            let named = states.into_iter().flatten().flat_map(|(volumes, _)| volumes);
            named.collect::<BTreeSet<String>>().into_iter().for_each(|name| queue.add(name));
            let here = present.by_index(BY_NODE, refs::name(&**change.object()));
            let names = here.iter().filter_map(|each| each.spec.source.persistent_volume_name.as_deref());
            names.for_each(&by_volume);
        }
    });
}

/// Returns the node state that this controller depends on: volumes and health.
fn relevant_state(node: &Node) -> (Vec<String>, plan::Host) {
    let status = node.status.as_ref();
    let used = status.iter().flat_map(|status| status.volumes_in_use.iter().flatten().cloned());
    let reported = status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    let all = used.chain(reported.map(|each| each.name.clone()));
    (all.collect(), plan::Host::of(node, ""))
}

fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

#[async_trait]
impl Reconcile for Controller {
    type Key = String;

    async fn reconcile(&self, name: &String) -> Result<After, Error> {
        if !self.written.is_seen(&ObjectKey::cluster(name), self.attachments.revision()) {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let volumes = self.volumes.by_index(BY_NAME, name);
        let Some(first) = volumes.first() else { return Ok(After::Change) };
        let Some(source) = source(first) else { return Ok(After::Change) };
        let mut wanted = BTreeMap::new();
        if attachments::requires_attach(self.drivers.by_name(&source.driver).as_deref()) {
            volumes.iter().for_each(|volume| self.add_wanted(volume, &mut wanted));
        }
        self.apply(name, first, source, &wanted).await
    }
}

impl Controller {
    /// Adds the pods that need the volume to `wanted`, by node.
    fn add_wanted(&self, volume: &PersistentVolume, wanted: &mut BTreeMap<String, Vec<Arc<Pod>>>) {
        let Some(key) = claim_key(volume) else { return };
        let claim = self.claims.get(&key);
        if claim.is_none_or(|claim| volume_of(&claim) != Some(refs::name(volume))) {
            return;
        }
        for pod in self.pods.by_index(pods::BY_CLAIM, &key.to_string()) {
            if plan::needs_volumes(&pod) {
                wanted.entry(pods::node_name(&pod).to_owned()).or_default().push(pod);
            }
        }
    }
}
