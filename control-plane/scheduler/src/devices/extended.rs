//! Extended resources that a DeviceClass provides (KEP-5004).
//!
//! A pod requests `example.com/gpu` as it would from a device plugin. If the node does not advertise that
//! resource, the scheduler creates a ResourceClaim for the pod and records the container-to-request mapping
//! in the pod's status.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
};

use k8s_openapi::{
    api::{
        core::v1::{ContainerExtendedResourceRequest, PodSpec},
        resource::v1::{
            DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
        },
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

use crate::{cluster::Node, pod::Pod, resources::Resources};

/// Prefix of the implicit extended resource name of every DeviceClass.
const IMPLICIT_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Maximum length of the pod name prefix in a claim's name, so that the name fits in a label value.
const POD_NAME_BYTES_MAX: usize = 35;

/// The name of the DeviceClass that provides each extended resource.
pub(crate) type Providers = BTreeMap<String, String>;

/// Maps resources to classes. If several classes provide a resource, the newest wins, and ties go to the
/// first by name.
pub(super) fn providers<'a>(classes: impl Iterator<Item = (&'a String, &'a DeviceClass)>) -> Providers {
    let mut classes: Vec<_> = classes.collect();
    classes.sort_by_key(|(name, class)| {
        (class.metadata.creation_timestamp.as_ref().map(|time| time.0), Reverse(*name))
    });
    let mut providers = Providers::new();
    for (name, class) in classes {
        let explicit = class.spec.as_ref().and_then(|spec| spec.extended_resource_name.clone());
        for resource in explicit.into_iter().chain([format!("{IMPLICIT_PREFIX}{name}")]) {
            providers.insert(resource, name.clone());
        }
    }
    providers
}

/// A container's devices for one extended resource, as a range of pod-wide device indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) resource: String,
    container: String,
    devices: Range<i64>,
}

/// Assigns device ranges to containers. Sidecars keep their devices, whereas those of other init containers
/// are reused by later containers.
pub(crate) fn shares(spec: &PodSpec) -> Vec<Share> {
    let init = spec.init_containers.iter().flatten();
    let init = init.map(|container| (container, container.restart_policy.as_deref() == Some("Always")));
    let (mut shares, mut kept) = (Vec::new(), BTreeMap::<String, i64>::new());
    for (container, keeps) in init.chain(spec.containers.iter().map(|container| (container, true))) {
        let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        for (resource, count) in Resources::read(requests).extended {
            if count > 0 && resource.contains('/') {
                let first = kept.entry(resource.clone()).or_default();
                let devices = *first..first.saturating_add(count);
                if keeps {
                    *first = devices.end;
                }
                shares.push(Share { resource, container: container.name.clone(), devices });
            }
        }
    }
    shares
}

/// A pod's extended resource claim for one node, with its container-to-request mappings.
#[derive(Clone, Debug)]
pub(crate) struct ExtendedClaim {
    pub(crate) claim: ResourceClaim,
    pub(crate) mappings: Vec<ContainerExtendedResourceRequest>,
}

impl ExtendedClaim {
    /// Builds the claim, or returns `None` if no DeviceClass provides any of the pod's resources on this
    /// node.
    pub(crate) fn of(pod: &Pod, node: &Node) -> Option<Self> {
        let resources: BTreeSet<&str> = pod.shares.iter().map(|share| share.resource.as_str()).collect();
        let (mut requests, mut mappings) = (Vec::new(), Vec::new());
        // Derive the name from the pod and its requests, so that a retry finds the previous attempt's claim.
        let mut hasher = DefaultHasher::new();
        pod.uid.hash(&mut hasher);
        for resource in resources {
            let Some(class) = node.provider_of(resource) else { continue };
            (resource, class).hash(&mut hasher);
            let shares = || pod.shares.iter().filter(|share| share.resource == resource);
            // A container gets all devices of a request, so start a new request at every boundary of a
            // container's device range.
            let (mut start, ends) = (0, shares().map(|share| share.devices.end).collect::<BTreeSet<_>>());
            for end in ends {
                let name = format!("request-{}", requests.len());
                let users = shares().filter(|share| share.devices.contains(&start));
                mappings.extend(users.map(|share| ContainerExtendedResourceRequest {
                    container_name: share.container.clone(),
                    request_name: name.clone(),
                    resource_name: resource.to_owned(),
                }));
                requests.push(request(name, class, end - start));
                start = end;
            }
        }
        (!requests.is_empty()).then(|| Self { claim: claim(pod, hasher.finish(), requests), mappings })
    }
}

fn request(name: String, class: &str, count: i64) -> DeviceRequest {
    let exactly = ExactDeviceRequest {
        device_class_name: class.to_owned(),
        allocation_mode: Some("ExactCount".to_owned()),
        count: Some(count),
        ..ExactDeviceRequest::default()
    };
    DeviceRequest { name, exactly: Some(exactly), first_available: None }
}

fn claim(pod: &Pod, hash: u64, requests: Vec<DeviceRequest>) -> ResourceClaim {
    let prefix = pod.name.get(..POD_NAME_BYTES_MAX).unwrap_or(&pod.name).trim_end_matches('.');
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.name.clone(),
        uid: pod.uid.clone(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    ResourceClaim {
        metadata: ObjectMeta {
            name: Some(format!("{prefix}-extended-resources-{:08x}", hash >> 32)),
            namespace: Some(pod.namespace.clone()),
            annotations: Some([(api::quota::EXTENDED_CLAIM.to_owned(), "true".to_owned())].into()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(ResourceClaimSpec {
            devices: Some(DeviceClaim { requests: Some(requests), ..DeviceClaim::default() }),
        }),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    #[test]
    fn init_containers_use_the_devices_of_later_containers_and_sidecars_keep_theirs() {
        let container =
            |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"a.io/gpu": count}}});
        let mut sidecar = container("side", "1");
        sidecar["restartPolicy"] = json!("Always");
        let spec = json!({"initContainers": [sidecar, container("init", "3")],
            "containers": [container("a", "2"), container("b", "2")]});
        let pod =
            serde_json::from_value(json!({"metadata": {"name": "p".repeat(100)}, "spec": spec})).unwrap();
        let pod = Pod::read(&pod).unwrap();
        let providers = Arc::new([("a.io/gpu".to_owned(), "gpu".to_owned())].into());
        let mut node = Node { providers, ..Node::default() };
        let extended = ExtendedClaim::of(&pod, &node).unwrap();
        assert_eq!(extended.claim.metadata.name.as_ref().unwrap().len(), 63);
        let requests = extended.claim.spec.unwrap().devices.unwrap().requests.unwrap();
        let counts: Vec<_> = requests.into_iter().map(|one| one.exactly.unwrap().count.unwrap()).collect();
        assert_eq!(counts, [1, 2, 1, 1]);
        let users =
            extended.mappings.iter().map(|one| format!("{} {}", one.container_name, &one.request_name[8..]));
        assert_eq!(users.collect::<Vec<_>>(), ["side 0", "init 1", "a 1", "init 2", "b 2", "b 3"]);

        node.allocatable.extended.insert("a.io/gpu".to_owned(), 1);
        assert!(ExtendedClaim::of(&pod, &node).is_none(), "a device plugin comes first");
    }
}
