//! Periodic maintenance of mounted CSI volumes: expansion, usage statistics, and republishing for drivers
//! whose contents change.

use std::{collections::BTreeMap, sync::Arc};

use client::{Informer, error::chain, refs, volumes};
use futures::{StreamExt, stream};
use k8s_openapi::{
    api::core::v1::{self as core, PersistentVolume, PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use proto::csi as v1;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::{
    Error,
    driver::{self, Driver},
    mount,
    record::{self, Record},
    registration,
    volume::{Lifecycle, Mode, Volume},
};
use crate::{
    limits,
    shared::Shared,
    spec,
    volume::{Failure, usage_stats::StatsCollector},
};

/// Claim resize states that require expansion on the node.
const GROWING: [&str; 2] = ["NodeResizePending", "NodeResizeInProgress"];
/// The claim conditions related to resizing.
const CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "NodeResizeError", "ControllerResizeError"];

/// A volume's usage statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The volume name in the pod spec.
    pub volume: String,
    /// The PersistentVolumeClaim name, if any.
    pub claim: Option<String>,
    /// Available, total and used bytes.
    pub bytes: [i64; 3],
    /// Available, total and used inodes.
    pub inodes: [i64; 3],
}

/// Volume usage, by pod UID.
pub type Usages = BTreeMap<String, Vec<Usage>>;

/// Maintains all volumes periodically until shutdown.
pub async fn run(shared: Arc<Shared>, pods: Informer<Pod>, shutdown: CancellationToken) {
    let work = async {
        let mut collector = StatsCollector::default();
        loop {
            tokio::time::sleep(limits::VOLUME_UPKEEP).await;
            let used = pods.list().into_iter().flat_map(|pod| of_pod(&shared, &pod));
            let kept = stream::iter(used.collect::<Vec<_>>()).map(|used| maintain_volume(&shared, used));
            let kept: Vec<_> = kept.buffer_unordered(limits::VOLUMES_AT_ONCE_MAX).collect().await;
            let mut usages = Usages::new();
            for (uid, usage) in kept.into_iter().flatten() {
                usages.entry(uid).or_default().push(usage);
            }
            collector.add(&shared.options, &pods.list(), &mut usages).await;
            *shared.csi.usages.write() = Arc::new(usages);
        }
    };
    shutdown.run_until_cancelled(futures::future::join(work, registration::refresh_limits(&shared))).await;
}

/// Completes a pending expansion of a volume that was just published, so that the pod starts with the new size.
/// The periodic maintenance retries after a failure.
pub async fn grow_published(shared: &Shared, pod: &Arc<Pod>, volume: &core::Volume, published: &Volume) {
    let Ok(driver) = shared.csi.find(&published.driver) else { return };
    if driver.capabilities().await.is_ok_and(|capabilities| capabilities.expand) {
        let record = Record::new(published, String::new());
        let used = MountedVolume { pod: Arc::clone(pod), volume: volume.clone(), record };
        let _turn = shared.csi.lock_volume(published).await;
        used.grow(shared, &driver).await;
    }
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

async fn maintain_volume(shared: &Arc<Shared>, used: MountedVolume) -> Option<(String, Usage)> {
    let (uid, name) = (spec::uid(&used.pod).to_owned(), &used.record.name);
    let driver = shared.csi.find(&used.record.driver).ok()?;
    let capabilities = driver.capabilities().await.ok()?;
    let volume = used.record.volume();
    let turn = shared.csi.lock_volume(&volume).await;
    // The pod may have been torn down in the meantime, and its volume must not be republished.
    let present = record::of_pod(shared.csi.layout(), &uid).ok()?;
    if !present.contains(&used.record) {
        return None;
    }
    if capabilities.expand && volume.lifecycle == Lifecycle::Persistent {
        used.grow(shared, &driver).await;
    }
    let object = shared.csi.object(&used.record.driver).await.ok()?;
    if object.is_some_and(|object| object.spec.requires_republish == Some(true)) {
        used.publish_again(shared, &driver).await;
    }
    drop(turn);
    if !capabilities.stats || volume.mode == Mode::Block {
        return None;
    }
    let layout = shared.csi.layout();
    let request = v1::NodeGetVolumeStatsRequest {
        volume_id: volume.handle.clone(),
        volume_path: layout.kubelet_path(&layout.target(&uid, &volume)),
        staging_target_path: String::new(),
    };
    match driver.stats(request).await {
        Ok(reported) => Some((uid, used.usage(&reported))),
        Err(error) => {
            debug!(volume = name, %error, "cannot get volume statistics from the CSI driver");
            None
        }
    }
}

impl MountedVolume {
    fn usage(&self, reported: &[v1::VolumeUsage]) -> Usage {
        let of = |unit: v1::volume_usage::Unit| {
            let row = reported.iter().find(|row| row.unit == unit as i32);
            row.map_or([0; 3], |row| [row.available, row.total, row.used])
        };
        Usage {
            volume: self.volume.name.clone(),
            claim: volumes::claim_of(&self.pod, &self.volume),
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
                .and_then(|found| Volume::of_persistent(&found, crate::volume::is_read_only(&self.volume))),
        };
        let Some(volume) = volume else { return };
        if let Err(why) = mount::republish(shared, &self.pod, &volume, driver).await {
            let text = chain(&Failure::new(&self.volume.name, why));
            shared.events(&self.pod).warning("FailedMount", text);
        }
    }

    async fn grow(&self, shared: &Shared, driver: &Driver) {
        let Some(claim) = volumes::claim_of(&self.pod, &self.volume) else { return };
        let namespace = spec::namespace(&self.pod);
        let Ok(claim) = shared.client.namespaced::<PersistentVolumeClaim>(namespace).get(&claim).await else {
            return;
        };
        if !needs_node_expansion(&claim) || crate::volume::is_read_only(&self.volume) {
            return;
        }
        let Some(found) = self.persistent(shared).await else { return };
        let name = refs::name(&found);
        let outcome = mount::expand(shared, &self.pod, &found, driver).await;
        if let Some(status) = status_after(&claim, &found, &outcome, shared.clock.now()) {
            let patch = json!({"metadata": {"uid": claim.metadata.uid}, "status": status});
            let (claims, claim) = (&shared.client, refs::name(&claim));
            let written = claims.namespaced::<PersistentVolumeClaim>(namespace).merge_status(claim, &patch);
            if let Err(error) = written.await {
                // If the PVC status update fails, the next periodic check repeats the expansion, which is
                // idempotent.
                return info!(
                    volume = name,
                    error = chain(&error),
                    "the status of an expanded PersistentVolumeClaim could not be written yet"
                );
            }
        }
        match outcome {
            Ok(()) => {
                let node = &shared.options.node_name;
                let text = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}");
                shared.events(&self.pod).normal("FileSystemResizeSuccessful", text);
            }
            Err(why) => {
                let text =
                    format!("MountVolume.NodeExpandVolume failed for volume {name:?} : {}", chain(&why));
                shared.events(&self.pod).warning("VolumeResizeFailed", text);
            }
        }
    }
}

/// Returns the claim's status merge patch after an expansion attempt, or `None` if the driver may still be
/// working. An infeasible size is not retried, and the user may request a smaller one.
fn status_after(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    outcome: &Result<(), Error>,
    now: jiff::Timestamp,
) -> Option<Value> {
    let without = |types: &[&str]| -> Vec<Value> {
        let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.filter(|each| !types.contains(&each.type_.as_str())).map(|each| json!(each)).collect()
    };
    match outcome {
        Ok(()) => Some(json!({
            "capacity": {"storage": volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"))},
            "conditions": without(&CONDITIONS),
            "allocatedResourceStatuses": {"storage": null},
        })),
        Err(Error::Driver(driver::Error { is_final: false, .. })) => None,
        Err(error) => {
            let mut conditions = without(&["NodeResizeError"]);
            let message = format!("failed to expand pvc with {}", chain(error));
            conditions.push(json!({"type": "NodeResizeError", "status": "True", "message": message, "lastTransitionTime": Time(now)}));
            let is_infeasible = matches!(error, Error::Driver(refusal) if refusal.is_infeasible);
            let state = if is_infeasible { "NodeResizeInfeasible" } else { "NodeResizeInProgress" };
            Some(json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": state}}))
        }
    }
}

/// Whether controller expansion has finished and node expansion is pending.
fn needs_node_expansion(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    let statuses = status.allocated_resource_statuses.as_ref();
    let state = statuses.and_then(|all| all.get("storage")).map_or("", String::as_str);
    let is_pending = |condition: &core::PersistentVolumeClaimCondition| {
        condition.type_ == "FileSystemResizePending" && condition.status == "True"
    };
    // Older resize controllers set only a PVC condition, and no resize state in `allocatedResourceStatuses`.
    GROWING.contains(&state) || state.is_empty() && status.conditions.iter().flatten().any(is_pending)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_claim_reports_expansion_errors() {
        let (claim, volume) = (PersistentVolumeClaim::default(), PersistentVolume::default());
        let after = |code| {
            let refusal = Err(Error::Driver(tonic::Status::new(code, "no").into()));
            let status = status_after(&claim, &volume, &refusal, jiff::Timestamp::UNIX_EPOCH)?;
            assert_eq!(status["conditions"][0]["type"], "NodeResizeError");
            Some(status["allocatedResourceStatuses"]["storage"].clone())
        };
        assert_eq!(after(tonic::Code::OutOfRange), Some(json!("NodeResizeInfeasible")));
        assert_eq!(after(tonic::Code::Internal), Some(json!("NodeResizeInProgress")));
        assert_eq!(after(tonic::Code::Unavailable), None);
    }

    #[test]
    fn node_expansion_follows_controller_expansion() {
        let check = |status: Value, expect: bool| {
            let claim = serde_json::from_value(json!({"status": status.clone()})).unwrap();
            assert_eq!(needs_node_expansion(&claim), expect, "{status}");
        };
        let state = |state: &str| json!({"allocatedResourceStatuses": {"storage": state}});
        let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        check(json!({}), false);
        check(state("ControllerResizeInProgress"), false);
        check(state("NodeResizePending"), true);
        check(state("NodeResizeInfeasible"), false);
        check(json!({"conditions": pending}), true);
        let mut infeasible = state("NodeResizeInfeasible");
        infeasible["conditions"] = pending;
        check(infeasible, false);
    }
}
