//! CRI v1 over a unix socket.

use std::{path::Path, path::PathBuf, time::Duration};

use async_trait::async_trait;
use futures::{TryFutureExt, TryStreamExt};
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};
use v1::{image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient};

use super::{Error, Events, Kind, PullProgress, Result, Runtime, Selector, v1};
use crate::limits;

/// The key under which the built-in runtime reports pull progress in the `info` of a verbose `ImageStatus`.
const PULL_PROGRESS_KEY: &str = "pullProgress";

/// A CRI client. Connects lazily and reconnects automatically. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Remote {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    timeout: Duration,
}

impl Remote {
    /// Creates a client for the runtime at `socket` (a path or a `unix://` address).
    pub fn new(socket: &Path) -> Result<Self> {
        let text = socket.to_string_lossy();
        let path = PathBuf::from(text.strip_prefix("unix://").unwrap_or(&text));
        let endpoint = Endpoint::from_static("http://runtime");
        let channel = endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
        }));
        let max = limits::CRI_MESSAGE_BYTES_MAX;
        Ok(Self {
            runtime: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(max),
            images: ImageServiceClient::new(channel).max_decoding_message_size(max),
            timeout: limits::CRI_TIMEOUT,
        })
    }

    /// Sets the timeout of ordinary requests, like the kubelet's `runtimeRequestTimeout`. `None` keeps it.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout: timeout.unwrap_or(self.timeout), ..self }
    }

    /// Awaits an ordinary request. Boxed because futures hold their requests, some of which are large.
    async fn request<T>(
        &self,
        call: impl Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T> {
        Box::pin(bounded(self.timeout, call)).await
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let kind = match status.code() {
            tonic::Code::NotFound => Kind::NotFound,
            tonic::Code::Unimplemented => Kind::Unimplemented,
            tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => Kind::Timeout,
            tonic::Code::Unavailable => Kind::Unavailable,
            _ => Kind::Failed,
        };
        let code = format!("{:?}", status.code());
        Self { kind, message: format!("rpc error: code = {code} desc = {}", status.message()) }
    }
}

/// Awaits a call with a timeout.
async fn bounded<T>(
    limit: Duration,
    call: impl Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T> {
    match tokio::time::timeout(limit, call).await {
        Ok(done) => Ok(done?.into_inner()),
        Err(_) => {
            let message = "rpc error: code = DeadlineExceeded desc = context deadline exceeded";
            Err(Error::new(Kind::Timeout, message))
        }
    }
}

fn missing(what: &str) -> Error {
    Error::new(Kind::Failed, format!("the runtime response is missing {what}"))
}

/// Treats `NotFound` as success, which makes stop and remove calls idempotent.
fn ignore_not_found<T: Default>(outcome: Result<T>) -> Result<T> {
    match outcome {
        Err(e) if e.kind == Kind::NotFound => Ok(T::default()),
        other => other,
    }
}

fn image_spec(name: &str) -> Option<v1::ImageSpec> {
    let image = name.to_owned();
    Some(v1::ImageSpec { user_specified_image: image.clone(), image, ..v1::ImageSpec::default() })
}

#[async_trait]
impl Runtime for Remote {
    async fn version(&self) -> Result<v1::VersionResponse> {
        self.request(self.runtime.clone().version(v1::VersionRequest { version: "v1".into() })).await
    }

    async fn status(&self) -> Result<v1::RuntimeStatus> {
        let response =
            self.request(self.runtime.clone().status(v1::StatusRequest { verbose: false })).await?;
        response.status.ok_or_else(|| missing("a status"))
    }

    async fn handlers(&self) -> Result<Vec<v1::RuntimeHandler>> {
        let response =
            self.request(self.runtime.clone().status(v1::StatusRequest { verbose: false })).await?;
        Ok(response.runtime_handlers)
    }

    async fn features(&self) -> Result<v1::RuntimeFeatures> {
        let response =
            self.request(self.runtime.clone().status(v1::StatusRequest { verbose: false })).await?;
        Ok(response.features.unwrap_or_default())
    }

    async fn update_pod_cidr(&self, cidr: &str) -> Result<()> {
        let network_config = Some(v1::NetworkConfig { pod_cidr: cidr.into() });
        let runtime_config = Some(v1::RuntimeConfig { network_config });
        let request = v1::UpdateRuntimeConfigRequest { runtime_config };
        self.request(self.runtime.clone().update_runtime_config(request)).await.map(|_| ())
    }

    async fn run_sandbox(&self, config: v1::PodSandboxConfig, handler: &str) -> Result<String> {
        let request = v1::RunPodSandboxRequest { config: Some(config), runtime_handler: handler.into() };
        // Upstream doubles the timeout here, because network setup can be slow.
        let call = async { self.runtime.clone().run_pod_sandbox(request).await };
        Ok(Box::pin(bounded(self.timeout * 2, call)).await?.pod_sandbox_id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let request = v1::StopPodSandboxRequest { pod_sandbox_id: id.into() };
        ignore_not_found(self.request(self.runtime.clone().stop_pod_sandbox(request)).await).map(|_| ())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let request = v1::RemovePodSandboxRequest { pod_sandbox_id: id.into() };
        ignore_not_found(self.request(self.runtime.clone().remove_pod_sandbox(request)).await).map(|_| ())
    }

    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus> {
        let request = v1::PodSandboxStatusRequest { pod_sandbox_id: id.into(), verbose: false };
        let response = self.request(self.runtime.clone().pod_sandbox_status(request)).await?;
        response.status.ok_or_else(|| missing("a sandbox status"))
    }

    async fn list_sandboxes(&self, labels: Selector) -> Result<Vec<v1::PodSandbox>> {
        let filter = Some(v1::PodSandboxFilter { label_selector: labels, ..v1::PodSandboxFilter::default() });
        let request = v1::ListPodSandboxRequest { filter };
        Ok(self.request(self.runtime.clone().list_pod_sandbox(request)).await?.items)
    }

    async fn create_container(
        &self,
        sandbox_id: &str,
        config: v1::ContainerConfig,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<String> {
        let request = v1::CreateContainerRequest {
            pod_sandbox_id: sandbox_id.into(),
            config: Some(config),
            sandbox_config: Some(sandbox),
        };
        let call = async { self.runtime.clone().create_container(request).await };
        Ok(Box::pin(self.request(call)).await?.container_id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let request = v1::StartContainerRequest { container_id: id.into() };
        self.request(self.runtime.clone().start_container(request)).await.map(|_| ())
    }

    async fn stop_container(&self, id: &str, grace_s: i64) -> Result<()> {
        let request = v1::StopContainerRequest { container_id: id.into(), timeout: grace_s };
        let grace = Duration::from_secs(u64::try_from(grace_s).unwrap_or(0));
        let call = async { self.runtime.clone().stop_container(request).await };
        ignore_not_found(bounded(grace + limits::STOP_MARGIN, call).await).map(|_| ())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        let request = v1::RemoveContainerRequest { container_id: id.into() };
        ignore_not_found(self.request(self.runtime.clone().remove_container(request)).await).map(|_| ())
    }

    async fn list_containers(&self, labels: Selector) -> Result<Vec<v1::Container>> {
        let filter = Some(v1::ContainerFilter { label_selector: labels, ..v1::ContainerFilter::default() });
        let request = v1::ListContainersRequest { filter };
        Ok(self.request(self.runtime.clone().list_containers(request)).await?.containers)
    }

    async fn container_status(&self, id: &str) -> Result<v1::ContainerStatus> {
        let request = v1::ContainerStatusRequest { container_id: id.into(), verbose: false };
        let response = self.request(self.runtime.clone().container_status(request)).await?;
        response.status.ok_or_else(|| missing("a container status"))
    }

    async fn update_container(&self, id: &str, limits: v1::LinuxContainerResources) -> Result<()> {
        let request = v1::UpdateContainerResourcesRequest {
            container_id: id.into(),
            linux: Some(limits),
            ..v1::UpdateContainerResourcesRequest::default()
        };
        self.request(self.runtime.clone().update_container_resources(request)).await.map(|_| ())
    }

    async fn update_sandbox(&self, id: &str, limits: v1::LinuxContainerResources) -> Result<()> {
        let request = v1::UpdatePodSandboxResourcesRequest {
            pod_sandbox_id: id.into(),
            resources: Some(limits),
            overhead: None,
        };
        self.request(self.runtime.clone().update_pod_sandbox_resources(request)).await.map(|_| ())
    }

    async fn reopen_log(&self, id: &str) -> Result<()> {
        let request = v1::ReopenContainerLogRequest { container_id: id.into() };
        self.request(self.runtime.clone().reopen_container_log(request)).await.map(|_| ())
    }

    async fn exec_sync(
        &self,
        id: &str,
        command: Vec<String>,
        timeout_s: i64,
    ) -> Result<v1::ExecSyncResponse> {
        let request = v1::ExecSyncRequest { container_id: id.into(), cmd: command, timeout: timeout_s };
        let limit = match u64::try_from(timeout_s) {
            Ok(seconds) if seconds > 0 => Duration::from_secs(seconds) + self.timeout,
            // As in the kubelet, a lifecycle hook is bounded only by the termination of its pod.
            _ => Duration::MAX,
        };
        let call = async { self.runtime.clone().exec_sync(request).await };
        bounded(limit, call).await
    }

    async fn exec(&self, request: v1::ExecRequest) -> Result<String> {
        Ok(self.request(self.runtime.clone().exec(request)).await?.url)
    }

    async fn attach(&self, request: v1::AttachRequest) -> Result<String> {
        Ok(self.request(self.runtime.clone().attach(request)).await?.url)
    }

    async fn port_forward(&self, request: v1::PortForwardRequest) -> Result<String> {
        Ok(self.request(self.runtime.clone().port_forward(request)).await?.url)
    }

    async fn container_stats(&self) -> Result<Vec<v1::ContainerStats>> {
        let request = v1::ListContainerStatsRequest { filter: None };
        let mut stats = self.request(self.runtime.clone().list_container_stats(request)).await?.stats;
        // Runtimes also list containers that are not running, with only their disk usage.
        stats.retain(|stats| stats.cpu.is_some() || stats.memory.is_some());
        Ok(stats)
    }

    async fn sandbox_stats(&self) -> Result<Vec<v1::PodSandboxStats>> {
        let request = v1::ListPodSandboxStatsRequest { filter: None };
        Ok(self.request(self.runtime.clone().list_pod_sandbox_stats(request)).await?.stats)
    }

    async fn events(&self) -> Result<Events> {
        let mut runtime = self.runtime.clone();
        let mut opening = Box::pin(async move {
            let response = runtime.get_container_events(v1::GetEventsRequest {}).await?;
            Ok::<_, Error>(response.into_inner().map_err(Error::from))
        });
        match tokio::time::timeout(limits::EVENTS_HEADERS_WAIT, &mut opening).await {
            Ok(opened) => Ok(Box::pin(opened?)),
            // containerd sends the response headers only with the first event.
            Err(_) => Ok(Box::pin(opening.try_flatten_stream())),
        }
    }

    async fn list_images(&self) -> Result<Vec<v1::Image>> {
        Ok(self
            .request(self.images.clone().list_images(v1::ListImagesRequest { filter: None }))
            .await?
            .images)
    }

    async fn image(&self, name: &str) -> Result<Option<v1::Image>> {
        let request = v1::ImageStatusRequest { image: image_spec(name), verbose: false };
        Ok(self.request(self.images.clone().image_status(request)).await?.image)
    }

    async fn pull_image(
        &self,
        name: &str,
        auth: Option<v1::AuthConfig>,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<String> {
        // Runtimes can choose a snapshotter from the pod's annotations.
        let image =
            image_spec(name).map(|spec| v1::ImageSpec { annotations: sandbox.annotations.clone(), ..spec });
        let request = v1::PullImageRequest { image, auth, sandbox_config: Some(sandbox) };
        let call = async { self.images.clone().pull_image(request).await };
        Ok(Box::pin(bounded(limits::PULL_TIMEOUT, call)).await?.image_ref)
    }

    async fn pull_progress(&self, name: &str) -> Result<Option<PullProgress>> {
        let request = v1::ImageStatusRequest { image: image_spec(name), verbose: true };
        let info = self.request(self.images.clone().image_status(request)).await?.info;
        Ok(info.get(PULL_PROGRESS_KEY).and_then(|text| serde_json::from_str(text).ok()))
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        let request = v1::RemoveImageRequest { image: image_spec(id) };
        ignore_not_found(self.request(self.images.clone().remove_image(request)).await).map(|_| ())
    }

    async fn image_fs(&self) -> Result<v1::ImageFsInfoResponse> {
        self.request(self.images.clone().image_fs_info(v1::ImageFsInfoRequest {})).await
    }
}
