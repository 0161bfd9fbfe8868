//! A runtime wrapper that records call counts and latencies under the kubelet's operation names.

use std::sync::Arc;

use async_trait::async_trait;
use tokio::time::Instant;

use super::{Events, Kind, PullProgress, Result, Runtime, Selector, v1};
use crate::measurements::Measurements;

/// Delegates every call to a runtime and records metrics.
pub struct InstrumentedRuntime {
    /// The wrapped runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The metrics to update.
    pub measurements: Measurements,
}

macro_rules! calls {
    ($($operation:literal: $call:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        #[async_trait]
        impl Runtime for InstrumentedRuntime {
            $(async fn $call(&self, $($argument: $type),*) -> Result<$output> {
                let started = Instant::now();
                let outcome = self.runtime.$call($($argument),*).await;
                // `NotFound` is expected for objects that were just removed.
                let has_failed = outcome.as_ref().is_err_and(|error| error.kind != Kind::NotFound);
                self.measurements.runtime_operation($operation, started.elapsed(), has_failed);
                outcome
            })*
        }
    };
}

calls! {
    "version": version() -> v1::VersionResponse;
    "status": status() -> v1::RuntimeStatus;
    "status": handlers() -> Vec<v1::RuntimeHandler>;
    "status": features() -> v1::RuntimeFeatures;
    "update_runtime_config": update_pod_cidr(cidr: &str) -> ();
    "run_podsandbox": run_sandbox(config: v1::PodSandboxConfig, handler: &str) -> String;
    "stop_podsandbox": stop_sandbox(id: &str) -> ();
    "remove_podsandbox": remove_sandbox(id: &str) -> ();
    "podsandbox_status": sandbox_status(id: &str) -> v1::PodSandboxStatus;
    "list_podsandbox": list_sandboxes(labels: Selector) -> Vec<v1::PodSandbox>;
    "create_container": create_container(sandbox_id: &str, config: v1::ContainerConfig, sandbox: v1::PodSandboxConfig) -> String;
    "start_container": start_container(id: &str) -> ();
    "stop_container": stop_container(id: &str, grace_s: i64) -> ();
    "remove_container": remove_container(id: &str) -> ();
    "list_containers": list_containers(labels: Selector) -> Vec<v1::Container>;
    "container_status": container_status(id: &str) -> v1::ContainerStatus;
    "update_container": update_container(id: &str, limits: v1::LinuxContainerResources) -> ();
    "update_podsandbox_resources": update_sandbox(id: &str, limits: v1::LinuxContainerResources) -> ();
    "reopen_container_log": reopen_log(id: &str) -> ();
    "exec_sync": exec_sync(id: &str, command: Vec<String>, timeout_s: i64) -> v1::ExecSyncResponse;
    "exec": exec(request: v1::ExecRequest) -> String;
    "attach": attach(request: v1::AttachRequest) -> String;
    "port_forward": port_forward(request: v1::PortForwardRequest) -> String;
    "list_container_stats": container_stats() -> Vec<v1::ContainerStats>;
    "list_podsandbox_stats": sandbox_stats() -> Vec<v1::PodSandboxStats>;
    "get_container_events": events() -> Events;
    "list_images": list_images() -> Vec<v1::Image>;
    "image_status": image(name: &str) -> Option<v1::Image>;
    "pull_image": pull_image(name: &str, auth: Option<v1::AuthConfig>, sandbox: v1::PodSandboxConfig) -> String;
    "image_status": pull_progress(name: &str) -> Option<PullProgress>;
    "remove_image": remove_image(id: &str) -> ();
    "image_fs_info": image_fs() -> v1::ImageFsInfoResponse;
}
