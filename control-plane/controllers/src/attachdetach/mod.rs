//! The attach/detach controller.
//!
//! Attaches CSI volumes to the nodes whose pods need them, and detaches them afterward.
//!
//! Owns VolumeAttachments, which the driver's `external-attacher` acts on, and the `status.volumesAttached`
//! of Nodes. Reconciles one volume at a time across all nodes. PersistentVolumes with the same handle count
//! as one volume.
//!
//! A volume is identified by its driver and handle, so it can outlive its PersistentVolume and its claim. A
//! pod that once needed the volume keeps it until the pod stops, even if those objects are force-deleted.

mod apply;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written, attachments, clock,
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

use self::{apply::Subject, plan::State};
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
/// Index of Nodes by the names in `status.volumesAttached`.
const BY_ATTACHED: &str = "attached volume";

/// What the last reconcile of a volume found. Kept while the volume is needed or attached.
#[derive(Clone, Default)]
struct Usage {
    /// The pods that need the volume, by node name.
    pods: BTreeMap<String, Vec<Arc<Pod>>>,
    /// The PersistentVolume through which they use it.
    volume: Option<Arc<PersistentVolume>>,
    /// The nodes that have or may get a VolumeAttachment.
    nodes: BTreeSet<String>,
}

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
    /// By unique volume name.
    usages: Mutex<HashMap<String, Usage>>,
    /// When each attachment stopped being needed by any pod.
    unwanted: Mutex<HashMap<AttachmentKey, Timestamp>>,
    /// Attachments whose pods have already received a Multi-Attach event.
    refused: Mutex<HashSet<AttachmentKey>>,
    /// The last state of the deleted Nodes that still had attachments, by name.
    deleted_nodes: Arc<Mutex<HashMap<String, Arc<Node>>>>,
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
        pods: pods::follow(&context.informers),
        claims: context.informers.get(),
        volumes: context.informers.get(),
        attachments: context.informers.get(),
        nodes: context.informers.get(),
        drivers: context.informers.get(),
        written: Written::default(),
        usages: Mutex::default(),
        unwanted: Mutex::default(),
        refused: Mutex::default(),
        deleted_nodes: Arc::default(),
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
    controller.nodes.add_index(BY_ATTACHED, |node| {
        let attached = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
        attached.map(|each| each.name.clone()).collect()
    });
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
    let by_pod = {
        let (claims, by_volume) = (controller.claims.clone(), by_volume.clone());
        move |pod: &Pod| {
            for key in pods::claims(pod) {
                let (namespace, name) = key.split_once('/').unwrap_or_default();
                let claim = claims.find(namespace, name);
                claim.as_deref().and_then(volume_of).into_iter().for_each(&by_volume);
            }
        }
    };
    controller.pods.on_change({
        let by_pod = by_pod.clone();
        move |change| change.old.iter().chain(&change.new).for_each(|pod| by_pod(pod))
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
        let (queue, present, pods) = (queue.clone(), controller.attachments.clone(), controller.pods.clone());
        let deleted = Arc::clone(&controller.deleted_nodes);
        move |change| {
            match (&change.old, &change.new) {
                (Some(old), None) => {
                    let mut deleted = deleted.lock();
                    deleted.insert(refs::name(&**old).to_owned(), Arc::clone(old));
                    deleted.retain(|name, _| present.index_len(BY_NODE, name) > 0);
                }
                (None, Some(new)) => drop(deleted.lock().remove(refs::name(&**new))),
                (Some(_), Some(_)) | (None, None) => {}
            }
            let states = [&change.old, &change.new].map(|node| node.as_deref().map(relevant_state));
            if states[0] == states[1] {
                return;
            }
            let is_managed =
                states.each_ref().map(|state| state.as_ref().is_some_and(|(_, host)| host.is_managed));
            if is_managed == [false, true] {
                for pod in pods.by_index(pods::BY_NODE, refs::name(&**change.object())) {
                    by_pod(&pod);
                }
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
        // Node status can also list volumes that are not CSI volumes.
        let Some((driver, handle)) =
            name.strip_prefix("kubernetes.io/csi/").and_then(|id| id.split_once('^'))
        else {
            return Ok(After::Change);
        };
        let volumes = self.volumes.by_index(BY_NAME, name);
        let known = self.usages.lock().get(name).cloned().unwrap_or_default();
        let mut usage = Usage::default();
        let mut is_unbound = volumes.is_empty();
        if attachments::requires_attach(self.drivers.by_name(driver).as_deref()) {
            volumes.iter().for_each(|volume| self.add_users(volume, &mut usage));
            is_unbound |= self.keep_users(&known, &mut usage);
        }
        let reported: Vec<String> = self
            .nodes
            .by_index(BY_ATTACHED, name)
            .iter()
            .map(|node| refs::name(&**node).to_owned())
            .collect();
        let subject = Subject { name, driver, handle };
        let listed =
            volumes.iter().flat_map(|volume| self.attachments.by_index(BY_VOLUME, refs::name(&**volume)));
        let nodes =
            listed.map(|each| each.spec.node_name.clone()).chain(known.nodes).chain(reported.iter().cloned());
        // Looking attachments up by name ignores those that other clients created.
        let present: BTreeMap<String, State> = nodes
            .filter_map(|node| {
                let attachment = self.attachments.by_name(&subject.attachment(&node))?;
                Some((node, State::of(&attachment, clock::now())))
            })
            .collect();
        usage.nodes = present.keys().chain(usage.pods.keys()).cloned().collect();
        if usage.nodes.is_empty() {
            self.usages.lock().remove(name);
        } else {
            self.usages.lock().insert(name.clone(), usage.clone());
        }
        let wait = self.apply(&subject, &usage, &present, &reported).await?;
        let poll = (is_unbound && !usage.nodes.is_empty()).then_some(limits::UNBOUND_VOLUME_RECHECK);
        Ok(wait.into_iter().chain(poll).min().map_or(After::Change, After::Delay))
    }
}

impl Controller {
    /// Adds the pods that need the volume through its current binding.
    fn add_users(&self, volume: &Arc<PersistentVolume>, usage: &mut Usage) {
        let Some(claim) = claim_key(volume).and_then(|key| self.claims.get(&key)) else { return };
        for pod in self.pods.by_index(pods::BY_CLAIM, &ObjectKey::of(&claim.metadata).to_string()) {
            if plan::needs_volumes(&pod) && plan::may_use(&pod, &claim, volume) {
                usage.volume.get_or_insert_with(|| volume.clone());
                usage.pods.entry(pods::node_name(&pod).to_owned()).or_default().push(pod);
            }
        }
    }

    /// Adds the earlier users that still run although their binding is gone. Returns whether there are any.
    fn keep_users(&self, known: &Usage, usage: &mut Usage) -> bool {
        let bound: HashSet<String> =
            usage.pods.values().flatten().map(|pod| refs::uid(&**pod).to_owned()).collect();
        let mut has_kept = false;
        for earlier in known.pods.values().flatten().filter(|pod| !bound.contains(refs::uid(&***pod))) {
            if let Some(pod) = self.pods.get(&ObjectKey::of(&earlier.metadata))
                && pod.metadata.uid == earlier.metadata.uid
                && plan::needs_volumes(&pod)
            {
                usage.volume = usage.volume.take().or_else(|| known.volume.clone());
                usage.pods.entry(pods::node_name(&pod).to_owned()).or_default().push(pod);
                has_kept = true;
            }
        }
        has_kept
    }
}
