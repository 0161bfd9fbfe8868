//! A minimal device plugin whose devices are all aliases of `/dev/zero`.

use std::{collections::BTreeMap, path::Path, pin::Pin, sync::Arc};

use futures::{Stream, StreamExt};
use kontiki_node_agent::sys::socket;
use parking_lot::Mutex;
use proto::device_plugin::{
    self as v1,
    device_plugin_server::{DevicePlugin, DevicePluginServer},
    registration_client::RegistrationClient,
};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, transport::Server};

pub const RESOURCE: &str = "example.com/zero";

/// Plugin state that survives plugin restarts.
#[derive(Clone)]
pub struct Plugin {
    /// Each device's health.
    pub devices: watch::Sender<BTreeMap<&'static str, bool>>,
    /// The recorded calls, such as `allocate a`.
    pub calls: Arc<Mutex<Vec<String>>>,
    stop: CancellationToken,
}

impl Plugin {
    pub fn new(devices: &[&'static str]) -> Self {
        let devices = watch::Sender::new(devices.iter().map(|id| (*id, true)).collect());
        Self { devices, calls: Arc::default(), stop: CancellationToken::new() }
    }

    /// Registers as `resource` and serves in the agent's device plugin directory until the guard is dropped.
    pub async fn start(&self, dir: &Path, resource: &str) -> Result<DropGuard, Status> {
        let stop = CancellationToken::new();
        let service = DevicePluginServer::new(Self { stop: stop.clone(), ..self.clone() });
        let incoming = socket::listen(&dir.join("zero.sock")).unwrap();
        let server = Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned()));
        let guard = stop.drop_guard();
        let request = v1::RegisterRequest {
            version: "v1beta1".into(),
            endpoint: "zero.sock".into(),
            resource_name: resource.into(),
            options: None,
        };
        Box::pin(RegistrationClient::new(socket::channel(&dir.join("kubelet.sock"))).register(request))
            .await?;
        Ok(guard)
    }
}

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = Pin<Box<dyn Stream<Item = Result<v1::ListAndWatchResponse, Status>> + Send>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<v1::Empty>,
    ) -> Result<Response<v1::DevicePluginOptions>, Status> {
        Ok(Response::new(v1::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(
        &self,
        _: Request<v1::Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let device = |(id, is_healthy): (&str, bool)| v1::Device {
            id: id.into(),
            health: if is_healthy { "Healthy" } else { "Unhealthy" }.into(),
            topology: Some(v1::TopologyInfo { nodes: vec![v1::NumaNode { id: 1 }] }),
        };
        let lists = WatchStream::new(self.devices.subscribe())
            .map(move |all| Ok(v1::ListAndWatchResponse { devices: all.into_iter().map(device).collect() }));
        Ok(Response::new(Box::pin(lists.take_until(self.stop.clone().cancelled_owned()))))
    }

    /// Prefers the last available devices.
    async fn get_preferred_allocation(
        &self,
        request: Request<v1::PreferredAllocationRequest>,
    ) -> Result<Response<v1::PreferredAllocationResponse>, Status> {
        let container_request = request.into_inner().container_requests.remove(0);
        let count = container_request.allocation_size.try_into().unwrap();
        let device_ids = container_request.available_device_ids.into_iter().rev().take(count).collect();
        let container_responses = vec![v1::ContainerPreferredAllocationResponse { device_ids }];
        Ok(Response::new(v1::PreferredAllocationResponse { container_responses }))
    }

    async fn allocate(
        &self,
        request: Request<v1::AllocateRequest>,
    ) -> Result<Response<v1::AllocateResponse>, Status> {
        let ids = request.into_inner().container_requests.remove(0).devices_ids;
        self.calls.lock().push(format!("allocate {}", ids.join(",")));
        let node = |id: &String| v1::DeviceSpec {
            container_path: format!("/dev/zero-{id}"),
            host_path: "/dev/zero".into(),
            permissions: "rw".into(),
        };
        let response = v1::ContainerAllocateResponse {
            envs: [("ZEROS".to_owned(), ids.join(","))].into(),
            devices: ids.iter().map(node).collect(),
            ..v1::ContainerAllocateResponse::default()
        };
        Ok(Response::new(v1::AllocateResponse { container_responses: vec![response] }))
    }

    async fn pre_start_container(
        &self,
        request: Request<v1::PreStartContainerRequest>,
    ) -> Result<Response<v1::PreStartContainerResponse>, Status> {
        self.calls.lock().push(format!("reset {}", request.into_inner().devices_ids.join(",")));
        Ok(Response::new(v1::PreStartContainerResponse {}))
    }
}
