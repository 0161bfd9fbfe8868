//! Which ResourceClaims a pod uses, and which of their devices each container gets.

use std::collections::BTreeMap;

use k8s_openapi::api::{
    core::v1::{Container, Pod, PodResourceClaim},
    resource::v1::ResourceClaim,
};
use serde::{Deserialize, Serialize};

use super::Error;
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
    let mut used: Vec<UsedDevice<'a>> = Vec::new();
    for (name, request) in requests(pod, container)? {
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
fn requests<'a>(pod: &'a Pod, container: &'a Container) -> Result<Vec<(&'a str, Option<&'a str>)>, Error> {
    let mut all = Vec::new();
    for claim_ref in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
        let entry = spec::of(pod).resource_claims.iter().flatten().find(|entry| entry.name == claim_ref.name);
        let entry = entry.ok_or_else(|| Error::UnknownClaim(claim_ref.name.clone()))?;
        let request = claim_ref.request.as_deref().filter(|request| !request.is_empty());
        all.extend(name(pod, entry)?.map(|name| (name, request)));
    }
    if let Some(extended) = &spec::status(pod).extended_resource_claim_status {
        let own = extended.request_mappings.iter().filter(|mapping| mapping.container_name == container.name);
        all.extend(own.map(|own| (extended.resource_claim_name.as_str(), Some(own.request_name.as_str()))));
    }
    Ok(all)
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
}
