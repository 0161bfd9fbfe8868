//! Pod state predicates and status writes shared by the controllers.

mod cached;
mod indexes;

use std::{sync::Arc, time::Duration};

use api::objects::PatchType;
use client::{
    Client, Error, ObjectKey,
    clock::{self, whole_seconds},
    driver::After,
    refs,
    volumes::ephemeral_claim,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodCondition};
use serde_json::{Value, json};

pub(crate) use self::{
    cached::{Container, ContainerState, ContainerStatus, Pod, Requests, Volume},
    indexes::{BY_NODE, IN_TRANSITION, follow, labeled},
};

pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or("")
}

/// Returns whether the pod has succeeded or failed.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Returns the reason of a pod that its node failed, such as `Evicted`.
pub(crate) fn failure_reason(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.reason.as_deref().filter(|reason| phase(pod) == "Failed" && !reason.is_empty())
}

/// Returns whether the pod counts as a replica: it is neither terminal nor being deleted.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Returns whether the pod is being deleted and has not reached a terminal phase.
pub(crate) fn is_terminating(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_some()
}

pub(crate) fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|c| c.type_ == kind)
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|c| c.status == "True")
}

/// Returns the time at which the pod became ready, or `None` if it is not ready.
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|c| c.status == "True")?;
    ready.last_transition_time.as_ref().map(|t| t.0)
}

/// Returns whether the pod has been ready for `min_ready_seconds`.
pub(crate) fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    is_ready(pod) && (min_ready_seconds <= 0 || available_in_seconds(pod, min_ready_seconds, now) == Some(0))
}

/// Seconds until a ready pod becomes available.
pub(crate) fn available_in_seconds(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> Option<i64> {
    let since = ready_since(pod)?;
    Some((since.as_second() + i64::from(min_ready_seconds) - now.as_second()).max(0))
}

/// Schedules a requeue for when the next ready pod becomes available, because that transition produces no
/// watch event.
pub(crate) fn recheck(all: &[Arc<Pod>], min_ready_seconds: i32) -> After {
    let waits = all.iter().filter_map(|p| available_in_seconds(p, min_ready_seconds, clock::now()));
    let next = waits.filter(|s| *s > 0 && min_ready_seconds > 0).min().and_then(|s| u64::try_from(s).ok());
    next.map_or(After::Change, |s| After::Delay(Duration::from_secs(s)))
}

/// Converts a pod count to a status field's `i32`, saturating on overflow.
pub(crate) fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

pub(crate) fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or("")
}

/// Returns the highest restart count among the pod's regular containers, and among its sidecars.
pub(crate) fn restarts_max(pod: &Pod) -> (i32, i32) {
    let regular = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let regular = regular.map(|c| c.restart_count).max().unwrap_or(0);
    (regular, sidecar_statuses(pod).map(|c| c.restart_count).max().unwrap_or(0))
}

/// Returns the statuses of the init containers that keep running.
pub(crate) fn sidecar_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let statuses = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    statuses.filter(|status| {
        let mut init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        init.any(|c| c.name == status.name && c.restart_policy.as_deref() == Some("Always"))
    })
}

/// Index of pods by the PVCs that they mount.
pub(crate) const BY_CLAIM: &str = "claim";

/// Returns the index key (`namespace/name`) of each PVC that the pod mounts.
pub(crate) fn claims(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| claim_of(pod, volume));
    claims.map(|name| ObjectKey::new(refs::namespace(pod), &name).to_string()).collect()
}

/// Returns whether the pod has finished, or is terminating and has no running container.
pub(crate) fn has_stopped(pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses]
    });
    let mut states = lists.flatten().flatten().filter_map(|status| status.state.as_ref());
    let runs = |state: &ContainerState| state.terminated.is_none() && state.waiting.is_none();
    is_terminal(pod) || refs::is_terminating(pod) && !states.any(runs)
}

/// Returns whether one of the pod's volumes names the claim, or is an ephemeral volume whose claim it is.
pub(crate) fn references(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| claim_of(pod, volume).as_deref() == Some(refs::name(claim))).any(|volume| {
        volume.persistent_volume_claim.is_some() || refs::is_controlled_by(&claim.metadata, refs::uid(pod))
    })
}

/// Returns the name of the PVC that backs a pod's volume.
pub(crate) fn claim_of(pod: &Pod, volume: &Volume) -> Option<String> {
    let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
    named.or_else(|| volume.ephemeral.as_ref().map(|_| ephemeral_claim(refs::name(pod), &volume.name)))
}

/// Returns the pod with a `DisruptionTarget` condition.
pub(crate) fn with_disruption_target(pod: &Pod, reason: &str, message: &str, now: Timestamp) -> Pod {
    let since = condition(pod, "DisruptionTarget").filter(|c| c.status == "True");
    let since = since.and_then(|c| c.last_transition_time.clone());
    let mut pod = pod.clone();
    let conditions = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|c| c.type_ != "DisruptionTarget");
    conditions.push(PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: since.or_else(|| Some(whole_seconds(now))),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    });
    pod
}

/// Writes a pod's phase and conditions. Fails with a conflict if the pod has changed since it was read.
pub(crate) async fn write_state(client: &Client, pod: &Pod) -> Result<(), Error> {
    let (namespace, name) = (refs::namespace(pod), refs::name(pod));
    client
        .namespaced::<Pod>(namespace)
        .patch_status(name, PatchType::Strategic, &state_patch(pod))
        .await
        .map(drop)
}

/// Like [`write_state`], but sets the phase to `Failed` on behalf of a node that will not report it.
pub(crate) async fn write_failure(client: &Client, pod: &Pod) -> Result<(), Error> {
    let mut patch = state_patch(pod);
    patch["status"]["phase"] = json!("Failed");
    patch["status"]["observedGeneration"] = json!(pod.metadata.generation);
    let api = client.namespaced::<Pod>(refs::namespace(pod));
    api.patch_status(refs::name(pod), PatchType::Strategic, &patch).await.map(drop)
}

/// Batch version of [`write_state`]. Returns one result per pod, in order.
pub(crate) async fn write_states(client: &Client, pods: &[Pod]) -> Result<Vec<Result<(), Error>>, Error> {
    let patches: Vec<(&Pod, Value)> = pods.iter().map(|pod| (pod, state_patch(pod))).collect();
    client.patch_many("status", PatchType::Strategic, &patches).await
}

/// Builds the pod's status patch. The server merges conditions by type, so conditions that the pod cache
/// omits are preserved.
fn state_patch(pod: &Pod) -> Value {
    let status = pod.status.as_ref();
    json!({
        "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
        "status": {
            "phase": status.and_then(|status| status.phase.as_ref()),
            "conditions": status.and_then(|status| status.conditions.as_deref()).unwrap_or_default(),
        },
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod as KubePod;

    use super::*;

    #[tokio::test]
    async fn writes_preserve_uncached_fields() {
        let client = Client::new(Arc::new(client::fake::Objects::new()));
        let whole = json!({"metadata": {"namespace": "ns", "name": "p"},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        client.create::<KubePod>(&serde_json::from_value(whole).unwrap()).await.unwrap();
        let running = json!({"status": {"phase": "Running", "hostIP": "10.0.0.1"}});
        let pod: Pod = client.namespaced("ns").merge_status("p", &running).await.unwrap();
        assert!(client.update_status(&pod).await.is_err());

        write_state(&client, &with_disruption_target(&pod, "Why", "", Timestamp::UNIX_EPOCH)).await.unwrap();
        assert!(write_state(&client, &pod).await.unwrap_err().is_conflict());
        let stored: KubePod = client.namespaced("ns").get("p").await.unwrap();
        assert_eq!(stored.spec.unwrap().containers[0].image.as_deref(), Some("i"));
        let status = stored.status.unwrap();
        assert_eq!((status.phase.as_deref(), status.host_ip.as_deref()), (Some("Running"), Some("10.0.0.1")));
        assert_eq!(status.conditions.unwrap()[0].reason.as_deref(), Some("Why"));
    }

    #[tokio::test]
    async fn a_disrupted_pod_records_the_generation_that_was_observed() {
        let client = Client::new(Arc::new(client::fake::Objects::new()));
        let whole = json!({"metadata": {"namespace": "ns", "name": "p"}, "spec": {"containers": []}});
        client.create::<KubePod>(&serde_json::from_value(whole).unwrap()).await.unwrap();
        let mut pod: Pod = client.namespaced("ns").get("p").await.unwrap();
        pod.metadata.generation = Some(3);
        write_failure(&client, &with_disruption_target(&pod, "Why", "", Timestamp::UNIX_EPOCH))
            .await
            .unwrap();
        let status = client.namespaced::<KubePod>("ns").get("p").await.unwrap().status.unwrap();
        assert_eq!((status.phase.as_deref(), status.observed_generation), (Some("Failed"), Some(3)));
        assert_eq!(status.conditions.unwrap()[0].observed_generation, Some(3));
    }

    #[tokio::test]
    async fn sibling_pods_share_identical_data() {
        let objects = Arc::new(client::fake::Objects::new());
        let client = Client::new(objects.clone());
        let create = async |name: &str, app: &str| {
            let pod = json!({"metadata": {"namespace": "ns", "name": name, "labels": {"app": app}},
                "spec": {"containers": [{"name": "c"}]}});
            client.create::<KubePod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
        };
        create("db-1", "db").await;
        create("web-2", "web").await;
        create("web-2-between", "db").await;
        create("web-3", "web").await;
        let pods = follow(&client::Informers::new(objects, tokio_util::sync::CancellationToken::new()));
        let mut changes = pods.changes();
        pods.wait_synced().await;
        create("web-1", "web").await;
        while changes.next().await.name != "web-1" {}

        let web = labeled(&pods, "ns", Some(&[("app".to_owned(), "web".to_owned())].into()));
        assert_eq!(web.len(), 3);
        assert!(web.iter().all(|pod| std::ptr::eq(pod.labels().unwrap(), web[0].labels().unwrap())));
        let containers = |pod: &Arc<Pod>| pod.spec.as_ref().unwrap().containers.as_ptr();
        assert!(pods.list().iter().all(|pod| containers(pod) == containers(&web[0])));
    }
}
