//! The pod resources API at `pod-resources/kubelet.sock`, which lists each container's devices and exclusive
//! CPUs. Used by metrics exporters and network plugins.

use std::{collections::BTreeMap, sync::Arc};

use client::Informer;
use k8s_openapi::api::core::v1::{Container, Pod};
use proto::pod_resources::{
    self as v1,
    pod_resources_lister_server::{PodResourcesLister, PodResourcesListerServer},
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tower::{BoxError, util::MapRequestLayer};
use tracing::warn;

use crate::{
    device::{Plugins, plan::Ids},
    dra::claim::{self, Claim, UsedDevice},
    shared::Shared,
    spec::{self, Role},
    sys::socket,
};

/// Serves until shutdown.
pub async fn run(shared: Arc<Shared>, pods: Informer<Pod>, shutdown: CancellationToken) {
    let serve = async {
        let path = shared.options.kubelet_dir().join("pod-resources/kubelet.sock");
        let incoming = socket::listen(&path)?;
        let service = PodResourcesListerServer::new(Service { shared, pods });
        let server =
            tonic::transport::Server::builder().layer(MapRequestLayer::new(to_v1)).add_service(service);
        server.serve_with_incoming(incoming).await.map_err(BoxError::from)
    };
    if let Some(ended) = shutdown.run_until_cancelled(Box::pin(serve)).await {
        warn!(error = ended.err(), "the pod resources API is not served on this node");
        shutdown.cancelled().await;
    }
}

/// Routes the only call of `v1alpha1`, which older GPU exporters use, to `v1`, whose messages extend its own.
fn to_v1(mut request: http::Request<tonic::body::Body>) -> http::Request<tonic::body::Body> {
    if request.uri().path() == "/v1alpha1.PodResourcesLister/List" {
        *request.uri_mut() = http::Uri::from_static("/v1.PodResourcesLister/List");
    }
    request
}

struct Service {
    shared: Arc<Shared>,
    pods: Informer<Pod>,
}

#[tonic::async_trait]
impl PodResourcesLister for Service {
    async fn list(
        &self,
        _: Request<v1::ListPodResourcesRequest>,
    ) -> Result<Response<v1::ListPodResourcesResponse>, Status> {
        let pod_resources = self.active().iter().map(|pod| self.of_pod(pod)).collect();
        Ok(Response::new(v1::ListPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<v1::AllocatableResourcesRequest>,
    ) -> Result<Response<v1::AllocatableResourcesResponse>, Status> {
        Ok(Response::new(v1::AllocatableResourcesResponse {
            devices: devices(&self.shared.devices, self.shared.devices.healthy()),
            cpu_ids: self.shared.cpus.allocatable().into_iter().map(i64::from).collect(),
        }))
    }

    async fn get(
        &self,
        request: Request<v1::GetPodResourcesRequest>,
    ) -> Result<Response<v1::GetPodResourcesResponse>, Status> {
        let v1::GetPodResourcesRequest { pod_name: name, pod_namespace: namespace } = request.into_inner();
        // Unlike `List`, this also finds pods that have terminated.
        let pod = self
            .active()
            .into_iter()
            .chain(self.pods.list())
            .find(|pod| spec::name(pod) == name && spec::namespace(pod) == namespace);
        // Clients are written for the kubelet, which sets no status code.
        let pod =
            pod.ok_or_else(|| Status::unknown(format!("pod {name} in namespace {namespace} not found")))?;
        Ok(Response::new(v1::GetPodResourcesResponse { pod_resources: Some(self.of_pod(&pod)) }))
    }
}

impl Service {
    /// Returns the pods that were admitted and have not terminated.
    fn active(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.list();
        pods.extend(self.shared.statics.read().values().cloned());
        pods.retain(|pod| self.shared.allocations.holds(spec::uid(pod)));
        pods
    }

    fn of_pod(&self, pod: &Pod) -> v1::PodResources {
        let lasting = spec::containers(pod).filter(|(role, _)| *role != Role::Init);
        v1::PodResources {
            name: spec::name(pod).to_owned(),
            namespace: spec::namespace(pod).to_owned(),
            containers: lasting.map(|(_, container)| self.of_container(pod, container)).collect(),
        }
    }

    fn of_container(&self, pod: &Pod, container: &Container) -> v1::ContainerResources {
        let uid = spec::uid(pod);
        v1::ContainerResources {
            name: container.name.clone(),
            devices: devices(&self.shared.devices, self.shared.devices.of_container(uid, &container.name)),
            cpu_ids: self
                .shared
                .cpus
                .exclusive(uid, &container.name)
                .into_iter()
                .flatten()
                .map(i64::from)
                .collect(),
            dynamic_resources: of_claims(pod, container, &self.shared.dra.claims(uid)),
        }
    }
}

/// Returns one entry for each device and NUMA node, like the kubelet.
fn devices(plugins: &Plugins, by_resource: BTreeMap<String, Ids>) -> Vec<v1::ContainerDevices> {
    let mut rows = Vec::new();
    for (resource, ids) in by_resource {
        for id in ids {
            let row = |node: Option<i64>| v1::ContainerDevices {
                resource_name: resource.clone(),
                device_ids: vec![id.clone()],
                topology: node.map(|id| v1::TopologyInfo { nodes: vec![v1::NumaNode { id }] }),
            };
            match plugins.numa_nodes(&resource, &id).as_slice() {
                [] => rows.push(row(None)),
                nodes => rows.extend(nodes.iter().copied().map(Some).map(row)),
            }
        }
    }
    rows
}

/// Returns one entry for each claim of a container, with no devices until its claims are prepared.
fn of_claims(pod: &Pod, container: &Container, claims: &[Claim]) -> Vec<v1::DynamicResource> {
    let requests = claim::requests(pod, container).unwrap_or_default();
    let devices = claim::devices(pod, container, claims).unwrap_or_default();
    let row = |used: &UsedDevice<'_>| v1::ClaimResource {
        cdi_devices: used.device.cdi.iter().map(|name| v1::CdiDevice { name: name.clone() }).collect(),
        driver_name: used.driver.to_owned(),
        pool_name: used.device.pool.clone(),
        device_name: used.device.name.clone(),
        share_id: used.device.share.clone(),
    };
    let entry = |claim: &Claim| v1::DynamicResource {
        claim_name: claim.name.clone(),
        claim_namespace: claim.namespace.clone(),
        claim_resources: devices.iter().filter(|used| used.claim.uid == claim.uid).map(row).collect(),
    };
    claims.iter().filter(|claim| requests.iter().any(|(name, _)| *name == claim.name)).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_listed_even_if_its_driver_returned_no_devices() {
        let container = json!({"name": "web", "resources": {"claims": [{"name": "own"}]}});
        let spec =
            json!({"containers": [container], "resourceClaims": [{"name": "own", "resourceClaimName": "a"}]});
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
        let claims: [Claim; 2] = ["a", "b"].map(|name| {
            serde_json::from_value(json!({"namespace": "n", "name": name, "uid": name, "drivers": {"d": []}}))
                .unwrap()
        });
        let listed = of_claims(&pod, &spec::regular(&pod)[0], &claims);
        assert_eq!(Vec::from_iter(listed.iter().map(|entry| entry.claim_name.as_str())), ["a"]);
    }
}
