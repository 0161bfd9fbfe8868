//! Starts a container: prepares its image, environment and mounts, creates and starts it, and runs its
//! postStart hook.

use std::{
    collections::HashMap,
    fs,
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use client::error::chain;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    ConfigError, cgroup, dns,
    events::Events,
    hook, hosts,
    kill::Kill,
    plan::Reason,
    qos_cgroups, sandbox,
    security::{self, ImageUser},
};
use crate::{
    budget::Budget,
    cri::{labels, v1},
    device, dra, env,
    gc::log_links::Link,
    host, limits,
    references::PodReferences,
    shared::Shared,
    spec, volume,
};

/// A container start failure, as reported in the container's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// A machine-readable reason, such as `ErrImagePull`.
    pub reason: Reason,
    /// A human-readable message.
    pub message: String,
    /// The missing image that caused the failure. Set only if the container could start without a pull once
    /// the image is on the node.
    pub missing_image: Option<String>,
}

impl Failure {
    pub(super) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), missing_image: None }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::new(Reason::CreateContainerConfigError, chain(&error))
    }
}

/// The target of an ephemeral container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The target container's name.
    pub name: String,
    /// The target container's ID, if it exists.
    pub id: Option<String>,
}

/// The entries of a pod's directory, other than volumes, that containers can write: the termination messages
/// and the hosts file.
pub(crate) const WRITABLE_ENTRIES: [&str; 2] = ["containers", "etc-hosts"];

/// The parameters for starting a container.
pub struct Start {
    /// State shared by all workers.
    pub shared: Arc<Shared>,
    /// The API objects that the pod references.
    pub hold: Arc<PodReferences>,
    /// The container's pod.
    pub pod: Arc<Pod>,
    /// The container name.
    pub name: String,
    /// The sandbox to start the container in.
    pub sandbox_id: String,
    /// How many sandboxes the pod had before this one.
    pub sandbox_attempt: u32,
    /// Whether the sandbox has no container yet.
    pub is_first: bool,
    /// The pod's addresses.
    pub pod_ips: Vec<String>,
    /// The restart count of the new instance.
    pub restarts: u32,
    /// How many times a `RestartAllContainers` rule has restarted the pod so far.
    pub round: u32,
    /// The container whose PID namespace to join.
    pub target: Option<Target>,
    /// Canceled when the pod is stopping.
    pub cancel: CancellationToken,
    /// Canceled when the pod is stopping or the container's image is replaced.
    pub cancel_pull: CancellationToken,
    /// The IDs of the pod's containers that are being stopped after a failed postStart hook.
    pub failed_hooks: Arc<parking_lot::Mutex<Vec<String>>>,
}

impl Target {
    /// Makes an ephemeral container join its target container's PID namespace, unless the pod already shares
    /// one.
    fn share_processes(&self, options: &mut v1::NamespaceOption) -> Result<(), ConfigError> {
        if options.pid == v1::NamespaceMode::Container as i32 {
            let id = self.id.clone();
            options.target_id = id.ok_or_else(|| ConfigError::NoTarget(self.name.clone()))?;
            options.pid = v1::NamespaceMode::Target as i32;
        }
        Ok(())
    }
}

impl Start {
    /// Starts the container and records events.
    pub async fn run(self) -> Result<(), Failure> {
        let events = self.shared.events(&self.pod);
        if self.is_first {
            self.limit_pod();
        }
        let outcome = Box::pin(self.steps(&events)).await;
        self.report_missing_pull_secrets(&events);
        if let Err(failure) = &outcome
            && failure.reason != Reason::Canceled
        {
            let text = match failure.reason {
                reason if reason.is_image_error() => format!("Error: {reason}"),
                _ => format!("Error: {}", failure.message),
            };
            if failure.reason != Reason::PostStartHookError {
                events.container_warning(&self.name, "Failed", text);
            }
        }
        outcome
    }

    /// Limits the cgroups that the runtime created with the sandbox. This runs before the first container starts,
    /// because the agent may have stopped right after creating the sandbox.
    fn limit_pod(&self) {
        let Self { shared, pod, .. } = self;
        if let Err(error) = cgroup::limit_pod(shared, pod, &cgroup::of_pod(shared, pod)) {
            warn!(pod = spec::full_name(pod), %error, "the limits of a pod's cgroup could not be set");
        }
        qos_cgroups::apply(shared);
    }

    async fn steps(&self, events: &Events) -> Result<(), Failure> {
        let spec = spec::container(&self.pod, &self.name);
        let (_, container) =
            spec.ok_or_else(|| Failure::new(Reason::CreateContainerError, "no such container"))?;
        let container = &*container;
        let pulled = self.cancel_pull.run_until_cancelled(self.images(container, events)).await;
        let (image, volumes) = pulled.ok_or_else(cancelled)??;
        // Devices come first, because commands and `subPathExpr` can reference their variables.
        let given = self.cancel.run_until_cancelled(Box::pin(self.devices(container))).await;
        let config = self.config(container, &image, &volumes, given.ok_or_else(cancelled)??).await?;
        // An OCI runtime configuration is JSON and cannot carry other bytes. Refusing to start would break
        // pods whose `envFrom` includes a binary key that they never read.
        if let Some(lossy) = config.envs.iter().find(|one| one.value.contains(char::REPLACEMENT_CHARACTER)) {
            let text = format!(
                "Environment variable {} contains U+FFFD, which replaces bytes that are not valid UTF-8. \
                 Use a volume for binary data.",
                lossy.key
            );
            events.container_warning(&self.name, "InvalidEnvironmentVariableValue", text);
        }
        self.cancel.run_until_cancelled(self.isolate(events)).await;
        if self.cancel.is_cancelled() {
            return Err(cancelled());
        }
        let runtime = &self.shared.runtime;
        let users = self.users()?;
        let sandbox = self.sandbox_config(users);
        let created = runtime.create_container(&self.sandbox_id, config, sandbox).await;
        let id = created.map_err(|e| Failure::new(Reason::CreateContainerError, e.description()))?;
        events.container(&self.name, "Created", "Container created");
        if let Some(link) = Link::new(&id, &self.labels(), self.restarts) {
            self.shared.host.link_log(&self.shared.options, &link);
        }
        runtime
            .start_container(&id)
            .await
            .map_err(|e| Failure::new(Reason::RunContainerError, e.description()))?;
        events.container(&self.name, "Started", "Container started");
        self.post_start(container, &id, events).await
    }

    /// Returns the part of the container's configuration that device plugins and ResourceClaims provide.
    async fn devices(&self, container: &Container) -> Result<v1::ContainerConfig, ConfigError> {
        let mut config = v1::ContainerConfig::default();
        device::allocate::add_devices(&self.shared, &self.pod, &self.name, &mut config).await?;
        let claims = self.shared.dra.claims(spec::uid(&self.pod));
        let names =
            dra::claim::devices(&self.pod, container, &claims)?.into_iter().flat_map(|used| &used.device.cdi);
        config.cdi_devices.extend(names.map(|name| v1::CdiDevice { name: name.clone() }));
        Ok(config)
    }

    /// Waits until the pod's network policies are enforced, before any container runs (invariant N3).
    async fn isolate(&self, events: &Events) {
        let Some(isolate) = self.shared.isolate.as_ref().filter(|_| !spec::host_network(&self.pod)) else {
            return;
        };
        while !isolate(Arc::clone(&self.pod), self.pod_ips.clone()).await {
            let text = "Waiting for the pod's network policies to be enforced".to_owned();
            events.container_warning(&self.name, "NetworkNotReady", text);
            tokio::time::sleep(limits::ISOLATION_RECHECK).await;
        }
    }

    async fn post_start(&self, container: &Container, id: &str, events: &Events) -> Result<(), Failure> {
        let Some(hook) = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref()) else {
            return Ok(());
        };
        let pod_ip = self.pod_ips.first().map_or("", String::as_str);
        let target = hook::Target {
            runtime: &*self.shared.runtime,
            container,
            container_id: id,
            pod_ip,
            events: Some(events),
        };
        let done = self.cancel.run_until_cancelled(self.shared.host.hook(&target, hook)).await;
        match done {
            None => Err(cancelled()),
            Some(Ok(())) => Ok(()),
            Some(Err(why)) => {
                events.container_warning(&self.name, "FailedPostStartHook", "PostStartHook failed");
                self.failed_hooks.lock().push(id.to_owned());
                let kill = Kill {
                    shared: Arc::clone(&self.shared),
                    pod: Arc::clone(&self.pod),
                    id: id.to_owned(),
                    name: self.name.clone(),
                    grace_s: spec::grace_s(&self.pod),
                    message: "FailedPostStartHook".to_owned(),
                    pod_ip: pod_ip.to_owned(),
                    first: true,
                    waits_for: Vec::new(),
                };
                // If the stop fails, the pod worker sees that the container is still running and handles it
                // in its next plan.
                let stopped = Box::pin(kill.run()).await;
                self.failed_hooks.lock().retain(|other| other != id);
                let more = stopped.err().map(|e| format!("; {}", e.message)).unwrap_or_default();
                Err(Failure::new(Reason::PostStartHookError, format!("PostStartHook failed: {why}{more}")))
            }
        }
    }

    async fn config(
        &self,
        container: &Container,
        image: &v1::Image,
        volumes: &volume::mounts::Images,
        given: v1::ContainerConfig,
    ) -> Result<v1::ContainerConfig, ConfigError> {
        self.hold.wait_synced().await;
        self.services_synced().await?;
        let mut variables = self.variables(container)?;
        add_missing(&mut variables, given.envs.into_iter().map(|one| (one.key, one.value)), |one| &one.0);
        let user = ImageUser::of(image);
        let users = self.users()?;
        let mut security =
            security::container(&self.pod, container, &user, users.clone(), &self.shared.options)?;
        let granted = self.shared.host.volume_groups(&self.shared.options, &self.pod);
        security::add_groups(&mut security.supplemental_groups, granted.map_err(ConfigError::VolumeGroups)?);
        if let (Some(target), Some(options)) = (&self.target, &mut security.namespace_options) {
            target.share_processes(options)?;
        }
        let (mut mounts, mut devices) =
            self.shared.host.prepare_container(self, container, &variables, volumes)?;
        add_missing(&mut mounts, given.mounts, |mount| &mount.container_path);
        if let Some(users) = users {
            // Use ID-mapped mounts, so that files keep their numeric owners inside the user namespace.
            for mount in &mut mounts {
                (mount.uid_mappings, mount.gid_mappings) = (users.uids.clone(), users.gids.clone());
            }
        }
        let mut annotations = given.annotations;
        annotations.extend(self.annotations(container, volumes));
        if mounts.iter().any(|mount| mount.recursive_read_only)
            && !self.supports_recursive_mounts().await.map_err(ConfigError::Features)?
        {
            volume::mounts::without_recursion(container, &mut mounts)?;
            annotations.insert(labels::PLAIN_READ_ONLY.to_owned(), "true".to_owned());
        }
        add_missing(&mut devices, given.devices, |device| &device.container_path);
        let budget = Budget::of_container("the command and its arguments", &self.pod);
        let known = env::by_name(&variables);
        let expand = |list: &Option<Vec<String>>| {
            let expand = |text: &String| env::expand::expand(text, |name| known.get(name).copied(), &budget);
            list.iter().flatten().map(expand).collect::<Result<Vec<_>, _>>()
        };
        Ok(v1::ContainerConfig {
            metadata: Some(v1::ContainerMetadata { name: self.name.clone(), attempt: self.restarts }),
            image: Some(image_spec(image, container.image.as_deref().unwrap_or(""))),
            command: expand(&container.command)?,
            args: expand(&container.args)?,
            working_dir: container.working_dir.clone().unwrap_or_default(),
            labels: self.labels(),
            annotations,
            log_path: log_path(&self.name, self.restarts),
            stdin: container.stdin.unwrap_or(false),
            stdin_once: container.stdin_once.unwrap_or(false),
            tty: container.tty.unwrap_or(false),
            linux: Some(v1::LinuxContainerConfig {
                resources: Some(cgroup::of_container(&self.shared, &self.pod, container)),
                security_context: Some(security),
            }),
            envs: variables.into_iter().map(|(key, value)| v1::KeyValue { key, value }).collect(),
            mounts,
            devices,
            cdi_devices: given.cdi_devices,
            ..v1::ContainerConfig::default()
        })
    }

    async fn supports_recursive_mounts(&self) -> crate::cri::Result<bool> {
        let name = self.shared.runtime.sandbox_status(&self.sandbox_id).await?.runtime_handler;
        let handler = self.shared.runtime.handlers().await?.into_iter().find(|handler| handler.name == name);
        Ok(handler
            .and_then(|handler| handler.features)
            .is_some_and(|features| features.recursive_read_only_mounts))
    }

    /// Waits for the initial list of Services, without which in-cluster clients cannot find the API server. A
    /// static pod does not wait, because it may be the API server.
    async fn services_synced(&self) -> Result<(), env::Error> {
        if spec::is_static(&self.pod) {
            return Ok(());
        }
        let synced = tokio::time::timeout(limits::REFERENCE_TIMEOUT, self.shared.services.wait_synced());
        synced.await.map_err(|_| env::Error::ServicesNotSynced)
    }

    fn variables(&self, container: &Container) -> Result<Vec<(String, String)>, env::Error> {
        let allocatable = self.shared.allocatable();
        let host_ips = self.shared.host_ips();
        let facts = env::Facts {
            pod: &self.pod,
            pod_ips: &self.pod_ips,
            host_ips: &host_ips,
            allocatable: &allocatable,
        };
        let links = spec::of(&self.pod).enable_service_links.unwrap_or(true);
        let known = env::services::visible(&self.shared.services, spec::namespace(&self.pod), links);
        let budget = Budget::of_container("the service variables (see enableServiceLinks)", &self.pod);
        let services = env::services::variables(
            spec::namespace(&self.pod),
            links,
            known.iter().map(AsRef::as_ref),
            &budget,
        )?;
        let pod_dir = self.shared.options.pod_dir(spec::uid(&self.pod));
        let read = |volume: &_, path: &str| env::file::read(&volume::path(&pod_dir, volume), path);
        env::of(&facts, container, services, &*self.hold, &read)
    }

    /// Creates a container's files on the host and returns its mounts.
    pub(crate) fn mounts(
        &self,
        container: &Container,
        variables: &[(String, String)],
        images: &volume::mounts::Images,
    ) -> Result<Vec<v1::Mount>, ConfigError> {
        let pod_dir = self.shared.options.pod_dir(spec::uid(&self.pod));
        let mut mounts =
            volume::mounts::of(&self.pod, container, &pod_dir, variables, images, &*self.shared.kernel)?;
        let taken = |mounts: &[v1::Mount], path: &str| mounts.iter().any(|m| m.container_path == path);
        if !taken(&mounts, "/etc/hosts") {
            let path = self.hosts_file(&pod_dir).map_err(ConfigError::HostsFile)?;
            mounts.push(file_mount("/etc/hosts", &path));
        }
        let message_path = volume::mounts::absolute(&termination_path(container));
        if !taken(&mounts, &message_path) {
            let path = termination_file(&pod_dir, &self.name, self.restarts);
            // The file must be writable by any container user.
            write_mounted_file(&path, "", 0o666).map_err(ConfigError::TerminationFile)?;
            mounts.push(file_mount(&message_path, &path));
        }
        Ok(mounts)
    }

    fn hosts_file(&self, pod_dir: &Path) -> io::Result<PathBuf> {
        let path = pod_dir.join("etc-hosts");
        let host = match spec::host_network(&self.pod) {
            true => host::read_system_file(Path::new("/etc/hosts"))?,
            false => String::new(),
        };
        let text = hosts::file(&self.pod, &self.pod_ips, &self.shared.options.cluster_domain, &host);
        write_mounted_file(&path, &text, 0o644)?;
        Ok(path)
    }

    fn labels(&self) -> HashMap<String, String> {
        let mut own = sandbox::identity_labels(&self.pod);
        own.insert(labels::CONTAINER_NAME.to_owned(), self.name.clone());
        own
    }

    fn annotations(&self, container: &Container, images: &volume::mounts::Images) -> HashMap<String, String> {
        let policy = container.termination_message_policy.clone().unwrap_or_else(|| "File".into());
        let pre_stop = container.lifecycle.as_ref().and_then(|hooks| hooks.pre_stop.as_ref());
        let ports = container.ports.as_ref().filter(|ports| !ports.is_empty());
        [
            (labels::HASH, spec::hash(container)),
            (labels::RESTART_COUNT, self.restarts.to_string()),
            (labels::ROUND, self.round.to_string()),
            (labels::TERMINATION_PATH, termination_path(container)),
            (labels::TERMINATION_POLICY, policy),
            (labels::GRACE, spec::grace_s(&self.pod).to_string()),
            (labels::VOLUME_IMAGES, images.values().map(|i| i.image.as_str()).collect::<Vec<_>>().join(",")),
            (labels::RESOURCES, json!(container.resources.clone().unwrap_or_default()).to_string()),
        ]
        .into_iter()
        .chain(pre_stop.map(|hook| (labels::PRE_STOP, json!(hook).to_string())))
        .chain(ports.map(|ports| (labels::PORTS, json!(ports).to_string())))
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
    }

    pub(super) fn sandbox_config(&self, users: Option<v1::UserNamespace>) -> v1::PodSandboxConfig {
        // Pass an empty `resolv.conf`, because the runtime uses the DNS configuration of the existing
        // sandbox.
        let (dns, _) = dns::of(&self.pod, &self.shared.options, "");
        sandbox::config(&self.pod, &self.shared.options, self.sandbox_attempt, dns, users)
    }

    fn users(&self) -> Result<Option<v1::UserNamespace>, ConfigError> {
        self.shared.host.user_namespace(&self.shared.options, &self.pod).map_err(ConfigError::UserNamespace)
    }
}

pub(super) fn cancelled() -> Failure {
    Failure::new(Reason::Canceled, "the pod is being stopped")
}

/// Appends a device plugin's settings, except those that the container has itself.
fn add_missing<T>(own: &mut Vec<T>, given: impl IntoIterator<Item = T>, key: impl Fn(&T) -> &String) {
    for item in given {
        if !own.iter().any(|known| key(known) == key(&item)) {
            own.push(item);
        }
    }
}

pub(super) fn image_spec(image: &v1::Image, requested: &str) -> v1::ImageSpec {
    let reference = if image.id.is_empty() { requested } else { &image.id };
    v1::ImageSpec {
        image: reference.to_owned(),
        user_specified_image: requested.to_owned(),
        ..v1::ImageSpec::default()
    }
}

/// Returns a container instance's log path, relative to the pod's log directory.
pub fn log_path(name: &str, restarts: u32) -> String {
    format!("{name}/{restarts}.log")
}

/// Returns the host path of a container instance's termination message file.
pub fn termination_file(pod_dir: &Path, name: &str, restarts: u32) -> PathBuf {
    pod_dir.join("containers").join(name).join(restarts.to_string())
}

fn termination_path(container: &Container) -> String {
    container
        .termination_message_path
        .clone()
        .filter(|p| !p.is_empty())
        .unwrap_or_else(|| "/dev/termination-log".into())
}

/// Returns the options for opening a file that is mounted in a container. The container can hold an `fcntl`
/// lease on it, for which a blocking open waits 45 seconds.
pub(super) fn mounted_file_options() -> fs::OpenOptions {
    let mut options = fs::File::options();
    options.custom_flags(nix::libc::O_NONBLOCK);
    options
}

fn write_mounted_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut file = mounted_file_options().write(true).create(true).truncate(true).open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_permissions(fs::Permissions::from_mode(mode))
}

fn file_mount(container_path: &str, host: &Path) -> v1::Mount {
    v1::Mount {
        container_path: container_path.to_owned(),
        host_path: host.to_string_lossy().into_owned(),
        selinux_relabel: true,
        ..v1::Mount::default()
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn opening_a_mounted_file_never_waits() {
        // A FIFO blocks an open as a lease does, but sends no signal to this process.
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etc-hosts");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        write_mounted_file(&path, "", 0o644).unwrap_err();
        mounted_file_options().read(true).open(&path).unwrap();
    }

    #[test]
    fn settings_of_the_container_override_those_of_a_device_plugin() {
        let pair = |name: &str, value: u8| (name.to_owned(), value);
        let mut own = vec![pair("A", 1)];
        add_missing(&mut own, [pair("A", 2), pair("B", 2)], |one| &one.0);
        assert_eq!(own, [pair("A", 1), pair("B", 2)]);
    }
}
