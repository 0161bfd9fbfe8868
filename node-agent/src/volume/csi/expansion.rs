//! Expands volumes on the node after their controller has expanded them.
//!
//! The first node to finish updates the claim's status. Other nodes that use the volume cannot tell from the
//! claim that they are behind, so each node remembers the size that it has reached.

use std::sync::Arc;

use api::quantity::Quantity;
use client::{error::chain, events::EventType, refs, volumes};
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use serde_json::{Value, json};
use tracing::info;

use super::{Error, driver::Driver, key, mount, volume::Volume};
use crate::{shared::Shared, spec};

/// Claim annotation: the resize controller found that nodes need not expand the volume.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";
const IN_PROGRESS: &str = "NodeResizeInProgress";
/// Claim resize states that require expansion on the node.
const GROWING: [&str; 2] = ["NodeResizePending", IN_PROGRESS];
const ERROR: &str = "NodeResizeError";
/// The claim conditions related to resizing.
const CONDITIONS: [&str; 4] = ["Resizing", "FileSystemResizePending", ERROR, "ControllerResizeError"];

/// The expansion state of a volume, kept while a pod on this node uses it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    /// The size that the volume has on this node.
    size: Quantity,
    /// Whether an expansion has failed with a final error.
    has_failed: bool,
    /// Whether the driver refused to expand the volume while it is in use.
    is_offline_only: bool,
}

/// When an expansion is attempted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The volume was just published, and its pod has not started.
    Mount,
    /// The volume is in use.
    Online,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Wait,
    /// The volume has this size without a call to the driver.
    Adopt(Quantity),
    Expand(Quantity),
}

/// Completes a pending expansion of a volume that was just published, so that the pod starts with the new size.
pub async fn on_mount(shared: &Shared, pod: &Arc<Pod>, claim: &str, volume: &Volume) -> Result<(), Error> {
    let driver = shared.csi.find(&volume.driver)?;
    if !driver.capabilities().await?.expand {
        return Ok(());
    }
    let _turn = shared.csi.lock_volume(volume).await;
    let outcome = Box::pin(expand(shared, pod, claim, volume, &driver, Occasion::Mount)).await;
    outcome.map_err(|why| Error::Expand(Box::new(why)))
}

/// Expands a published volume if needed. The caller must hold the volume's lock.
pub(super) async fn expand(
    shared: &Shared,
    pod: &Arc<Pod>,
    claim: &str,
    volume: &Volume,
    driver: &Driver,
    occasion: Occasion,
) -> Result<(), Error> {
    let claims = shared.client.namespaced::<PersistentVolumeClaim>(spec::namespace(pod));
    let fetched = async {
        let claim = Box::new(claims.get(claim).await?);
        let found = Box::new(shared.client.all::<PersistentVolume>().get(&volume.name).await?);
        Ok::<_, client::Error>((claim, found))
    };
    let (mut claim, found) = match fetched.await {
        Ok(fetched) => fetched,
        // Without the objects, nothing suggests that an expansion is due.
        Err(_) if occasion == Occasion::Online => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let first = State { size: capacity(&claim), ..State::default() };
    let state = *shared.csi.expansions.lock().entry(key(volume)).or_insert(first);
    let remember = |state: State| {
        shared.csi.expansions.lock().insert(key(volume), state);
    };
    let size = match plan(&claim, volumes::capacity(&found), state, occasion) {
        Step::Wait => return Ok(()),
        Step::Adopt(size) => {
            remember(State { size, ..state });
            return Ok(());
        }
        Step::Expand(size) => size,
    };
    let report = |claim: &PersistentVolumeClaim, kind: EventType, reason: &str, text: String| {
        for about in [refs::object_reference(&**pod), refs::object_reference(claim)] {
            shared.recorder.event(&about, kind, reason, text.clone());
        }
    };
    let name = &volume.name;
    if volume.read_only {
        let text = format!(
            "MountVolume.NodeExpandVolume failed for volume {name:?} requested read-only file system"
        );
        report(&claim, EventType::Warning, "FileSystemResizeFailed", text);
        return Ok(());
    }
    if resize_state(&claim) == GROWING[0] {
        *claim =
            write(shared, &claim, json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}})).await?;
    }
    if let Err(error) = Box::pin(mount::expand(shared, pod, &found, size.units(), driver)).await {
        if matches!(&error, Error::Driver(refusal) if !refusal.is_final) {
            return Err(error);
        }
        if let Some(status) = status_after_failure(&claim, size, state, &error, shared.clock.now())
            && let Err(error) = write(shared, &claim, status).await
        {
            info!(volume = name, error = chain(&error), "cannot report a failed expansion in its claim");
        }
        let is_offline_only = matches!(&error, Error::Driver(refusal) if refusal.is_failed_precondition);
        remember(State { has_failed: true, is_offline_only, ..state });
        return if is_offline_only { Ok(()) } else { Err(error) };
    }
    let text =
        format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {}", shared.options.node_name);
    report(&claim, EventType::Normal, "FileSystemResizeSuccessful", text);
    if let Some(status) = status_after_success(&claim, size) {
        // If this fails, the next attempt repeats the expansion, which is idempotent.
        write(shared, &claim, status).await?;
    }
    remember(State { size, ..State::default() });
    Ok(())
}

/// Patches the claim's status, unless the claim has changed: a newer expansion may have begun.
async fn write(
    shared: &Shared,
    claim: &PersistentVolumeClaim,
    status: Value,
) -> Result<PersistentVolumeClaim, client::Error> {
    let patch = json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status});
    let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
    let claims = shared.client.namespaced::<PersistentVolumeClaim>(namespace);
    Box::pin(claims.merge_status(refs::name(claim), &patch)).await
}

/// Decides what to do for a claim whose PersistentVolume has the capacity `provisioned`.
fn plan(claim: &PersistentVolumeClaim, provisioned: Quantity, state: State, occasion: Occasion) -> Step {
    let current = match occasion {
        Occasion::Mount => capacity(claim),
        Occasion::Online if state.is_offline_only => return Step::Wait,
        Occasion::Online => state.size,
    };
    let size = allocated(claim).unwrap_or(provisioned);
    if GROWING.contains(&resize_state(claim)) {
        return Step::Expand(size);
    }
    if size.min(provisioned) <= current || !resize_state(claim).is_empty() {
        return Step::Wait;
    }
    if !has_resize_state(claim) {
        return Step::Expand(size);
    }
    if capacity(claim) < size {
        return Step::Wait;
    }
    let modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_shared = modes.map(String::as_str).any(|mode| mode == "ReadWriteMany");
    if is_shared && volumes::annotation(&claim.metadata, NOT_REQUIRED).is_none() {
        Step::Expand(size)
    } else {
        Step::Adopt(size)
    }
}

/// Returns the claim's status patch after an expansion, or `None` if another node has completed the claim.
fn status_after_success(claim: &PersistentVolumeClaim, size: Quantity) -> Option<Value> {
    if resize_state(claim).is_empty() && capacity(claim) >= size {
        return None;
    }
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let conditions: Vec<_> = conditions.filter(|each| !CONDITIONS.contains(&each.type_.as_str())).collect();
    Some(json!({
        "capacity": {"storage": size.to_string()},
        "conditions": conditions,
        "allocatedResourceStatuses": {"storage": null},
    }))
}

/// Returns the claim's status patch after a final error, if its resize controller reads one.
///
/// The controller accepts a new request only for an infeasible size. A size that keeps failing therefore
/// becomes infeasible once the user requests another.
fn status_after_failure(
    claim: &PersistentVolumeClaim,
    size: Quantity,
    state: State,
    error: &Error,
    now: jiff::Timestamp,
) -> Option<Value> {
    if !has_resize_state(claim) {
        return None;
    }
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut conditions: Vec<Value> = conditions
        .filter(|each| each.type_ != ERROR || each.status == "True")
        .map(|each| json!(each))
        .collect();
    if !conditions.iter().any(|each| each["type"] == ERROR) {
        let message = format!("failed to expand pvc with {}", chain(error));
        conditions.push(
            json!({"type": ERROR, "status": "True", "message": message, "lastTransitionTime": Time(now)}),
        );
    }
    let mut status = json!({"conditions": conditions});
    let is_withdrawn = state.has_failed && volumes::requested(claim) != size;
    if is_withdrawn || matches!(error, Error::Driver(refusal) if refusal.is_infeasible) {
        status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
    }
    Some(status)
}

/// Whether the resize controller tracks its progress in the claim. Older controllers set only conditions.
fn has_resize_state(claim: &PersistentVolumeClaim) -> bool {
    allocated(claim).is_some() || !resize_state(claim).is_empty()
}

fn resize_state(claim: &PersistentVolumeClaim) -> &str {
    let statuses = claim.status.as_ref().and_then(|status| status.allocated_resource_statuses.as_ref());
    statuses.and_then(|all| all.get("storage")).map_or("", String::as_str)
}

fn allocated(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    claim.status.as_ref()?.allocated_resources.as_ref()?.get("storage")?.0.parse().ok()
}

fn capacity(claim: &PersistentVolumeClaim) -> Quantity {
    let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref());
    capacity.and_then(|all| all.get("storage")?.0.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::*;

    fn size(text: &str) -> Quantity {
        text.parse().unwrap()
    }

    /// Returns a claim that requests 2Gi. An empty `allocated` or `state` is left out.
    fn claim(mode: &str, capacity: &str, allocated: &str, state: &str) -> PersistentVolumeClaim {
        let storage = |text: &str| (!text.is_empty()).then(|| json!({"storage": text}));
        let spec = json!({"accessModes": [mode], "resources": {"requests": storage("2Gi")}});
        let status = json!({"capacity": storage(capacity), "allocatedResources": storage(allocated),
            "allocatedResourceStatuses": storage(state)});
        serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn node_expansion_follows_controller_expansion() {
        let (once, many) = ("ReadWriteOnce", "ReadWriteMany");
        let (expand, adopt) = (Step::Expand(size("2Gi")), Step::Adopt(size("2Gi")));
        let mut exempt = claim(many, "2Gi", "2Gi", "");
        exempt.metadata.annotations = Some([(NOT_REQUIRED.to_owned(), "true".to_owned())].into());
        let state = State { size: size("1Gi"), ..State::default() };
        // The claim, its volume's capacity, and the steps while in use and at mount time.
        let table = [
            (claim(once, "1Gi", "", ""), "1Gi", Step::Wait, Step::Wait),
            (claim(once, "1Gi", "2Gi", "ControllerResizeInProgress"), "2Gi", Step::Wait, Step::Wait),
            (claim(once, "1Gi", "2Gi", "NodeResizePending"), "3Gi", expand, expand),
            (claim(once, "1Gi", "2Gi", IN_PROGRESS), "2Gi", expand, expand),
            (claim(once, "1Gi", "2Gi", "NodeResizeInfeasible"), "2Gi", Step::Wait, Step::Wait),
            (claim(once, "1Gi", "2Gi", ""), "2Gi", Step::Wait, Step::Wait),
            (claim(once, "1Gi", "", ""), "2Gi", expand, expand),
            (claim(once, "2Gi", "2Gi", ""), "2Gi", adopt, Step::Wait),
            (claim(many, "2Gi", "2Gi", ""), "2Gi", expand, Step::Wait),
            (claim(many, "2Gi", "", ""), "2Gi", expand, Step::Wait),
            (claim(many, "1Gi", "1Gi", ""), "2Gi", Step::Wait, Step::Wait),
            (exempt, "2Gi", adopt, Step::Wait),
        ];
        for (row, (claim, provisioned, online, mount)) in table.into_iter().enumerate() {
            assert_eq!(plan(&claim, size(provisioned), state, Occasion::Online), online, "{row}");
            assert_eq!(plan(&claim, size(provisioned), state, Occasion::Mount), mount, "{row}");
            let offline = State { is_offline_only: true, ..state };
            assert_eq!(plan(&claim, size(provisioned), offline, Occasion::Online), Step::Wait, "{row}");
        }
    }

    #[test]
    fn a_failing_size_becomes_infeasible_when_the_user_requests_another() {
        for (code, allocated, has_failed, is_infeasible) in [
            (Code::OutOfRange, "2Gi", false, true),
            (Code::Internal, "2Gi", true, false),
            (Code::Internal, "9Gi", false, false),
            (Code::Internal, "9Gi", true, true),
        ] {
            let claim = claim("ReadWriteOnce", "1Gi", allocated, IN_PROGRESS);
            let (error, state) =
                (Error::Driver(Status::new(code, "no").into()), State { has_failed, ..State::default() });
            let now = jiff::Timestamp::UNIX_EPOCH;
            let status = status_after_failure(&claim, size(allocated), state, &error, now).unwrap();
            assert_eq!(status["conditions"][0]["type"], ERROR);
            let found = status["allocatedResourceStatuses"]["storage"] == "NodeResizeInfeasible";
            assert_eq!(found, is_infeasible, "{code:?} {allocated} {has_failed}");
        }
    }

    #[test]
    fn only_the_first_node_completes_the_claim() {
        let status = status_after_success(&claim("ReadWriteMany", "1Gi", "2Gi", IN_PROGRESS), size("2Gi"));
        assert_eq!(status.unwrap()["capacity"]["storage"], "2Gi");
        assert_eq!(status_after_success(&claim("ReadWriteMany", "2Gi", "2Gi", ""), size("2Gi")), None);
    }
}
