//! The CRI v1 trait, its Unix socket client, and image reference parsing. Independent of pods and the
//! Kubernetes API.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! This is a separate crate so that changes to the node agent do not recompile the gRPC calls.

mod limits;
pub mod reference;
mod remote;

use std::{collections::HashMap, pin::Pin};

use async_trait::async_trait;
use futures::Stream;
pub use proto::cri as v1;
pub use reference::Reference;
pub use remote::Remote;

/// An error from a container runtime call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The error category.
    pub kind: Kind,
    /// The runtime's error message, as shown in events.
    pub message: String,
}

/// The error categories that the agent distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No such sandbox, container or image.
    NotFound,
    /// The runtime does not implement this call.
    Unimplemented,
    /// The call timed out.
    Timeout,
    /// The runtime is unreachable.
    Unavailable,
    /// Any other error.
    Failed,
}

impl Error {
    /// Creates an error of the given kind.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns the runtime's message without the gRPC code prefix.
    pub fn description(&self) -> &str {
        self.message.split_once(" desc = ").map_or(&self.message, |(_, words)| words)
    }
}

/// The progress of an image pull. Both fields are 0 until the registry responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PullProgress {
    /// Bytes downloaded so far.
    pub downloaded_bytes: u64,
    /// Total bytes to download.
    pub total_bytes: u64,
}

/// The result of a runtime call.
pub type Result<T> = std::result::Result<T, Error>;

/// A stream of container events. Ends when the runtime disconnects.
pub type Events = Pin<Box<dyn Stream<Item = Result<v1::ContainerEventResponse>> + Send>>;

/// Labels that must all match.
pub type Selector = HashMap<String, String>;

/// The CRI v1 runtime and image services. As CRI requires, stopping or removing a nonexistent object
/// succeeds.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Name and version of the runtime.
    async fn version(&self) -> Result<v1::VersionResponse>;
    /// Returns the runtime conditions (`RuntimeReady`, `NetworkReady`).
    async fn status(&self) -> Result<v1::RuntimeStatus>;
    /// Lists the runtime handlers and their features.
    async fn handlers(&self) -> Result<Vec<v1::RuntimeHandler>>;
    /// Returns the features that do not depend on the handler. By default, all are supported.
    async fn features(&self) -> Result<v1::RuntimeFeatures> {
        Ok(v1::RuntimeFeatures { supplemental_groups_policy: true })
    }
    /// Sets the node's pod CIDR.
    async fn update_pod_cidr(&self, cidr: &str) -> Result<()>;

    /// Creates and starts a sandbox, and returns its ID.
    async fn run_sandbox(&self, config: v1::PodSandboxConfig, handler: &str) -> Result<String>;
    /// Stops a sandbox and its containers, and releases its network resources.
    async fn stop_sandbox(&self, id: &str) -> Result<()>;
    /// Removes a sandbox and its containers.
    async fn remove_sandbox(&self, id: &str) -> Result<()>;
    /// Returns the status of a sandbox.
    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus>;
    /// Lists the sandboxes that match `labels`.
    async fn list_sandboxes(&self, labels: Selector) -> Result<Vec<v1::PodSandbox>>;

    /// Creates a container and returns its ID.
    async fn create_container(
        &self,
        sandbox_id: &str,
        config: v1::ContainerConfig,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<String>;
    /// Starts a created container.
    async fn start_container(&self, id: &str) -> Result<()>;
    /// Sends a container its stop signal, then SIGKILL after `grace_s` seconds.
    async fn stop_container(&self, id: &str, grace_s: i64) -> Result<()>;
    /// Removes a container, stopping it first if necessary.
    async fn remove_container(&self, id: &str) -> Result<()>;
    /// Lists the containers that match `labels`.
    async fn list_containers(&self, labels: Selector) -> Result<Vec<v1::Container>>;
    /// Returns the status of a container.
    async fn container_status(&self, id: &str) -> Result<v1::ContainerStatus>;
    /// Updates a container's resource limits.
    async fn update_container(&self, id: &str, limits: v1::LinuxContainerResources) -> Result<()>;
    /// Updates a sandbox's resource limits, which apply to all of its containers combined.
    async fn update_sandbox(&self, id: &str, limits: v1::LinuxContainerResources) -> Result<()>;
    /// Reopens a container's log file after rotation.
    async fn reopen_log(&self, id: &str) -> Result<()>;
    /// Runs a command in a container to completion. A `timeout_s` of 0 disables the timeout.
    async fn exec_sync(&self, id: &str, command: Vec<String>, timeout_s: i64)
    -> Result<v1::ExecSyncResponse>;
    /// Prepares an exec session and returns its streaming URL.
    async fn exec(&self, request: v1::ExecRequest) -> Result<String>;
    /// Prepares an attach session and returns its streaming URL.
    async fn attach(&self, request: v1::AttachRequest) -> Result<String>;
    /// Prepares port forwarding and returns its streaming URL.
    async fn port_forward(&self, request: v1::PortForwardRequest) -> Result<String>;
    /// Returns the resource usage of all containers.
    async fn container_stats(&self) -> Result<Vec<v1::ContainerStats>>;
    /// Returns the resource usage of all sandboxes.
    async fn sandbox_stats(&self) -> Result<Vec<v1::PodSandboxStats>>;
    /// Subscribes to container events.
    async fn events(&self) -> Result<Events>;

    /// Lists the images on the node.
    async fn list_images(&self) -> Result<Vec<v1::Image>>;
    /// Returns an image, or `None` if it is not on the node.
    async fn image(&self, name: &str) -> Result<Option<v1::Image>>;
    /// Pulls an image and returns its ID.
    async fn pull_image(
        &self,
        name: &str,
        auth: Option<v1::AuthConfig>,
        sandbox: v1::PodSandboxConfig,
    ) -> Result<String>;
    /// Returns the progress of an active image pull, if the runtime reports it. CRI does not require this.
    async fn pull_progress(&self, name: &str) -> Result<Option<PullProgress>>;
    /// Removes an image.
    async fn remove_image(&self, id: &str) -> Result<()>;
    /// Returns the location and usage of the image filesystem.
    async fn image_fs(&self) -> Result<v1::ImageFsInfoResponse>;
}

/// Returns an exec's stdout followed by its stderr, for use as probe output.
pub fn exec_output(response: &v1::ExecSyncResponse) -> String {
    let mut text = String::from_utf8_lossy(&response.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&response.stderr));
    text
}

/// Returns the image name from the pod spec, or the image ID if the runtime did not record the name.
pub fn image_name(image: v1::ImageSpec) -> String {
    if image.user_specified_image.is_empty() { image.image } else { image.user_specified_image }
}
