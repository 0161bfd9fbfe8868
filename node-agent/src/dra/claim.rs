//! Which ResourceClaims a pod uses, and which of their devices each container gets.

use std::collections::BTreeMap;

use k8s_openapi::api::{
    core::v1::{Container, Pod, PodResourceClaim, ResourceHealth, ResourceStatus},
    resource::v1::ResourceClaim,
};
use serde::{Deserialize, Serialize};

use super::{Error, health::Health};
use crate::spec;

/// A checkpointed claim, with enough data to unprepare it without the API server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The namespace of the claim and its pods.
    pub namespace: String,
    /// The name of the ResourceClaim.
    pub name: String,
    /// The UID of the ResourceClaim.
    pub uid: String,
    /// The claim's drivers, each with its devices once they are prepared.
    pub drivers: BTreeMap<String, Option<Vec<Device>>>,
}

/// A prepared device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The claim requests that the device satisfies. Empty means all.
    pub requests: Vec<String>,
    /// The resource pool name.
    pub pool: String,
    /// The device name within the pool.
    pub name: String,
    /// The ID of this claim's share, if several claims can use the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<String>,
    /// The CDI device IDs passed to the runtime.
    pub cdi: Vec<String>,
}

/// A device used by a container.
#[derive(Clone, Copy, Debug)]
pub struct UsedDevice<'a> {
    /// The claim that provides the device.
    pub claim: &'a Claim,
    /// The driver that prepared the device.
    pub driver: &'a str,
    /// The device.
    pub device: &'a Device,
}

impl Claim {
    /// Creates an unprepared claim. Fails unless it is allocated and reserved for this pod, so that setting
    /// `nodeName` cannot bypass the scheduler's reservation.
    pub fn of(object: &ResourceClaim, pod: &Pod) -> Result<Self, Error> {
        let name = object.metadata.name.clone().unwrap_or_default();
        let uid = object.metadata.uid.clone().unwrap_or_default();
        let mut generated = spec::status(pod).resource_claim_statuses.iter().flatten();
        let mut owners = object.metadata.owner_references.iter().flatten();
        if generated
            .any(|entry| entry.resource_claim_name.as_ref() == Some(&name) && is_template(pod, &entry.name))
            && !owners.any(|owner| owner.controller == Some(true) && owner.uid == spec::uid(pod))
        {
            return Err(Error::NotOwned(name));
        }
        let status = object.status.as_ref();
        let mut consumers = status.into_iter().flat_map(|status| status.reserved_for.iter().flatten());
        if !consumers.any(|consumer| consumer.uid == spec::uid(pod)) {
            let (pod, pod_uid) = (spec::name(pod).to_owned(), spec::uid(pod).to_owned());
            return Err(Error::NotReserved { pod, pod_uid, name, uid });
        }
        let allocation = status.and_then(|status| status.allocation.as_ref());
        let allocation = allocation.ok_or_else(|| Error::NotAllocated(name.clone()))?;
        let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        let drivers = results.map(|result| (result.driver.clone(), None)).collect();
        Ok(Self { namespace: spec::namespace(pod).to_owned(), name, uid, drivers })
    }
}

/// Whether the pod's `resourceClaims` entry with this name refers to a template.
fn is_template(pod: &Pod, entry: &str) -> bool {
    let mut entries = spec::of(pod).resource_claims.iter().flatten();
    entries.any(|known| known.name == entry && known.resource_claim_name.is_none())
}

/// Returns the names of a pod's ResourceClaims, including the one that the scheduler created for extended
/// resources.
pub fn names(pod: &Pod) -> Result<Vec<&str>, Error> {
    let own = spec::of(pod).resource_claims.iter().flatten().filter_map(|entry| name(pod, entry).transpose());
    let extended = spec::status(pod).extended_resource_claim_status.iter();
    own.chain(extended.map(|status| Ok(status.resource_claim_name.as_str()))).collect()
}

/// Resolves a `resourceClaims` entry to a ResourceClaim name. Returns `None` if no claim had to be generated
/// from the template.
fn name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, Error> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let claim_status = spec::status(pod)
        .resource_claim_statuses
        .iter()
        .flatten()
        .find(|claim_status| claim_status.name == entry.name);
    let claim_status = claim_status.ok_or_else(|| Error::NotCreated(entry.name.clone()))?;
    Ok(claim_status.resource_claim_name.as_deref())
}

/// Selects a container's devices from its pod's prepared claims.
pub fn devices<'a>(
    pod: &Pod,
    container: &Container,
    claims: &'a [Claim],
) -> Result<Vec<UsedDevice<'a>>, Error> {
    select(&requests(pod, container)?, claims)
}

/// Returns the status of each claim reference of a container whose claim is prepared.
pub fn statuses(
    pod: &Pod,
    container: &Container,
    claims: &[Claim],
    health: impl Fn(UsedDevice<'_>) -> Option<Health>,
) -> Vec<ResourceStatus> {
    let mut statuses = Vec::new();
    for reference in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
        let Ok(Some(claim)) = resolve(pod, &reference.name) else { continue };
        let request = reference.request.as_deref().filter(|request| !request.is_empty());
        let mut rows: Vec<ResourceHealth> = Vec::new();
        for used in select(&[(claim, request)], claims).unwrap_or_default() {
            let Device { pool, name, cdi, .. } = used.device;
            let resource_id =
                cdi.first().cloned().unwrap_or_else(|| format!("{}/{pool}/{name}", used.driver));
            let Health { status, message } =
                health(used).unwrap_or(Health { status: "Unknown", message: None });
            if rows.iter().all(|row| row.resource_id != resource_id) {
                rows.push(ResourceHealth { health: Some(status.to_owned()), message, resource_id });
            }
        }
        if !rows.is_empty() {
            let suffix = request.map(|request| format!("/{request}")).unwrap_or_default();
            statuses.push(ResourceStatus {
                name: format!("claim:{}{suffix}", reference.name),
                resources: Some(rows),
            });
        }
    }
    statuses
}

/// Selects the devices of these claim names and optional request names.
fn select<'a>(requests: &[(&str, Option<&str>)], claims: &'a [Claim]) -> Result<Vec<UsedDevice<'a>>, Error> {
    let mut used: Vec<UsedDevice<'a>> = Vec::new();
    for &(name, request) in requests {
        let unprepared = || Error::NotPrepared(name.to_owned());
        let claim = claims.iter().rfind(|claim| claim.name == name).ok_or_else(unprepared)?;
        for (driver, devices) in &claim.drivers {
            for device in devices.as_ref().ok_or_else(unprepared)? {
                // Subrequests are named `request/subrequest`.
                let serves = |request| {
                    device.requests.iter().any(|r| r == request || r.split('/').next() == Some(request))
                };
                let is_wanted = device.requests.is_empty() || request.is_none_or(serves);
                if is_wanted && !used.iter().any(|known| std::ptr::eq(known.device, device)) {
                    used.push(UsedDevice { claim, driver, device });
                }
            }
        }
    }
    Ok(used)
}

/// Returns the ResourceClaims that a container references, each with its optional request name.
pub(crate) fn requests<'a>(
    pod: &'a Pod,
    container: &'a Container,
) -> Result<Vec<(&'a str, Option<&'a str>)>, Error> {
    let mut all = Vec::new();
    for claim_ref in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
        let request = claim_ref.request.as_deref().filter(|request| !request.is_empty());
        all.extend(resolve(pod, &claim_ref.name)?.map(|name| (name, request)));
    }
    if let Some(extended) = &spec::status(pod).extended_resource_claim_status {
        let own = extended.request_mappings.iter().filter(|mapping| mapping.container_name == container.name);
        all.extend(own.map(|own| (extended.resource_claim_name.as_str(), Some(own.request_name.as_str()))));
    }
    Ok(all)
}

/// Like [`name`], but takes the name of the entry.
fn resolve<'a>(pod: &'a Pod, entry: &str) -> Result<Option<&'a str>, Error> {
    let found = spec::of(pod).resource_claims.iter().flatten().find(|known| known.name == entry);
    name(pod, found.ok_or_else(|| Error::UnknownClaim(entry.to_owned()))?)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(claims: Value) -> Pod {
        let mapping =
            json!({"containerName": "extended", "resourceName": "a.com/gpu", "requestName": "small"});
        let containers = json!([{"name": "web", "resources": {"claims": claims}}, {"name": "extended"}]);
        serde_json::from_value(json!({
            "metadata": {"name": "p", "uid": "u"},
            "spec": {"containers": containers, "resourceClaims": [
                {"name": "own", "resourceClaimTemplateName": "t"}, {"name": "needless", "resourceClaimTemplateName": "t"}]},
            "status": {
                "resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own"}, {"name": "needless"}],
                "extendedResourceClaimStatus": {"resourceClaimName": "p-extended", "requestMappings": [mapping]},
            },
        }))
        .unwrap()
    }

    fn prepared(name: &str) -> Claim {
        let device = |name: &str, requests: &[&str]| Device {
            requests: requests.iter().map(|request| (*request).to_owned()).collect(),
            pool: "pool".into(),
            name: name.into(),
            share: None,
            cdi: Vec::new(),
        };
        let devices = vec![device("a", &["small"]), device("b", &["large/fast"]), device("c", &[])];
        Claim {
            namespace: String::new(),
            name: name.into(),
            uid: String::new(),
            drivers: [("d".into(), Some(devices))].into(),
        }
    }

    #[test]
    fn a_container_gets_the_devices_of_the_requests_that_it_names() {
        let claims = [prepared("p-own"), prepared("p-extended")];
        let found = |pod: &Pod, at: usize| -> String {
            devices(pod, &spec::regular(pod)[at], &claims)
                .unwrap()
                .iter()
                .map(|used| &*used.device.name)
                .collect()
        };
        for (claim_refs, expected) in [
            (json!([]), ""),
            (json!([{"name": "needless"}]), ""),
            (json!([{"name": "own"}]), "abc"),
            (json!([{"name": "own", "request": "large"}]), "bc"),
            (json!([{"name": "own", "request": "small"}, {"name": "own", "request": "large"}]), "acb"),
        ] {
            assert_eq!(found(&pod(claim_refs.clone()), 0), expected, "{claim_refs}");
        }
        let pod = pod(json!([{"name": "own"}]));
        assert_eq!(found(&pod, 1), "ac");
        assert_eq!(names(&pod).unwrap(), ["p-own", "p-extended"]);
        assert_eq!(
            devices(&pod, &spec::regular(&pod)[0], &[]).unwrap_err().to_string(),
            "ResourceClaim p-own is not prepared"
        );
        assert!(names(&Pod { status: None, ..pod }).unwrap_err().to_string().contains("not created yet"));
    }

    #[test]
    fn only_a_claim_that_is_reserved_for_the_pod_is_prepared() {
        let of = |consumer: &str, allocation: Value| {
            let status = json!({"allocation": allocation, "reservedFor": [{"resource": "pods", "name": "p", "uid": consumer}]});
            let object = json!({"metadata": {"name": "c", "uid": "1"}, "spec": {}, "status": status});
            Claim::of(&serde_json::from_value(object).unwrap(), &pod(json!([])))
        };
        let allocated =
            json!({"devices": {"results": [{"driver": "d", "pool": "p", "device": "a", "request": "r"}]}});
        assert_eq!(of("u", allocated.clone()).unwrap().drivers, [("d".to_owned(), None)].into());
        assert_eq!(
            of("other", allocated).unwrap_err().to_string(),
            "pod p (u) is not allowed to use ResourceClaim c (1)"
        );
        assert_eq!(of("u", json!(null)).unwrap_err().to_string(), "ResourceClaim c: not allocated");
    }

    #[test]
    fn a_generated_claim_must_belong_to_the_pod() {
        for (owner, is_owned) in [("u", true), ("other", false)] {
            let owners =
                json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
            let status =
                json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]});
            let object = json!({"metadata": {"name": "p-own", "ownerReferences": owners}, "spec": {}, "status": status});
            assert_eq!(
                Claim::of(&serde_json::from_value(object).unwrap(), &pod(json!([]))).is_ok(),
                is_owned
            );
        }
    }

    #[test]
    fn each_claim_reference_has_the_health_of_its_devices() {
        let pod = pod(json!([{"name": "own", "request": "large"}, {"name": "needless"}]));
        let hot = Health { status: "Unhealthy", message: Some("hot".into()) };
        let found = statuses(&pod, &spec::regular(&pod)[0], &[prepared("p-own")], |used| {
            (used.device.name == "b").then(|| hot.clone())
        });
        let rows = json!([
            {"resourceID": "d/pool/b", "health": "Unhealthy", "message": "hot"},
            {"resourceID": "d/pool/c", "health": "Unknown"},
        ]);
        assert_eq!(json!(found), json!([{"name": "claim:own/large", "resources": rows}]));
    }
}
