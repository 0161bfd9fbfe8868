//! Creates, starts, stops and removes containers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto::cri::{ContainerConfig, ContainerEventType, LinuxContainerResources, Mount, NamespaceMode};
use tokio::sync::{OnceCell, watch};

use super::record::{self, ContainerRecord};
use super::sandbox::Sandbox;
use super::stats::{CpuRate, Walk};
use super::{Runtime, blocking, by_id, new_id, now_ns};
use crate::cdi;
use crate::error::{Error, Result};
use crate::image::Image;
use crate::image::store::Lease;
use crate::limits::{
    EXEC_SYNC_OUTPUT_BYTES_MAX, IMAGE_VOLUMES_MAX, KILL_TIMEOUT, LAYER_BYTES_ALWAYS, PATH_BYTES_MAX,
};
use crate::lsm::relabel::relabel;
use crate::lsm::selinux::Label;
use crate::shim::protocol::{AnonymousVolumes, Create, Exec, Kind, Phase, Request, State, receive_frame};
use crate::spec::user::Accounts;
use crate::spec::{self};
use crate::sys::files;
use crate::sys::mounts::{IdmappedVolume, ImageVolume, Overlay};

/// A container.
#[derive(Debug)]
pub struct Container {
    pub id: String,
    pub sandbox: String,
    pub config: ContainerConfig,
    pub record: ContainerRecord,
    pub directory: PathBuf,
    /// The state last reported by the shim, or `None` if unknown.
    pub state: watch::Sender<Option<State>>,
    /// The current resource limits, if they were updated after creation.
    pub resources: Mutex<Option<LinuxContainerResources>>,
    pub cpu_rate: CpuRate,
    /// The cached disk usage of the writable layer. Lock only on blocking threads.
    pub last_walk: Mutex<Option<Walk>>,
    /// Set once the stop signal has been sent.
    stop_signaled: OnceCell<()>,
    /// Protects the container's layers from an image removal that listed the containers before it existed.
    leases: Vec<Arc<Lease>>,
}

impl Container {
    /// Returns the PID of the init process. Fails if the container has exited.
    pub fn pid(&self) -> Result<i32> {
        let state = self.state.borrow();
        let running = state.as_ref().filter(|state| state.phase != Phase::Exited);
        running
            .map(|state| state.pid)
            .ok_or_else(|| Error::State(format!("container {} is not running", self.id)))
    }

    /// Returns the unique name, built from the container name, sandbox ID and attempt.
    pub fn name(&self) -> String {
        container_name(&self.config, &self.sandbox)
    }

    /// Applies a state reported by the shim. Returns whether the state changed.
    pub fn apply_state(&self, state: State) -> bool {
        self.state.send_if_modified(|known| {
            // States arrive both over the shim connection and from the state file, possibly out of order.
            let has_changed =
                known.as_ref().is_none_or(|known| *known != state && known.phase <= state.phase);
            if has_changed {
                *known = Some(state);
            }
            has_changed
        })
    }

    /// Returns the current resource limits.
    fn limits(&self) -> LinuxContainerResources {
        let first = || self.config.linux.as_ref()?.resources.clone();
        self.resources.lock().clone().or_else(first).unwrap_or_default()
    }

    fn phase(&self) -> Option<Phase> {
        self.state.borrow().as_ref().map(|state| state.phase)
    }

    /// Fails unless the container has started and not exited.
    pub fn check_running(&self) -> Result<()> {
        if self.phase() != Some(Phase::Running) {
            return Err(Error::State(format!("container {} is not running", self.id)));
        }
        Ok(())
    }

    /// Awaits `send` unless the stop signal was already sent, even by an earlier runtime. Many applications
    /// abort their graceful shutdown on a second signal.
    async fn signal_once(&self, send: impl Future<Output = Result<()>>) -> Result<()> {
        let marker = self.directory.join("stop-signaled");
        let first = async {
            if !marker.exists() {
                send.await?;
                // A full disk must not prevent the stop.
                let _ = std::fs::write(&marker, "");
            }
            Ok::<(), Error>(())
        };
        self.stop_signaled.get_or_try_init(|| first).await?;
        Ok(())
    }

    async fn exited(&self) {
        let mut changes = self.state.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        let _ =
            changes.wait_for(|state| state.as_ref().is_some_and(|state| state.phase == Phase::Exited)).await;
    }
}

fn container_name(config: &ContainerConfig, sandbox: &str) -> String {
    let metadata = config.metadata.clone().unwrap_or_default();
    format!("{}_{sandbox}_{}", metadata.name, metadata.attempt)
}

impl Runtime {
    /// Creates a container and returns its ID. Cleans up on failure.
    pub async fn create_container(
        self: &Arc<Self>,
        sandbox_id: &str,
        config: ContainerConfig,
    ) -> Result<String> {
        let sandbox = self.sandbox(sandbox_id)?;
        if !sandbox.is_ready() {
            return Err(Error::State(format!("sandbox {sandbox_id} is not ready")));
        }
        if config.metadata.as_ref().is_none_or(|metadata| metadata.name.is_empty()) {
            return Err(Error::Invalid("a container needs a name".into()));
        }
        let wanted = config.image.as_ref().map(|image| image.image.clone()).unwrap_or_default();
        let (image, lease) = self.images.hold(&wanted)?;
        let mut leases = vec![lease];
        for volume in config.mounts.iter().filter_map(|mount| mount.image.as_ref()) {
            leases.push(self.images.hold(&volume.image)?.1);
        }
        let name = self.reserve_name(container_name(&config, &sandbox.id))?;
        let id = new_id();
        let directory = sandbox.directory.join("containers").join(&id);
        let (runtime, parent, path) = (self.clone(), sandbox.clone(), directory.clone());
        let prepared = blocking(move || runtime.prepare(id, &parent, config, &image, path)).await;
        let created = match prepared {
            Ok((container, params)) => {
                sandbox.shim.command(&Request::Create(Box::new(params))).await.map(|()| container)
            }
            Err(error) => Err(error),
        };
        if created.is_err() {
            files::remove_all(&directory)?;
        }
        let mut container = created?;
        container.leases.extend(leases);
        let state: State = files::read_json(&directory.join("state.json"))?;
        container.state.send_replace(Some(state));
        name.keep();
        let id = container.id.clone();
        self.containers.lock().insert(id.clone(), Arc::new(container));
        self.publish_event(&id, &sandbox.id, ContainerEventType::ContainerCreatedEvent);
        Ok(id)
    }

    /// Builds and saves a container's OCI spec and record. Returns the container and the request for the
    /// shim.
    fn prepare(
        &self,
        id: String,
        sandbox: &Arc<Sandbox>,
        config: ContainerConfig,
        image: &Image,
        directory: PathBuf,
    ) -> Result<(Container, Create)> {
        files::create_private_dir(&directory)?;
        let security =
            config.linux.as_ref().and_then(|linux| linux.security_context.clone()).unwrap_or_default();
        let mut user =
            Accounts::read(&self.images.layer_paths(image)).resolve(&security, &image.defaults.user)?;
        let cgroup = format!("{}/{id}", sandbox.record.lock().cgroup);
        let mut namespaces = security.namespace_options.clone().unwrap_or_default();
        // CRI defaults to the pod's PID namespace, which exists only if the sandbox enables PID namespace
        // sharing.
        if security.namespace_options.is_none() && sandbox.pause_pid().is_err() {
            namespaces.pid = NamespaceMode::Container as i32;
        }
        let sandbox_context = sandbox.sandbox_context(self, &namespaces, cgroup.clone())?;
        if !spec::mounted_by_config(&config).contains("/etc/hosts") {
            sandbox.copy_hosts()?;
        }
        let rootfs = directory.join("rootfs");
        let apparmor = self.apparmor.prepare(&security)?;
        let selinux = self.selinux.labels(&security, &sandbox.record.lock().selinux_level)?;
        let file_label = selinux.as_ref().map(|labels| &labels.file);
        let (mut effective, images) = self.image_volumes(&config, &directory, file_label)?;
        let volumes = idmapped_volumes(&mut effective, &directory)?;
        let request = spec::Request {
            config: &effective,
            image: &image.defaults,
            user: &user,
            rootfs: &rootfs,
            apparmor: apparmor.as_deref(),
            selinux: selinux.as_ref(),
            sandbox_context: &sandbox_context,
        };
        let default_home = request.default_home();
        let (mut document, working_directory) = (request.specification()?, request.working_directory());
        let handler = sandbox.record.lock().handler.clone();
        cdi::inject(&mut document, &config, &handler, &self.options.cdi_spec_dirs)?;
        // A CDI device can add groups.
        let groups = document.process().as_ref().and_then(|process| process.user().additional_gids().clone());
        user.groups = groups.unwrap_or_default();
        document.annotations_mut().get_or_insert_default().extend(identity(sandbox, &config, image));
        file_label.map_or(Ok(()), |label| relabel_mounts(&config, sandbox, label))?;
        files::write_json(&directory.join("config.json"), &document)?;
        let log_directory = &sandbox.config.log_directory;
        let has_log = !log_directory.is_empty() && !config.log_path.is_empty();
        let record = ContainerRecord {
            created_ns: now_ns(),
            image_id: image.id.clone(),
            image_ref: image.digests.first().cloned().unwrap_or_else(|| image.id.clone()),
            layers: image
                .layers
                .iter()
                .chain(images.iter().flat_map(|i| &i.overlay.lower))
                .cloned()
                .collect(),
            log_path: has_log.then(|| Path::new(log_directory).join(&config.log_path)),
            user,
            cgroup: cgroup.clone(),
            stop_signal: stop_signal(&image.defaults.stop_signal)?,
        };
        record::save(&directory, &config, &record)?;
        let resources = config.linux.as_ref().and_then(|linux| linux.resources.clone()).unwrap_or_default();
        let params = Create {
            id: id.clone(),
            bundle: directory.clone(),
            overlay: self.overlay(image, &directory, file_label),
            volumes,
            images,
            anonymous_volumes: anonymous_volumes(image, &directory)?,
            working_directory,
            default_home,
            log: record.log_path.clone(),
            tty: config.tty,
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            oom_score_adj: i32::try_from(resources.oom_score_adj.clamp(-1000, 1000)).unwrap_or(0),
            cgroup,
        };
        Ok((container_of(id, sandbox.id.clone(), config, record, directory), params))
    }

    /// Returns a container's image volumes, and a copy of its configuration with their host mount paths
    /// filled in.
    fn image_volumes(
        &self,
        config: &ContainerConfig,
        directory: &Path,
        label: Option<&Label>,
    ) -> Result<(ContainerConfig, Vec<ImageVolume>)> {
        let (mut effective, mut images) = (config.clone(), Vec::new());
        for (number, mount) in effective.mounts.iter_mut().enumerate() {
            let Some(wanted) = &mount.image else { continue };
            let image = self.images.find(&wanted.image);
            let image = image.ok_or_else(|| Error::NotFound { kind: "image", id: wanted.image.clone() })?;
            let directory = directory.join("images").join(number.to_string());
            let place = directory.join("volume");
            mount.host_path = place.to_string_lossy().into_owned();
            let overlay = self.overlay(&image, &directory, label);
            images.push(ImageVolume { overlay, part: mount.image_sub_path.clone(), place });
        }
        Ok((effective, images))
    }

    fn overlay(&self, image: &Image, directory: &Path, label: Option<&Label>) -> Overlay {
        Overlay {
            layers_dir: self.images.layers_dir(),
            lower: image.layers.iter().rev().cloned().collect(),
            upper: directory.join("upper"),
            work: directory.join("work"),
            target: directory.join("rootfs"),
            label: label.map(ToString::to_string),
        }
    }

    /// Starts a created container.
    pub async fn start_container(&self, id: &str) -> Result<()> {
        let container = self.container(id)?;
        let sandbox = self.sandbox(&container.sandbox)?;
        let start_error = container.state.borrow().as_ref().and_then(|state| state.start_error.clone());
        if let Some(why) = start_error {
            self.publish_event(&container.id, &sandbox.id, ContainerEventType::ContainerStoppedEvent);
            return Err(Error::Shim(why));
        }
        self.cgroups.update(&container.record.cgroup, &spec::resources::optional(&container.limits()))?;
        let stored: spec::Stored = files::read_json(&container.directory.join("config.json"))?;
        self.cgroups.deny_console(&container.record.cgroup, &stored.linux.resources)?;
        let started = sandbox.shim.command(&Request::Start { id: container.id.clone() }).await;
        // Read the state now, because the caller may request the status before the shim's notification
        // arrives.
        if let Ok(state) = files::read_json::<State>(&container.directory.join("state.json")) {
            self.apply_state(&container, state);
        }
        started
    }

    /// Sends the stop signal, then kills the container after `timeout` seconds. Succeeds if the container
    /// does not exist.
    pub async fn stop_container(&self, id: &str, timeout: i64) -> Result<()> {
        let Some(container) = by_id(&self.containers.lock(), id)? else { return Ok(()) };
        if matches!(container.phase(), None | Some(Phase::Exited)) {
            return Ok(());
        }
        let sandbox = self.sandbox(&container.sandbox)?;
        let grace = Duration::from_secs(u64::try_from(timeout).unwrap_or(0));
        // A container that was never started cannot handle a stop signal.
        if !grace.is_zero() && container.phase() == Some(Phase::Running) {
            let stop = Request::Kill { id: container.id.clone(), signal: container.record.stop_signal };
            container.signal_once(sandbox.shim.command(&stop)).await?;
            if tokio::time::timeout(grace, container.exited()).await.is_ok() {
                return Ok(());
            }
        }
        let kill =
            Request::Kill { id: container.id.clone(), signal: nix::sys::signal::Signal::SIGKILL as i32 };
        match sandbox.shim.command(&kill).await {
            // If the shim has just died, the task that watches it marks the container as exited.
            Ok(()) | Err(Error::ShimGone { .. }) => {}
            Err(error) => return Err(error),
        }
        tokio::time::timeout(KILL_TIMEOUT, container.exited())
            .await
            .map_err(|_| Error::Timeout(format!("container {id} did not exit after SIGKILL")))
    }

    /// Removes a container, killing it if needed. Succeeds if the container does not exist.
    pub async fn remove_container(self: &Arc<Self>, id: &str) -> Result<()> {
        let Some(container) = by_id(&self.containers.lock(), id)? else { return Ok(()) };
        self.stop_container(&container.id, 0).await?;
        if let Ok(sandbox) = self.sandbox(&container.sandbox)
            && sandbox.is_ready()
        {
            sandbox.shim.command(&Request::Delete { id: container.id.clone() }).await?;
        }
        let directory = container.directory.clone();
        blocking(move || {
            crate::sys::mounts::unmount_below(&directory)?;
            files::remove_all(&directory)
        })
        .await?;
        self.containers.lock().remove(&container.id);
        self.publish_event(&container.id, &container.sandbox, ContainerEventType::ContainerDeletedEvent);
        self.release_name(&container.name());
        Ok(())
    }

    /// Updates a container's resource limits.
    pub fn update_resources(&self, id: &str, resources: LinuxContainerResources) -> Result<()> {
        let container = self.container(id)?;
        // A container that exits during a resize must not fail it.
        if container.phase() != Some(Phase::Exited) {
            let apply = |limits| {
                let update = spec::resources::with_swap_limit(limits, &container.limits());
                self.cgroups.update_container(&container.record.cgroup, &update)
            };
            apply(resources.clone()).inspect_err(|_| {
                // The status still reports the previous limits, so undo the writes that succeeded.
                if let Err(error) = apply(container.limits()) {
                    tracing::warn!(id, error = error.chain(), "cannot restore the limits of a container");
                }
            })?;
        }
        let resources = spec::resources::updated(container.limits(), resources);
        record::save_resources(&container.directory, &resources)?;
        *container.resources.lock() = Some(resources);
        Ok(())
    }

    /// Builds the shim request for running a command in a container.
    pub fn exec_request(
        &self,
        id: &str,
        command: &[String],
        tty: bool,
        stdin: bool,
        kill_on_disconnect: bool,
    ) -> Result<(Arc<Sandbox>, Exec)> {
        let container = self.container(id)?;
        container.check_running()?;
        let stored: spec::Stored = files::read_json(&container.directory.join("config.json"))?;
        let process = Box::new(stored.exec_process(command, tty)?);
        let params = Exec { id: container.id.clone(), process, tty, stdin, kill_on_disconnect };
        Ok((self.sandbox(&container.sandbox)?, params))
    }

    /// Runs a command to completion and returns its stdout, stderr and exit code. Kills it after `timeout`
    /// seconds, if positive.
    pub async fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        timeout: i64,
    ) -> Result<(Vec<u8>, Vec<u8>, i32)> {
        let (sandbox, params) = self.exec_request(id, command, false, false, true)?;
        let mut stream = sandbox.shim.open(&Request::Exec(Box::new(params))).await?;
        let collect = async {
            let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
            loop {
                let frame =
                    receive_frame(&mut stream).await.map_err(Error::system("reading from the shim"))?;
                match frame {
                    Some((Kind::Stdout, bytes)) => append(&mut stdout, &bytes),
                    Some((Kind::Stderr, bytes)) => append(&mut stderr, &bytes),
                    Some((Kind::Exit, code)) => {
                        let code = code[..].try_into().map(i32::from_be_bytes).unwrap_or(255);
                        return Ok((stdout, stderr, code));
                    }
                    Some((Kind::Stdin | Kind::StdinEnd | Kind::Resize, _)) => {}
                    None => return Err(Error::State("the exec stream closed without an exit code".into())),
                }
            }
        };
        let Ok(seconds @ 1..) = u64::try_from(timeout) else { return collect.await };
        tokio::time::timeout(Duration::from_secs(seconds), collect)
            .await
            .map_err(|_| Error::Timeout(format!("command {command:?} timed out after {seconds}s")))?
    }
}

/// Returns the OCI annotations by which hooks and monitoring tools identify a container.
fn identity(sandbox: &Sandbox, config: &ContainerConfig, image: &Image) -> [(String, String); 7] {
    let pod = sandbox.config.metadata.clone().unwrap_or_default();
    let specified = config.image.as_ref().map(|it| &it.user_specified_image).filter(|name| !name.is_empty());
    let image_name = specified.or(image.tags.first()).or(image.digests.first()).unwrap_or(&image.id);
    [
        ("container-type", "container".to_owned()),
        ("container-name", config.metadata.clone().unwrap_or_default().name),
        ("image-name", image_name.clone()),
        ("sandbox-id", sandbox.id.clone()),
        ("sandbox-name", pod.name),
        ("sandbox-namespace", pod.namespace),
        ("sandbox-uid", pod.uid),
    ]
    .map(|(key, value)| (format!("io.kubernetes.cri.{key}"), value))
}

/// Relabels the pod's shared files, and the volumes that request relabeling, for a container with this label.
fn relabel_mounts(config: &ContainerConfig, sandbox: &Sandbox, label: &Label) -> Result<()> {
    // A pod that uses the host's IPC has no `shm`.
    let of_pod = ["hostname", "hosts", "resolv.conf", "shm"].map(|name| sandbox.directory.join(name));
    for path in of_pod.iter().filter(|path| path.exists()) {
        relabel(path, &label.shared().to_string())?;
    }
    let mut volumes = config.mounts.iter().filter(|mount| mount.selinux_relabel && mount.image.is_none());
    volumes.try_for_each(|mount| relabel(&spec::mount_source(&mount.host_path)?, &label.to_string()))
}

/// Returns the volumes that need idmapped mounts for the pod's user namespace, and points the configuration
/// at their mount points.
fn idmapped_volumes(effective: &mut ContainerConfig, directory: &Path) -> Result<Vec<IdmappedVolume>> {
    let mut volumes = Vec::new();
    let mapped = |mount: &&mut Mount| mount.image.is_none() && !mount.uid_mappings.is_empty();
    for (number, mount) in effective.mounts.iter_mut().filter(mapped).enumerate() {
        let source = spec::mount_source(&mount.host_path)?;
        let place = directory.join("volumes").join(number.to_string());
        if source.is_dir() {
            files::create_private_dir(&place)?;
        } else {
            files::create_private_dir(&directory.join("volumes"))?;
            std::fs::File::create(&place).map_err(Error::file("creating", &place))?;
        }
        mount.host_path = place.to_string_lossy().into_owned();
        volumes.push(IdmappedVolume { source, place });
    }
    Ok(volumes)
}

fn anonymous_volumes(image: &Image, directory: &Path) -> Result<AnonymousVolumes> {
    let paths: Vec<String> = image.defaults.volumes.keys().cloned().collect();
    if paths.len() > IMAGE_VOLUMES_MAX || paths.iter().any(|path| path.len() > PATH_BYTES_MAX) {
        return Err(Error::Image(format!(
            "the image has more than {IMAGE_VOLUMES_MAX} volumes, or a volume path that is too long"
        )));
    }
    // Allow twice the image size, because a volume nested in another is copied twice.
    let bytes_max = image.size.saturating_mul(2).max(LAYER_BYTES_ALWAYS);
    Ok(AnonymousVolumes { paths, directory: directory.join(record::ANONYMOUS_VOLUMES), bytes_max })
}

/// Constructs the in-memory state for a new or recovered container.
pub fn container_of(
    id: String,
    sandbox: String,
    config: ContainerConfig,
    record: ContainerRecord,
    directory: PathBuf,
) -> Container {
    Container {
        id,
        sandbox,
        config,
        record,
        directory,
        state: watch::Sender::new(None),
        resources: Mutex::default(),
        cpu_rate: CpuRate::default(),
        last_walk: Mutex::default(),
        stop_signaled: OnceCell::new(),
        leases: Vec::new(),
    }
}

fn append(all: &mut Vec<u8>, bytes: &[u8]) {
    let room = EXEC_SYNC_OUTPUT_BYTES_MAX - all.len();
    all.extend_from_slice(&bytes[..bytes.len().min(room)]);
}

/// The image's stop signal: a name with or without `SIG`, or a number.
fn stop_signal(text: &str) -> Result<i32> {
    use nix::sys::signal::Signal;
    if text.is_empty() {
        return Ok(Signal::SIGTERM as i32);
    }
    if let Ok(number @ 1..=64) = text.parse() {
        return Ok(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    // Real-time signals use glibc's numbering, as in containerd.
    for (prefix, base) in [("SIGRTMIN", 34), ("SIGRTMAX", 64)] {
        let offset = name
            .strip_prefix(prefix)
            .and_then(|rest| if rest.is_empty() { Some(0) } else { rest.parse::<i8>().ok() });
        if let Some(number @ 34..=64) = offset.map(|offset| base + i32::from(offset)) {
            return Ok(number);
        }
    }
    let signal = match name.as_str() {
        "SIGCLD" => Ok(Signal::SIGCHLD),
        "SIGIOT" => Ok(Signal::SIGABRT),
        "SIGPOLL" => Ok(Signal::SIGIO),
        name => name.parse::<Signal>(),
    };
    signal
        .map(|signal| signal as i32)
        .map_err(|_| Error::Image(format!("the image's stop signal {text:?} does not exist")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_state_does_not_revive_an_exited_container() {
        let (config, record) = Default::default();
        let container = container_of("c".into(), "s".into(), config, record, PathBuf::new());
        let state = |phase| State::new("c".into(), phase, 7);
        let received = [Phase::Created, Phase::Exited, Phase::Running, Phase::Exited];
        assert_eq!(received.map(|phase| container.apply_state(state(phase))), [true, true, false, false]);
        assert_eq!(container.phase(), Some(Phase::Exited));
    }

    #[test]
    fn stop_signals_are_names_or_numbers() {
        for (text, expect) in [
            ("", 15),
            ("SIGQUIT", 3),
            ("int", 2),
            ("9", 9),
            ("SIGRTMIN+3", 37),
            ("RTMAX", 64),
            ("SIGIOT", 6),
            ("CLD", 17),
            ("poll", 29),
        ] {
            assert_eq!(stop_signal(text).unwrap(), expect, "{text:?}");
        }
        assert!(stop_signal("SIGNONSENSE").is_err());
        assert!(stop_signal("SIGRTMAX+1").is_err());
    }

    #[tokio::test]
    async fn the_stop_signal_is_delivered_once() {
        let directory = tempfile::tempdir().unwrap();
        let load = || {
            container_of(
                "c".into(),
                "s".into(),
                Default::default(),
                Default::default(),
                directory.path().into(),
            )
        };
        let refused = || std::future::ready(Err(Error::Shim("refused".into())));
        let container = load();
        assert!(container.signal_once(refused()).await.is_err());
        assert!(container.signal_once(refused()).await.is_err(), "a failure is retried");
        container.signal_once(std::future::ready(Ok(()))).await.unwrap();
        container.signal_once(refused()).await.unwrap();
        load().signal_once(refused()).await.unwrap();
    }
}
