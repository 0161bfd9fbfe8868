//! The CRI implementation of an in-memory machine.

use std::{net::IpAddr, time::Duration};

use async_trait::async_trait;
use node_agent::{
    cri::{
        Error, Events, Kind, PullProgress, Result, Runtime, Selector,
        fake::{listed_container, listed_sandbox, matches, no_such},
        labels, v1,
    },
    sys::clock::{after, to_nanos},
};
use prost::Message;

use crate::{
    Machine, limits,
    state::{Container, KILLED, PodRef, Sandbox, State},
};

/// The prefix that turns an image name into its ID.
const IMAGE_ID: &str = "simulated:";

/// Parses a sandbox or container ID. Returns 0, which is never assigned, for invalid input.
pub(crate) fn number(id: &str) -> u64 {
    id.parse().unwrap_or(0)
}

#[async_trait]
impl Runtime for Machine {
    async fn version(&self) -> Result<v1::VersionResponse> {
        Ok(v1::VersionResponse {
            version: "0.1.0".into(),
            runtime_name: "simulated".into(),
            runtime_version: env!("CARGO_PKG_VERSION").into(),
            runtime_api_version: "v1".into(),
        })
    }

    async fn status(&self) -> Result<v1::RuntimeStatus> {
        let ready =
            |kind: &str| v1::RuntimeCondition { r#type: kind.into(), status: true, ..Default::default() };
        let network = match self.has_pod_cidr() {
            true => ready("NetworkReady"),
            false => v1::RuntimeCondition {
                status: false,
                reason: "NoPodCIDR".into(),
                message:
                    "the Node has no pod CIDR; the cluster CIDR may be too small for the number of nodes"
                        .into(),
                ..ready("NetworkReady")
            },
        };
        Ok(v1::RuntimeStatus { conditions: vec![ready("RuntimeReady"), network] })
    }

    async fn handlers(&self) -> Result<Vec<v1::RuntimeHandler>> {
        let features = v1::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        Ok(vec![v1::RuntimeHandler { name: String::new(), features: Some(features) }])
    }

    async fn update_pod_cidr(&self, cidr: &str) -> Result<()> {
        let ranges: std::result::Result<Vec<_>, _> =
            cidr.split(',').map(str::parse::<ipnet::IpNet>).collect();
        let ranges = ranges.map_err(|why| Error::new(Kind::Failed, format!("pod CIDR {cidr}: {why}")))?;
        self.with(|state, _| state.pod_cidrs = ranges);
        Ok(())
    }

    async fn run_sandbox(&self, config: v1::PodSandboxConfig, _: &str) -> Result<String> {
        let namespaces = config.linux.and_then(|linux| linux.security_context?.namespace_options);
        let is_of_node = namespaces.is_some_and(|of| of.network == v1::NamespaceMode::Node as i32);
        self.with(|state, now| {
            if state.is_off {
                return Err(Error::new(Kind::Unavailable, "the machine is off"));
            }
            let addresses = if is_of_node { Some(Vec::new()) } else { state.free_addresses() };
            let addresses = addresses
                .ok_or_else(|| Error::new(Kind::Failed, "no free address in the node's pod CIDR"))?;
            let id = state.next_id();
            let mut ips = addresses.iter().map(IpAddr::to_string);
            let ip = ips.next().unwrap_or_default();
            let status = v1::PodSandboxStatus {
                id: id.to_string(),
                metadata: config.metadata.clone(),
                created_at: to_nanos(now),
                network: Some(v1::PodSandboxNetworkStatus {
                    ip,
                    additional_ips: ips.map(|ip| v1::PodIp { ip }).collect(),
                }),
                labels: config.labels,
                ..v1::PodSandboxStatus::default()
            };
            let v1::PodSandboxMetadata { uid, namespace, name, .. } = config.metadata.unwrap_or_default();
            let pod = PodRef { uid, namespace, name, addresses };
            state.add_sandbox(
                id,
                Sandbox { pod, is_ready: true, status: status.encode_to_vec().into() },
                now,
            );
            Ok(status.id)
        })
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        self.with(|state, now| state.stop_sandbox(number(id), now));
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        self.with(|state, now| state.remove_sandbox(number(id), now));
        Ok(())
    }

    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus> {
        self.with(|state, _| state.sandboxes.get(&number(id)).map(sandbox_status))
            .ok_or_else(|| no_such("sandbox", id))
    }

    async fn list_sandboxes(&self, selector: Selector) -> Result<Vec<v1::PodSandbox>> {
        Ok(self.with(|state, _| {
            let all = candidates(state, &selector).map(|(_, sandbox)| sandbox_status(sandbox));
            all.filter(|status| matches(&status.labels, &selector)).map(listed_sandbox).collect()
        }))
    }

    async fn create_container(
        &self,
        sandbox_id: &str,
        config: v1::ContainerConfig,
        _: v1::PodSandboxConfig,
    ) -> Result<String> {
        self.with(|state, now| {
            let sandbox = number(sandbox_id);
            let found = state.sandboxes.get(&sandbox).filter(|sandbox| sandbox.is_ready);
            let files = state.files.get(&found.ok_or_else(|| no_such("sandbox", sandbox_id))?.pod.uid);
            let name = config.metadata.as_ref().map(|metadata| metadata.name.clone()).unwrap_or_default();
            let prepared = files.and_then(|files| files.behaviors.iter().find(|(of, _)| *of == name));
            let behavior = prepared.map(|(_, behavior)| *behavior).unwrap_or_default();
            let id = state.next_id();
            let status = v1::ContainerStatus {
                id: id.to_string(),
                metadata: config.metadata,
                created_at: to_nanos(now),
                image_ref: config.image.as_ref().map(|image| image.image.clone()).unwrap_or_default(),
                image: config.image,
                labels: config.labels,
                annotations: config.annotations,
                ..v1::ContainerStatus::default()
            };
            let encoded = status.encode_to_vec().into();
            let container = Container {
                sandbox,
                name,
                behavior,
                started_at: None,
                exit: None,
                has_exited: false,
                status: encoded,
            };
            state.containers.insert(id, container);
            Ok(status.id)
        })
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let started = self.with(|state, now| state.start_container(number(id), now));
        started.then_some(()).ok_or_else(|| no_such("created container", id))
    }

    async fn stop_container(&self, id: &str, grace_s: i64) -> Result<()> {
        let (id, grace) = (number(id), Duration::from_secs(u64::try_from(grace_s).unwrap_or(0)));
        self.with(|state, now| match state.containers.get(&id).and_then(|c| c.behavior.stop_after) {
            Some(delay) if delay <= grace => state.exit_by(id, after(now, delay), 0),
            _ => state.exit_by(id, after(now, grace), KILLED),
        });
        self.wait_for(|state| state.containers.get(&id).is_none_or(|c| c.has_exited).then_some(())).await;
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.with(|state, now| {
            state.exit_by(number(id), now, KILLED);
            state.advance(now);
            state.containers.remove(&number(id));
        });
        Ok(())
    }

    async fn list_containers(&self, selector: Selector) -> Result<Vec<v1::Container>> {
        let row = |c: &Container| listed_container(container_status(c), c.sandbox.to_string());
        Ok(self.with(|state, _| {
            let sandboxes: Vec<u64> = candidates(state, &selector).map(|(id, _)| *id).collect();
            let inside = state.containers.values().filter(|container| sandboxes.contains(&container.sandbox));
            inside.map(row).filter(|row| matches(&row.labels, &selector)).collect()
        }))
    }

    async fn container_status(&self, id: &str) -> Result<v1::ContainerStatus> {
        self.with(|state, _| state.containers.get(&number(id)).map(container_status))
            .ok_or_else(|| no_such("container", id))
    }

    async fn update_container(&self, _: &str, _: v1::LinuxContainerResources) -> Result<()> {
        Ok(())
    }

    async fn update_sandbox(&self, _: &str, _: v1::LinuxContainerResources) -> Result<()> {
        Ok(())
    }

    async fn reopen_log(&self, _: &str) -> Result<()> {
        Ok(())
    }

    async fn exec_sync(&self, _: &str, _: Vec<String>, _: i64) -> Result<v1::ExecSyncResponse> {
        Ok(v1::ExecSyncResponse::default())
    }

    async fn exec(&self, _: v1::ExecRequest) -> Result<String> {
        Err(no_process())
    }

    async fn attach(&self, _: v1::AttachRequest) -> Result<String> {
        Err(no_process())
    }

    async fn port_forward(&self, _: v1::PortForwardRequest) -> Result<String> {
        Err(no_process())
    }

    async fn container_stats(&self) -> Result<Vec<v1::ContainerStats>> {
        Ok(Vec::new())
    }

    /// Reports a memory usage of zero, so that limits can be lowered.
    async fn sandbox_stats(&self) -> Result<Vec<v1::PodSandboxStats>> {
        let memory =
            || v1::MemoryUsage { usage_bytes: Some(v1::UInt64Value { value: 0 }), ..Default::default() };
        let stats = |sandbox: v1::PodSandbox| v1::PodSandboxStats {
            attributes: Some(v1::PodSandboxAttributes { id: sandbox.id, ..Default::default() }),
            linux: Some(v1::LinuxPodSandboxStats { memory: Some(memory()), ..Default::default() }),
            ..Default::default()
        };
        Ok(self.list_sandboxes(Selector::new()).await?.into_iter().map(stats).collect())
    }

    /// Reports only container stop events, which carry only the pod UID.
    async fn events(&self) -> Result<Events> {
        let next = |machine: Self| async move {
            let uid = machine.wait_for(|state| state.changed.pop_first()).await;
            let metadata = Some(v1::PodSandboxMetadata { uid, ..Default::default() });
            let event = v1::ContainerEventResponse {
                container_event_type: v1::ContainerEventType::ContainerStoppedEvent as i32,
                pod_sandbox_status: Some(v1::PodSandboxStatus { metadata, ..Default::default() }),
                ..Default::default()
            };
            Some((Ok::<_, Error>(event), machine))
        };
        Ok(Box::pin(futures::stream::unfold(self.clone(), next)))
    }

    async fn list_images(&self) -> Result<Vec<v1::Image>> {
        Ok(self.with(|state, _| state.images.iter().map(|name| image(name)).collect()))
    }

    async fn image(&self, name: &str) -> Result<Option<v1::Image>> {
        let name = name.strip_prefix(IMAGE_ID).unwrap_or(name);
        Ok(self.with(|state, _| state.images.contains(name)).then(|| image(name)))
    }

    async fn pull_image(
        &self,
        name: &str,
        _: Option<v1::AuthConfig>,
        _: v1::PodSandboxConfig,
    ) -> Result<String> {
        self.with(|state, _| {
            if state.images.len() >= limits::IMAGES_MAX {
                state.images.pop_first();
            }
            state.images.insert(name.to_owned());
        });
        Ok(image(name).id)
    }

    async fn pull_progress(&self, _: &str) -> Result<Option<PullProgress>> {
        Ok(None)
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        self.with(|state, _| state.images.remove(id.strip_prefix(IMAGE_ID).unwrap_or(id)));
        Ok(())
    }

    async fn image_fs(&self) -> Result<v1::ImageFsInfoResponse> {
        Ok(v1::ImageFsInfoResponse::default())
    }
}

impl Machine {
    /// Waits until `find` returns a value, re-evaluating it after each container exit. The simulated machine
    /// has no background task, so the waiting callers process the scheduled exits.
    async fn wait_for<T>(&self, find: impl Fn(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.0.changed.notified();
            match self.with(|state, _| find(state).ok_or(state.next_exit())) {
                Ok(found) => return found,
                Err(None) => changed.await,
                Err(Some(at)) => tokio::select! {
                    biased;
                    () = changed => {}
                    () = self.0.options.clock.sleep_until(at) => {}
                },
            }
        }
    }
}

/// Prefilters sandboxes by the selector's pod UID without decoding their status.
fn candidates<'a>(state: &'a State, selector: &'a Selector) -> impl Iterator<Item = (&'a u64, &'a Sandbox)> {
    let uid = selector.get(labels::POD_UID);
    state.sandboxes.iter().filter(move |(_, sandbox)| uid.is_none_or(|uid| *uid == sandbox.pod.uid))
}

fn sandbox_status(sandbox: &Sandbox) -> v1::PodSandboxStatus {
    let state = if sandbox.is_ready {
        v1::PodSandboxState::SandboxReady
    } else {
        v1::PodSandboxState::SandboxNotready
    };
    v1::PodSandboxStatus { state: state as i32, ..decode(&sandbox.status) }
}

fn container_status(container: &Container) -> v1::ContainerStatus {
    let mut status: v1::ContainerStatus = decode(&container.status);
    status.started_at = container.started_at.map_or(0, to_nanos);
    let state = match container.exit.filter(|_| container.has_exited) {
        Some((at, code)) => {
            (status.finished_at, status.exit_code) = (to_nanos(at), code);
            status.reason = if code == 0 { "Completed" } else { "Error" }.into();
            v1::ContainerState::ContainerExited
        }
        None if container.is_running() => v1::ContainerState::ContainerRunning,
        None => v1::ContainerState::ContainerCreated,
    };
    status.state = state as i32;
    status
}

fn decode<T: Message + Default>(encoded: &[u8]) -> T {
    T::decode(encoded).expect("the machine encoded this message itself")
}

fn image(name: &str) -> v1::Image {
    // Not root, so that pods with runAsNonRoot start.
    let uid = Some(v1::Int64Value { value: 65_534 });
    let (id, repo_tags) = (format!("{IMAGE_ID}{name}"), vec![name.to_owned()]);
    v1::Image { id, repo_tags, size: limits::IMAGE_BYTES, uid, ..v1::Image::default() }
}

fn no_process() -> Error {
    Error::new(Kind::Unimplemented, "no process runs in a simulated container")
}
