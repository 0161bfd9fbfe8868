//! Computes when a claim's pods must be evicted. Performs no I/O.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
    ResourceSlice,
};

const NO_EXECUTE: &str = "NoExecute";

/// Returns the devices allocated to a claim.
pub(super) fn devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_deref()).unwrap_or_default()
}

/// Returns the time at which the claim's pods must be evicted, or `None` if no taint requires eviction.
/// `slices` are the ResourceSlices of the claim's pools. Only the newest generation of each pool is
/// considered.
pub(super) fn deadline(claim: &ResourceClaim, slices: &[Arc<ResourceSlice>]) -> Option<Timestamp> {
    let of_device = |allocated: &DeviceRequestAllocationResult| {
        let specs = slices.iter().map(|slice| &slice.spec);
        let pool = specs.filter(|spec| spec.driver == allocated.driver && spec.pool.name == allocated.pool);
        let newest = pool.clone().map(|spec| spec.pool.generation).max()?;
        let mut published =
            pool.filter(|spec| spec.pool.generation == newest).flat_map(|spec| spec.devices.iter().flatten());
        let taints = published.find(|device| device.name == allocated.device)?.taints.iter().flatten();
        let tolerations = allocated.tolerations.as_deref().unwrap_or_default();
        taints
            .filter(|taint| taint.effect == NO_EXECUTE)
            .filter_map(|taint| tolerated_until(taint, tolerations))
            .min()
    };
    devices(claim).iter().filter_map(of_device).min()
}

/// Returns the claim's devices that match the rule.
pub(super) fn matching_devices<'a>(
    claim: &'a ResourceClaim,
    rule: &'a DeviceTaintRule,
) -> impl Iterator<Item = &'a DeviceRequestAllocationResult> {
    devices(claim)
        .iter()
        .filter(|one| client::taints::selects_device(rule, &one.driver, &one.pool, &one.device))
}

/// Returns whether the rule's effect is `NoExecute`.
pub(super) fn evicts(rule: &DeviceTaintRule) -> bool {
    rule.spec.taint.effect == NO_EXECUTE
}

/// Like [`deadline`], but for the taint of a DeviceTaintRule, which also applies to devices that are no
/// longer published. The taint's effect is always treated as `NoExecute`, so that a dry run can report which
/// pods would be evicted.
pub(super) fn rule_deadline(claim: &ResourceClaim, rule: &DeviceTaintRule) -> Option<Timestamp> {
    let until = |one: &DeviceRequestAllocationResult| {
        let taint = DeviceTaint { effect: NO_EXECUTE.to_owned(), ..rule.spec.taint.clone() };
        tolerated_until(&taint, one.tolerations.as_deref().unwrap_or_default())
    };
    matching_devices(claim, rule).filter_map(until).min()
}

/// Returns the time at which the shortest matching toleration expires, or `None` if any is unlimited. Unlike
/// for a node's taints, Kubernetes counts from `timeAdded`.
///
/// A toleration without an effect matches, as the API reference says. Kubernetes ignores it here but not in
/// the scheduler, so it evicts each replacement pod that is given the same device.
fn tolerated_until(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    let matching = tolerations.iter().filter(|toleration| client::taints::matches_device(toleration, taint));
    let periods: Vec<i64> =
        matching.map(|toleration| toleration.toleration_seconds).collect::<Option<_>>()?;
    let shortest = periods.into_iter().min().unwrap_or(0).max(0);
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    added.checked_add(SignedDuration::from_secs(shortest)).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn slice(generation: i64, device: &str, effect: &str) -> Value {
        let taint = json!({"key": "hot", "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"});
        json!({"spec": {"driver": "gpu.io", "pool": {"name": "n", "generation": generation, "resourceSliceCount": 1},
            "devices": [{"name": device, "taints": [taint]}]}})
    }

    #[test]
    fn pods_are_evicted_when_their_toleration_expires() {
        let tainted = json!([slice(1, "d", NO_EXECUTE)]);
        let hot =
            |seconds: Option<i64>| json!({"key": "hot", "effect": NO_EXECUTE, "tolerationSeconds": seconds});
        for (slices, tolerations, expect) in [
            (tainted.clone(), json!([]), Some(100)),
            (tainted.clone(), json!([{"key": "cold", "operator": "Exists"}]), Some(100)),
            (tainted.clone(), json!([{"key": "hot", "tolerationSeconds": 60}]), Some(160)),
            (tainted.clone(), json!([hot(Some(60)), hot(Some(20))]), Some(120)),
            (tainted.clone(), json!([hot(Some(60)), hot(Some(-5))]), Some(100)),
            (tainted.clone(), json!([hot(Some(60)), hot(None)]), None),
            (tainted, json!([{"operator": "Exists"}]), None),
            (json!([slice(1, "d", "NoSchedule")]), json!([]), None),
            (json!([slice(1, "other", NO_EXECUTE)]), json!([]), None),
            (json!([slice(1, "d", NO_EXECUTE), slice(2, "d", "None")]), json!([]), None),
        ] {
            let result = json!({"request": "r", "driver": "gpu.io", "pool": "n", "device": "d", "tolerations": tolerations});
            let claim =
                serde_json::from_value(json!({"status": {"allocation": {"devices": {"results": [result]}}}}))
                    .unwrap();
            let published: Vec<Arc<ResourceSlice>> = serde_json::from_value(slices.clone()).unwrap();
            assert_eq!(
                deadline(&claim, &published).map(Timestamp::as_second),
                expect,
                "{slices} {tolerations}"
            );
        }
    }
}
