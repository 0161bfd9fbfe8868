//! An in-memory runtime for tests. It follows the CRI contract but needs no root access, images or processes.
//!
//! Containers run until a test calls [`Fake::exit`], or exit immediately if scripted with
//! [`Fake::script_exit`]. A stopped container exits with 137, as if it had ignored its stop signal.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::{Error, Events, Kind, PullProgress, Result, Runtime, Selector, v1};
use crate::sys::{Clock, clock::to_nanos};

/// Maximum events buffered for a slow subscriber.
const EVENTS_MAX: usize = 1_024;

/// The in-memory runtime.
pub struct Fake {
    clock: Clock,
    state: Mutex<State>,
    events: broadcast::Sender<v1::ContainerEventResponse>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    sandboxes: BTreeMap<String, Sandbox>,
    containers: BTreeMap<String, v1::ContainerStatus>,
    owners: BTreeMap<String, String>,
    configs: BTreeMap<String, v1::ContainerConfig>,
    images: BTreeSet<String>,
    registry: BTreeSet<String>,
    /// Total and elapsed seconds of each scripted slow pull.
    slow_pulls: BTreeMap<String, (u64, u64)>,
    sandbox_status_delay: Option<Duration>,
    pod_memory_bytes: Option<u64>,
    exits: BTreeMap<String, VecDeque<i32>>,
    execs: BTreeMap<String, i32>,
    refuse: BTreeMap<&'static str, (u32, Error)>,
    calls: Vec<String>,
    hook: Option<Hook>,
}

impl State {
    fn check_refusal(&mut self, key: &str) -> Result<()> {
        if let Some((times, error)) = self.refuse.get_mut(key)
            && *times > 0
        {
            *times -= 1;
            return Err(error.clone());
        }
        Ok(())
    }
}

type Hook = Box<dyn Fn(&str) + Send>;

#[derive(Clone)]
struct Sandbox {
    status: v1::PodSandboxStatus,
    config: v1::PodSandboxConfig,
}

impl Fake {
    /// An empty runtime in which every image of `registry` can be pulled.
    pub fn new(clock: Clock, registry: &[&str]) -> Self {
        let registry = registry.iter().map(|name| (*name).to_owned()).collect();
        let state = Mutex::new(State { registry, ..State::default() });
        Self { clock, state, events: broadcast::channel(EVENTS_MAX).0 }
    }

    /// Makes the named running container exit with `code`.
    pub fn exit(&self, container: &str, code: i32) {
        let id = {
            let state = self.state.lock();
            let running = state.containers.values().find(|c| name_of(c) == container && is_running(c));
            running.map(|c| c.id.clone())
        };
        if let Some(id) = id {
            self.end(&id, code);
        }
    }

    /// Makes the next starts of the named container exit immediately with these codes, in order.
    pub fn script_exit(&self, container: &str, codes: &[i32]) {
        self.state.lock().exits.entry(container.to_owned()).or_default().extend(codes);
    }

    /// Adds an image to the node without a pull.
    pub fn import(&self, image: &str) {
        self.state.lock().images.insert(image.to_owned());
    }

    /// Makes the next pull of `image` take `seconds`, at 1 MiB per second.
    pub fn script_slow_pull(&self, image: &str, seconds: u64) {
        self.state.lock().slow_pulls.insert(image.to_owned(), (seconds, 0));
    }

    /// Makes the next call of `sandbox_status` take this long.
    pub fn script_slow_sandbox_status(&self, delay: Duration) {
        self.state.lock().sandbox_status_delay = Some(delay);
    }

    /// Sets the memory usage of every sandbox.
    pub fn script_pod_memory(&self, bytes: u64) {
        self.state.lock().pod_memory_bytes = Some(bytes);
    }

    /// Sets the exit code of `exec_sync` in the named container.
    pub fn script_exec(&self, container: &str, code: i32) {
        self.state.lock().execs.insert(container.to_owned(), code);
    }

    /// Makes the next `times` invocations of `call` fail. `call` is a name, or an entry of `calls`.
    pub fn refuse(&self, call: &'static str, times: u32, error: Error) {
        self.state.lock().refuse.insert(call, (times, error));
    }

    /// Calls `hook` with the name of each mutating call, before the call takes effect.
    pub fn before_each_change(&self, hook: impl Fn(&str) + Send + 'static) {
        self.state.lock().hook = Some(Box::new(hook));
    }

    /// Returns the mutating calls so far, each with the name of its target.
    pub fn calls(&self) -> Vec<String> {
        self.state.lock().calls.clone()
    }

    /// Returns the configuration of the newest container with this name.
    pub fn config(&self, container: &str) -> Option<v1::ContainerConfig> {
        let state = self.state.lock();
        let newest =
            state.containers.values().filter(|c| name_of(c) == container).max_by_key(|c| c.created_at)?;
        state.configs.get(&newest.id).cloned()
    }

    /// The configuration of the newest sandbox.
    pub fn sandbox_config(&self) -> Option<v1::PodSandboxConfig> {
        let state = self.state.lock();
        state.sandboxes.values().max_by_key(|s| s.status.created_at).map(|s| s.config.clone())
    }

    /// Names of the running containers.
    pub fn running(&self) -> Vec<String> {
        self.state
            .lock()
            .containers
            .values()
            .filter(|c| is_running(c))
            .map(|c| name_of(c).to_owned())
            .collect()
    }

    /// Returns the number of sandboxes and containers, including stopped ones.
    pub fn counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.sandboxes.len(), state.containers.len())
    }

    fn begin(&self, call: &'static str, subject: &str) -> Result<()> {
        let mut state = self.state.lock();
        if let Some(hook) = &state.hook {
            hook(call);
        }
        let line = format!("{call} {subject}");
        state.calls.push(line.clone());
        let key = if state.refuse.contains_key(line.as_str()) { line.as_str() } else { call };
        state.check_refusal(key)
    }

    fn container_name(&self, id: &str) -> Result<String> {
        let state = self.state.lock();
        state.containers.get(id).map(|c| name_of(c).to_owned()).ok_or_else(|| no_such("container", id))
    }

    fn end(&self, id: &str, code: i32) {
        self.end_because(id, code, if code == 0 { "Completed" } else { "Error" }, "");
    }

    fn end_because(&self, id: &str, code: i32, reason: &str, message: &str) {
        let now = to_nanos(self.clock.now());
        let mut state = self.state.lock();
        let Some(container) = state.containers.get_mut(id) else { return };
        if container.state == v1::ContainerState::ContainerExited as i32 {
            return;
        }
        container.state = v1::ContainerState::ContainerExited as i32;
        container.exit_code = code;
        container.finished_at = now;
        (container.reason, container.message) = (reason.to_owned(), message.to_owned());
        self.announce(&state, id, v1::ContainerEventType::ContainerStoppedEvent);
    }

    /// Broadcasts a container event to any subscribers.
    fn announce(&self, state: &State, id: &str, kind: v1::ContainerEventType) {
        let sandbox = state.owners.get(id).and_then(|owner| state.sandboxes.get(owner));
        let _ = self.events.send(v1::ContainerEventResponse {
            container_id: id.into(),
            container_event_type: kind as i32,
            created_at: to_nanos(self.clock.now()),
            pod_sandbox_status: sandbox.map(|s| s.status.clone()),
            containers_statuses: Vec::new(),
        });
    }
}

fn name_of(container: &v1::ContainerStatus) -> &str {
    container.metadata.as_ref().map_or("", |m| &m.name)
}

fn is_running(container: &v1::ContainerStatus) -> bool {
    container.state == v1::ContainerState::ContainerRunning as i32
}

/// Whether labels match a selector.
pub fn matches(labels: &std::collections::HashMap<String, String>, selector: &Selector) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// The error for a sandbox or container that does not exist.
pub fn no_such(what: &str, id: &str) -> Error {
    Error::new(Kind::NotFound, format!("{what} {id:?} not found"))
}

/// Converts a sandbox status to a list entry.
pub fn listed_sandbox(status: v1::PodSandboxStatus) -> v1::PodSandbox {
    let v1::PodSandboxStatus { id, metadata, state, created_at, labels, annotations, .. } = status;
    v1::PodSandbox { id, metadata, state, created_at, labels, annotations, runtime_handler: String::new() }
}

/// Converts a container status to a list entry.
pub fn listed_container(status: v1::ContainerStatus, pod_sandbox_id: String) -> v1::Container {
    v1::Container {
        id: status.id,
        pod_sandbox_id,
        metadata: status.metadata,
        image: status.image,
        image_ref: status.image_ref,
        state: status.state,
        created_at: status.created_at,
        labels: status.labels,
        annotations: status.annotations,
        image_id: status.image_id,
    }
}

fn image_of(name: &str) -> v1::Image {
    v1::Image {
        id: format!("sha256:{name}"),
        repo_tags: vec![name.to_owned()],
        size: 1_000,
        ..v1::Image::default()
    }
}

#[async_trait]
impl Runtime for Fake {
    async fn version(&self) -> Result<v1::VersionResponse> {
        Ok(v1::VersionResponse {
            version: "0.1.0".into(),
            runtime_name: "fake".into(),
            runtime_version: "1.0".into(),
            runtime_api_version: "v1".into(),
        })
    }

    async fn status(&self) -> Result<v1::RuntimeStatus> {
        let condition =
            |kind: &str| v1::RuntimeCondition { r#type: kind.into(), status: true, ..Default::default() };
        Ok(v1::RuntimeStatus { conditions: vec![condition("RuntimeReady"), condition("NetworkReady")] })
    }

    async fn handlers(&self) -> Result<Vec<v1::RuntimeHandler>> {
        let features = v1::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: true };
        Ok(vec![v1::RuntimeHandler { name: String::new(), features: Some(features) }])
    }

    async fn update_pod_cidr(&self, _cidr: &str) -> Result<()> {
        Ok(())
    }

    async fn run_sandbox(&self, config: v1::PodSandboxConfig, _handler: &str) -> Result<String> {
        let name = config.metadata.as_ref().map(|m| m.name.clone()).unwrap_or_default();
        self.begin("run_sandbox", &name)?;
        let created_at = to_nanos(self.clock.now());
        let mut state = self.state.lock();
        state.next_id += 1;
        let id = format!("sandbox-{:04}", state.next_id);
        let ip = format!("10.0.0.{}", state.next_id % 250 + 1);
        let status = v1::PodSandboxStatus {
            id: id.clone(),
            metadata: config.metadata.clone(),
            state: v1::PodSandboxState::SandboxReady as i32,
            created_at,
            network: Some(v1::PodSandboxNetworkStatus { ip, additional_ips: Vec::new() }),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            ..v1::PodSandboxStatus::default()
        };
        state.sandboxes.insert(id.clone(), Sandbox { status, config });
        Ok(id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        self.begin("stop_sandbox", id)?;
        let inside: Vec<String> = {
            let mut state = self.state.lock();
            if let Some(sandbox) = state.sandboxes.get_mut(id) {
                sandbox.status.state = v1::PodSandboxState::SandboxNotready as i32;
            }
            state.owners.iter().filter(|(_, owner)| *owner == id).map(|(c, _)| c.clone()).collect()
        };
        for container in inside {
            self.end(&container, 137);
        }
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        self.stop_sandbox(id).await?;
        self.begin("remove_sandbox", id)?;
        let mut state = self.state.lock();
        state.sandboxes.remove(id);
        let inside: Vec<String> =
            state.owners.iter().filter(|(_, owner)| *owner == id).map(|(c, _)| c.clone()).collect();
        for container in inside {
            state.containers.remove(&container);
            state.owners.remove(&container);
        }
        Ok(())
    }

    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus> {
        let delay = self.state.lock().sandbox_status_delay.take();
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let state = self.state.lock();
        state.sandboxes.get(id).map(|s| s.status.clone()).ok_or_else(|| no_such("sandbox", id))
    }

    async fn list_sandboxes(&self, selector: Selector) -> Result<Vec<v1::PodSandbox>> {
        let mut state = self.state.lock();
        state.check_refusal("list_sandboxes")?;
        let chosen = state.sandboxes.values().filter(|s| matches(&s.status.labels, &selector));
        Ok(chosen.map(|s| listed_sandbox(s.status.clone())).collect())
    }

    async fn create_container(
        &self,
        sandbox_id: &str,
        config: v1::ContainerConfig,
        _sandbox: v1::PodSandboxConfig,
    ) -> Result<String> {
        let name = config.metadata.as_ref().map(|m| m.name.clone()).unwrap_or_default();
        self.begin("create_container", &name)?;
        let created_at = to_nanos(self.clock.now());
        let mut state = self.state.lock();
        let ready = state.sandboxes.get(sandbox_id).map(|s| s.status.state);
        if ready != Some(v1::PodSandboxState::SandboxReady as i32) {
            return Err(no_such("sandbox", sandbox_id));
        }
        state.next_id += 1;
        let id = format!("container-{:04}", state.next_id);
        let image = config.image.clone();
        let container = v1::ContainerStatus {
            id: id.clone(),
            metadata: config.metadata.clone(),
            state: v1::ContainerState::ContainerCreated as i32,
            created_at,
            image_ref: image.as_ref().map(|i| i.image.clone()).unwrap_or_default(),
            image_id: image.as_ref().map(|i| i.image.clone()).unwrap_or_default(),
            image,
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            ..v1::ContainerStatus::default()
        };
        state.containers.insert(id.clone(), container);
        state.owners.insert(id.clone(), sandbox_id.to_owned());
        state.configs.insert(id.clone(), config);
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let now = to_nanos(self.clock.now());
        let name = self.container_name(id)?;
        let scripted = self.state.lock().exits.get_mut(&name).and_then(VecDeque::pop_front);
        if let Err(error) = self.begin("start_container", &name) {
            if error.kind != Kind::Timeout {
                self.end_because(id, 128, "StartError", error.description());
            }
            return Err(error);
        }
        {
            let mut state = self.state.lock();
            let container = state.containers.get_mut(id).ok_or_else(|| no_such("container", id))?;
            container.state = v1::ContainerState::ContainerRunning as i32;
            container.started_at = now;
            self.announce(&state, id, v1::ContainerEventType::ContainerStartedEvent);
        }
        if let Some(code) = scripted {
            self.end(id, code);
        }
        Ok(())
    }

    async fn stop_container(&self, id: &str, grace_s: i64) -> Result<()> {
        let name = self.container_name(id).unwrap_or_default();
        self.begin("stop_container", &format!("{name} {grace_s}"))?;
        self.end(id, 137);
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        let name = self.container_name(id).unwrap_or_default();
        self.begin("remove_container", &name)?;
        self.end(id, 137);
        let mut state = self.state.lock();
        state.containers.remove(id);
        state.owners.remove(id);
        Ok(())
    }

    async fn list_containers(&self, selector: Selector) -> Result<Vec<v1::Container>> {
        let state = self.state.lock();
        let chosen = state.containers.values().filter(|c| matches(&c.labels, &selector));
        let owner = |id: &str| state.owners.get(id).cloned().unwrap_or_default();
        Ok(chosen.map(|c| listed_container(c.clone(), owner(&c.id))).collect())
    }

    async fn container_status(&self, id: &str) -> Result<v1::ContainerStatus> {
        self.state.lock().containers.get(id).cloned().ok_or_else(|| no_such("container", id))
    }

    async fn update_container(&self, id: &str, limits: v1::LinuxContainerResources) -> Result<()> {
        let name = self.container_name(id)?;
        let (quota, memory) = (limits.cpu_quota, limits.memory_limit_in_bytes);
        self.begin("update_container", &format!("{name} {quota} {memory}"))
    }

    async fn update_sandbox(&self, _id: &str, limits: v1::LinuxContainerResources) -> Result<()> {
        self.begin("update_sandbox", &format!("{} {}", limits.cpu_quota, limits.memory_limit_in_bytes))
    }

    async fn reopen_log(&self, id: &str) -> Result<()> {
        self.begin("reopen_log", id)
    }

    async fn exec_sync(
        &self,
        id: &str,
        command: Vec<String>,
        _timeout_s: i64,
    ) -> Result<v1::ExecSyncResponse> {
        let name = self.container_name(id)?;
        self.begin("exec_sync", &format!("{name} {}", command.join(" ")))?;
        let exit_code = self.state.lock().execs.get(&name).copied().unwrap_or(0);
        Ok(v1::ExecSyncResponse { exit_code, ..v1::ExecSyncResponse::default() })
    }

    async fn exec(&self, request: v1::ExecRequest) -> Result<String> {
        Err(Error::new(Kind::Unimplemented, format!("exec in {}", request.container_id)))
    }

    async fn attach(&self, request: v1::AttachRequest) -> Result<String> {
        Err(Error::new(Kind::Unimplemented, format!("attach to {}", request.container_id)))
    }

    async fn port_forward(&self, request: v1::PortForwardRequest) -> Result<String> {
        Err(Error::new(Kind::Unimplemented, format!("forward to {}", request.pod_sandbox_id)))
    }

    async fn container_stats(&self) -> Result<Vec<v1::ContainerStats>> {
        Ok(Vec::new())
    }

    async fn sandbox_stats(&self) -> Result<Vec<v1::PodSandboxStats>> {
        let state = self.state.lock();
        let Some(value) = state.pod_memory_bytes else { return Ok(Vec::new()) };
        let memory =
            || v1::MemoryUsage { usage_bytes: Some(v1::UInt64Value { value }), ..Default::default() };
        let stats = |id: &String| v1::PodSandboxStats {
            attributes: Some(v1::PodSandboxAttributes { id: id.clone(), ..Default::default() }),
            linux: Some(v1::LinuxPodSandboxStats { memory: Some(memory()), ..Default::default() }),
            ..Default::default()
        };
        Ok(state.sandboxes.keys().map(stats).collect())
    }

    async fn events(&self) -> Result<Events> {
        let stream = tokio_stream::wrappers::BroadcastStream::new(self.events.subscribe());
        let missed = |e| Error::new(Kind::Failed, format!("events missed: {e}"));
        Ok(Box::pin(futures::StreamExt::map(stream, move |item| item.map_err(missed))))
    }

    async fn list_images(&self) -> Result<Vec<v1::Image>> {
        Ok(self.state.lock().images.iter().map(|name| image_of(name)).collect())
    }

    async fn image(&self, name: &str) -> Result<Option<v1::Image>> {
        Ok(self.state.lock().images.get(name.trim_start_matches("sha256:")).map(|name| image_of(name)))
    }

    async fn pull_image(
        &self,
        name: &str,
        _auth: Option<v1::AuthConfig>,
        _sandbox: v1::PodSandboxConfig,
    ) -> Result<String> {
        self.begin("pull_image", name)?;
        let seconds = self.state.lock().slow_pulls.get(name).map_or(0, |(seconds, _)| *seconds);
        for over in 1..=seconds {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            self.state.lock().slow_pulls.insert(name.to_owned(), (seconds, over));
        }
        self.state.lock().slow_pulls.remove(name);
        let mut state = self.state.lock();
        if !state.registry.contains(name) {
            return Err(Error::new(Kind::NotFound, format!("image {name:?} not found")));
        }
        state.images.insert(name.to_owned());
        Ok(image_of(name).id)
    }

    async fn pull_progress(&self, name: &str) -> Result<Option<PullProgress>> {
        let known = self.state.lock().slow_pulls.get(name).copied();
        Ok(known
            .map(|(seconds, over)| PullProgress { downloaded_bytes: over << 20, total_bytes: seconds << 20 }))
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        self.begin("remove_image", id)?;
        self.state.lock().images.retain(|name| image_of(name).id != id);
        Ok(())
    }

    async fn image_fs(&self) -> Result<v1::ImageFsInfoResponse> {
        Ok(v1::ImageFsInfoResponse::default())
    }
}
