//! Periodic maintenance of mounted CSI volumes: expansion, usage statistics, and republishing after an agent
//! restart and for drivers whose contents change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::{Informer, error::chain, refs, volumes};
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{self as core, PersistentVolume, Pod};
use proto::csi as v1;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{
    driver::Driver,
    expansion::{self, Occasion},
    mount,
    record::{self, Record},
    registration, unstage,
    volume::{Lifecycle, Volume},
};
use crate::{
    keyed_mutex::KeyedMutex,
    limits,
    shared::Shared,
    spec,
    volume::{Failure, persistent::is_claim_read_only, usage_stats::StatsCollector},
};

/// A volume's usage statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The volume name in the pod spec.
    pub volume: String,
    /// The PersistentVolumeClaim name, if any.
    pub claim: Option<String>,
    /// Whether the volume counts toward the pod's ephemeral storage.
    pub is_ephemeral_storage: bool,
    /// Available, total and used bytes.
    pub bytes: [i64; 3],
    /// Available, total and used inodes.
    pub inodes: [i64; 3],
}

/// Volume usage, by pod UID.
pub type Usages = BTreeMap<String, Vec<Usage>>;

/// Maintains all volumes periodically until shutdown.
pub async fn run(shared: Arc<Shared>, pods: Informer<Pod>, shutdown: CancellationToken) {
    let measure = async {
        let mut collector = StatsCollector::default();
        loop {
            tokio::time::sleep(limits::VOLUME_UPKEEP).await;
            let (mut all, mut usages) = (pods.list(), Usages::new());
            all.extend(shared.statics.read().values().cloned());
            collector.add(&shared.options, &all, &mut usages).await;
            *shared.csi.usages.write() = usages;
        }
    };
    let maintain = Box::pin(maintain_volumes(&shared, &pods));
    let (refresh, release) =
        (Box::pin(registration::refresh_limits(&shared)), Box::pin(unstage::run(&shared)));
    shutdown.run_until_cancelled(futures::future::join4(measure, maintain, refresh, release)).await;
}

/// Starts a round of maintenance periodically and when a driver registers, and maintains a pod's volumes when its
/// annotations change. Skips the volumes that are still busy, so a hung call delays no other volume. Never returns.
async fn maintain_volumes(shared: &Arc<Shared>, pods: &Informer<Pod>) {
    pods.wait_synced().await;
    let mut registered = shared.csi.registered.subscribe();
    let turns = &KeyedMutex::<String, { limits::VOLUMES_AT_ONCE_MAX }>::default();
    let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut annotated, mut next) = (annotated_pods(pods), Instant::now());
    let mut only: Option<Arc<Pod>> = None;
    loop {
        let mut present = BTreeSet::new();
        let due = only.clone().map_or_else(|| pods.list(), |pod| vec![pod]);
        for used in due.into_iter().flat_map(|pod| of_pod(shared, &pod)) {
            let id = (spec::uid(&used.pod).to_owned(), used.volume.name.clone());
            present.insert(id.clone());
            if busy.insert(id.clone()) {
                running.push(async move {
                    let _turn = turns.lock(used.record.driver.clone()).await;
                    (id, Box::pin(maintain_volume(shared, used)).await)
                });
            }
        }
        if only.is_none() {
            shared.csi.driver_usages.lock().retain(|id, _| present.contains(id));
            next = Instant::now() + limits::VOLUME_UPKEEP;
        }
        only = loop {
            tokio::select! {
                () = tokio::time::sleep_until(next) => break None,
                _ = registered.changed() => break None,
                Some(pod) = annotated.recv() => break Some(pod),
                Some((id, usage)) = running.next() => {
                    busy.remove(&id);
                    shared.csi.driver_usages.lock().insert(id, usage);
                }
            }
        };
    }
}

/// Yields the pods whose annotations change, which is how users ask a kubelet to refresh a pod's volumes.
fn annotated_pods(pods: &Informer<Pod>) -> mpsc::Receiver<Arc<Pod>> {
    let (sender, receiver) = mpsc::channel(limits::VOLUMES_AT_ONCE_MAX);
    pods.on_later_change(move |change| {
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && old.metadata.annotations != new.metadata.annotations
        {
            // If the queue is full, the pod waits for the next round.
            drop(sender.try_send(Arc::clone(new)));
        }
    });
    receiver
}

/// A CSI volume mounted by a pod.
struct MountedVolume {
    pod: Arc<Pod>,
    /// The volume from the pod spec.
    volume: core::Volume,
    record: Record,
}

fn of_pod(shared: &Shared, pod: &Arc<Pod>) -> Vec<MountedVolume> {
    let (layout, uid) = (shared.csi.layout(), spec::uid(pod));
    let records = record::of_pod(layout, uid).unwrap_or_default();
    let pod_dir = shared.options.pod_dir(uid);
    let of = |record: Record| {
        let target = layout.target(uid, &record.volume());
        let mut all = spec::of(pod).volumes.iter().flatten();
        let volume = all.find(|volume| crate::volume::root(&pod_dir, volume) == target)?.clone();
        Some(MountedVolume { pod: Arc::clone(pod), volume, record })
    };
    records.into_iter().filter_map(of).collect()
}

async fn maintain_volume(shared: &Arc<Shared>, used: MountedVolume) -> Option<Usage> {
    let (uid, name) = (spec::uid(&used.pod).to_owned(), &used.record.name);
    let driver = shared.csi.find(&used.record.driver).ok()?;
    let capabilities = driver.capabilities().await.ok()?;
    let volume = used.record.volume();
    let turn = shared.csi.lock_volume(&volume).await;
    let target = shared.csi.layout().target(&uid, &volume);
    // The teardown of the pod may have begun in the meantime, and its volume must not be republished.
    if crate::volume::root(&shared.options.pod_dir(&uid), &used.volume) != target {
        return None;
    }
    if capabilities.expand && volume.lifecycle == Lifecycle::Persistent {
        used.grow(shared, &driver).await;
    }
    let object = shared.csi.object(&used.record.driver).await.ok()?;
    let is_published = shared.csi.published.lock().contains_key(&target);
    let is_repair_due = !is_published && !refs::is_terminating(&*used.pod);
    if is_repair_due || object.is_some_and(|object| object.spec.requires_republish == Some(true)) {
        used.publish_again(shared, &driver).await;
    }
    drop(turn);
    if !capabilities.stats {
        return None;
    }
    let request = v1::NodeGetVolumeStatsRequest {
        volume_id: volume.handle.clone(),
        volume_path: shared.csi.layout().kubelet_path(&target),
        staging_target_path: String::new(),
    };
    match driver.stats(request).await {
        Ok(reported) if reported.is_empty() => None,
        Ok(reported) => Some(used.usage(&reported)),
        Err(error) => {
            debug!(volume = name, %error, "cannot get volume statistics from the CSI driver");
            None
        }
    }
}

impl MountedVolume {
    fn usage(&self, reported: &[v1::VolumeUsage]) -> Usage {
        let of = |unit: v1::volume_usage::Unit| {
            let row = reported.iter().rfind(|row| row.unit == unit as i32);
            row.map_or([0; 3], |row| [row.available, row.total, row.used])
        };
        Usage {
            volume: self.volume.name.clone(),
            claim: volumes::claim_of(&self.pod, &self.volume),
            is_ephemeral_storage: false,
            bytes: of(v1::volume_usage::Unit::Bytes),
            inodes: of(v1::volume_usage::Unit::Inodes),
        }
    }

    async fn persistent(&self, shared: &Shared) -> Option<PersistentVolume> {
        shared.client.all::<PersistentVolume>().get(&self.record.name).await.ok()
    }

    async fn publish_again(&self, shared: &Shared, driver: &Driver) {
        let volume = match Volume::of_pod(&self.pod, &self.volume) {
            Some(volume) => Some(volume),
            None => self
                .persistent(shared)
                .await
                .and_then(|found| Volume::of_persistent(&found, is_claim_read_only(&self.pod, &self.volume))),
        };
        let Some(volume) = volume else { return };
        if let Err(why) = mount::republish(shared, &self.pod, &volume, driver).await {
            let text = chain(&Failure::new(&self.volume.name, why));
            shared.events(&self.pod).warning("FailedMount", text);
        }
    }

    async fn grow(&self, shared: &Shared, driver: &Driver) {
        let Some(claim) = volumes::claim_of(&self.pod, &self.volume) else { return };
        if crate::volume::is_read_only(&self.volume) {
            return;
        }
        let volume = self.record.volume();
        let expand = expansion::expand(shared, &self.pod, &claim, &volume, driver, Occasion::Online);
        if let Err(why) = Box::pin(expand).await {
            let name = &volume.name;
            let text =
                format!("NodeExpandVolume.NodeExpandVolume failed for volume {name:?} : {}", chain(&why));
            shared.events(&self.pod).warning("VolumeResizeFailed", text);
        }
    }
}
