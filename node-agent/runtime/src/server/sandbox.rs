//! Pod sandboxes: namespaces, network and shim.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use network::pod::{PortMapping, cni};
use parking_lot::Mutex;
use proto::cri::{
    ContainerEventType, DnsConfig, IdMapping, NamespaceMode, NamespaceOption, PodSandboxConfig, Protocol,
};
use tokio::time::Instant;

use super::record::{self, SandboxRecord};
use super::stats::CpuRate;
use super::{Runtime, blocking, by_id, new_id, now_ns};
use crate::error::{Error, Result};
use crate::limits::{CLEANUP_RETRIES_MAX, CLEANUP_RETRY, KILL_TIMEOUT, SHIM_START_TIMEOUT};
use crate::lsm::selinux;
use crate::shim::client::Client;
use crate::shim::protocol::{Config, Description, Request};
use crate::shim::template::ERRORS_FILE;
use crate::spec;
use crate::sys::namespaces::{Ids, Pins, Plan, Users};
use crate::sys::{files, mounts};

/// Polling interval for conditions that have no kernel notification.
const POLL: Duration = Duration::from_millis(10);

/// Number of attempts to remove the cgroup of an exiting shim. Together they take two seconds.
const SHIM_CGROUP_TRIES: u32 = 200;

/// A pod sandbox.
#[derive(Debug)]
pub struct Sandbox {
    pub id: String,
    pub config: PodSandboxConfig,
    pub record: Mutex<SandboxRecord>,
    pub shim: Client,
    pub pins: Pins,
    pub directory: PathBuf,
    /// Whether the shim is responding.
    pub alive: AtomicBool,
    /// Whether the shim is being shut down, so its exit is expected.
    pub ending: AtomicBool,
    /// The shim's description of itself, including its PID and the PID of the pause process. `None` until the
    /// shim has reported it.
    pub description: Mutex<Option<Description>>,
    /// Held while the pod is being stopped or removed.
    pub changing: tokio::sync::Mutex<()>,
    pub cpu_rate: CpuRate,
}

impl Sandbox {
    /// Returns the writable files that the pod's containers share, and their mount paths.
    pub(super) fn etc_files(&self) -> [(PathBuf, &'static str); 3] {
        [
            (self.directory.join("hostname"), "/etc/hostname"),
            (self.directory.join("resolv.conf"), "/etc/resolv.conf"),
            (self.directory.join("hosts"), "/etc/hosts"),
        ]
    }

    /// Copies the host's `/etc/hosts`, once, for containers that do not mount their own.
    pub(super) fn copy_hosts(&self) -> Result<()> {
        let path = self.directory.join("hosts");
        if path.exists() {
            return Ok(());
        }
        let owner = self.users()?.map_or(0, |users| users.ids.first);
        write_etc_file(&path, &fs::read("/etc/hosts").unwrap_or_default(), owner)
    }

    fn options(&self) -> NamespaceOption {
        namespace_options(&self.config)
    }

    /// Whether the pod uses the host's network.
    pub fn on_host_network(&self) -> bool {
        spec::mode(self.options().network) == NamespaceMode::Node
    }

    /// Returns the pod's user namespace, or `None` if it uses the host's.
    pub fn users(&self) -> Result<Option<Users>> {
        let ids = own_users(&self.options())?;
        Ok(ids.map(|ids| Users { namespace: self.pins.users(), ids }))
    }

    /// Whether containers can be created in the sandbox.
    pub fn is_ready(&self) -> bool {
        self.alive.load(Ordering::Acquire) && !self.record.lock().stopped
    }

    /// Returns the unique name, built from the pod's name, namespace, UID and attempt.
    pub fn name(&self) -> String {
        sandbox_name(&self.config)
    }

    /// Returns the pod-level and node-level inputs to a container's OCI spec.
    pub fn sandbox_context(
        &self,
        runtime: &Runtime,
        options: &NamespaceOption,
        cgroup: String,
    ) -> Result<spec::SandboxContext> {
        let own_network = !self.on_host_network();
        let own_ipc = spec::mode(self.options().ipc) != NamespaceMode::Node;
        let mode = spec::mode(options.pid);
        let pid = match mode {
            NamespaceMode::Container | NamespaceMode::Node => None,
            NamespaceMode::Pod => Some(self.pause_pid()?),
            NamespaceMode::Target => Some(runtime.container(&options.target_id)?.pid()?),
        };
        Ok(spec::SandboxContext {
            network: own_network.then(|| self.pins.network()),
            uts: own_network.then(|| self.pins.uts()),
            ipc: own_ipc.then(|| self.pins.ipc()),
            pid: pid.map(|pid| PathBuf::from(format!("/proc/{pid}/ns/pid"))),
            host_pid: mode == NamespaceMode::Node,
            users: self.users()?.map(|users| users.ids),
            shm: if own_ipc { self.directory.join("shm") } else { "/dev/shm".into() },
            etc_files: self.etc_files().into(),
            hostname: hostname(&self.config),
            cgroup,
            unified_cgroups: runtime.cgroups.is_unified(),
            controller_trees: runtime.cgroups.controller_trees(),
            available: runtime.available.clone(),
            has_project_quotas: mounts::has_project_quotas()?,
        })
    }

    fn network_config(&self) -> Result<cni::PodConfig> {
        let metadata = self.config.metadata.clone().unwrap_or_default();
        let dns = |DnsConfig { servers, searches, options }| {
            [("servers", servers), ("searches", searches), ("options", options)]
        };
        Ok(cni::PodConfig {
            namespace: metadata.namespace,
            name: metadata.name,
            uid: metadata.uid,
            annotations: self.config.annotations.clone().into_iter().collect(),
            port_mappings: port_mappings(&self.config)?,
            dns: self.config.dns_config.clone().into_iter().flat_map(dns).collect(),
            cgroup: self.record.lock().cgroup.clone(),
        })
    }

    /// Returns the PID of the pause process, which holds the pod's shared PID namespace.
    pub fn pause_pid(&self) -> Result<i32> {
        let pid = self.description.lock().as_ref().and_then(|description| description.pause_pid);
        pid.ok_or_else(|| Error::Invalid("the pod does not share its process namespace".into()))
    }
}

fn namespace_options(config: &PodSandboxConfig) -> NamespaceOption {
    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    security.and_then(|security| security.namespace_options.clone()).unwrap_or_default()
}

/// Returns the host ID range of a pod's user namespace, or `None` if it uses the host's.
fn own_users(options: &NamespaceOption) -> Result<Option<Ids>> {
    let Some(users) =
        options.userns_options.as_ref().filter(|users| spec::mode(users.mode) != NamespaceMode::Node)
    else {
        return Ok(None);
    };
    let on_host = [options.network, options.pid, options.ipc].map(spec::mode).contains(&NamespaceMode::Node);
    if on_host {
        let why = "a pod with a user namespace cannot use the host's network, PID or IPC namespace";
        return Err(Error::Invalid(why.into()));
    }
    match users.uids[..] {
        [IdMapping { host_id: first @ 1.., container_id: 0, length: length @ 1.. }]
            if users.gids == users.uids && first.checked_add(length).is_some() =>
        {
            Ok(Some(Ids { first, length }))
        }
        _ => {
            let why = "a pod's UID and GID mappings must be one identical range that maps container ID 0 to a \
             non-root host ID";
            Err(Error::Invalid(why.into()))
        }
    }
}

fn sandbox_name(config: &PodSandboxConfig) -> String {
    let metadata = config.metadata.clone().unwrap_or_default();
    format!("{}_{}_{}_{}", metadata.name, metadata.namespace, metadata.uid, metadata.attempt)
}

/// RuntimeClass handlers that are aliases of this runtime. Handlers that promise stronger isolation, such as
/// `runsc`, must be rejected.
pub const HANDLERS: [&str; 4] = ["", "runc", "crun", crate::cdi::NVIDIA_HANDLER];

/// Fails if the pod asks for another runtime, through its RuntimeClass or through containerd's annotation.
fn check_handler(config: &PodSandboxConfig, handler: &str) -> Result<()> {
    let annotation = config.annotations.get("io.kubernetes.cri.untrusted-workload");
    let handler = if annotation.is_some_and(|value| value == "true") { "untrusted" } else { handler };
    if HANDLERS.contains(&handler) {
        return Ok(());
    }
    Err(Error::Invalid(format!("no runtime for {handler:?} is configured; the handlers are {HANDLERS:?}")))
}

/// Returns the pod's hostname. As in containerd, uses the node's hostname if the pod is on the host network
/// or sets no hostname.
fn hostname(config: &PodSandboxConfig) -> String {
    let on_host = spec::mode(namespace_options(config).network) == NamespaceMode::Node;
    if on_host || config.hostname.is_empty() {
        return rustix::system::uname().nodename().to_string_lossy().into_owned();
    }
    config.hostname.clone()
}

impl Runtime {
    /// Creates a sandbox and returns its ID. Cleans up on failure.
    pub async fn run_sandbox(self: &Arc<Self>, config: PodSandboxConfig, handler: String) -> Result<String> {
        let metadata = config.metadata.clone().unwrap_or_default();
        if metadata.name.is_empty() || metadata.uid.is_empty() {
            return Err(Error::Invalid("a sandbox needs a name and a uid".into()));
        }
        check_handler(&config, &handler)?;
        let name = self.reserve_name(sandbox_name(&config))?;
        let id = new_id();
        let cgroup = config.linux.as_ref().map(|linux| linux.cgroup_parent.clone()).unwrap_or_default();
        let cgroup =
            if cgroup.is_empty() { format!("{}/pods/{id}", self.options.cgroup_parent) } else { cgroup };
        let selinux_level = self.free_selinux_level();
        let record = SandboxRecord {
            created_ns: now_ns(),
            cgroup,
            handler,
            selinux_level,
            ..SandboxRecord::default()
        };
        let sandbox = Arc::new(self.sandbox_of(id.clone(), config, record));
        if let Err(error) = self.set_up(&sandbox).await {
            if let Err(leftover) = self.tear_down(&sandbox).await {
                tracing::warn!(
                    sandbox = id,
                    error = leftover.chain(),
                    "cannot clean up a failed sandbox; retrying"
                );
                self.clean_up_later(sandbox).await;
            } else {
                files::remove_all(&sandbox.directory)?;
            }
            return Err(error);
        }
        name.keep();
        self.sandboxes.lock().insert(id.clone(), sandbox.clone());
        self.follow(sandbox);
        self.publish_event(&id, &id, ContainerEventType::ContainerCreatedEvent);
        self.publish_event(&id, &id, ContainerEventType::ContainerStartedEvent);
        Ok(id)
    }

    /// Cleans up a failed sandbox in the background.
    pub(super) async fn clean_up_later(self: &Arc<Self>, sandbox: Arc<Sandbox>) {
        if let Err(error) = self.release_cgroup(&sandbox).await {
            tracing::warn!(sandbox = sandbox.id, error = error.chain(), "releasing the pod's cgroup");
        }
        let retries = self.clone().retry_cleanup(sandbox);
        self.tasks.spawn_until_stopped("sandbox cleanup", retries);
    }

    /// Removes the pod's cgroup and forgets it, because a replacement sandbox may be using the same path by
    /// the time that the cleanup is retried.
    async fn release_cgroup(&self, sandbox: &Sandbox) -> Result<()> {
        let group = std::mem::take(&mut sandbox.record.lock().cgroup);
        self.remove_pod_cgroup(group).await?;
        record::save_cgroup(&sandbox.directory, "")
    }

    /// Retries the cleanup of a failed sandbox, because a CNI plugin that timed out may have allocated an
    /// address. The directory remains meanwhile, so that a restarted runtime continues the cleanup.
    async fn retry_cleanup(self: Arc<Self>, sandbox: Arc<Sandbox>) {
        let mut outcome = Ok(());
        for failures in 1..=CLEANUP_RETRIES_MAX {
            tokio::time::sleep(CLEANUP_RETRY.delay(failures)).await;
            outcome = self.tear_down(&sandbox).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome = outcome.and(cni::forget(&self.options.network, &sandbox.id).map_err(Error::Network));
        if let Err(error) = outcome.and(sandbox.pins.remove()).and(files::remove_all(&sandbox.directory)) {
            tracing::error!(sandbox = sandbox.id, error = error.chain(), "cleaning up a failed sandbox");
        }
    }

    fn free_selinux_level(&self) -> String {
        let sandboxes: Vec<_> = self.sandboxes.lock().values().cloned().collect();
        let assigned = sandboxes.iter().map(|sandbox| sandbox.record.lock().selinux_level.clone());
        let mut taken: BTreeSet<String> = assigned.collect();
        taken.extend(sandboxes.iter().filter_map(|sandbox| selinux::level_of_pod(&sandbox.config)));
        taken.extend(
            self.containers.lock().values().filter_map(|one| selinux::level_of_container(&one.config)),
        );
        selinux::free_level(uuid::Uuid::new_v4().as_fields().0, &taken)
    }

    /// Constructs the in-memory state for a new or recovered sandbox.
    pub(super) fn sandbox_of(&self, id: String, config: PodSandboxConfig, record: SandboxRecord) -> Sandbox {
        Sandbox {
            shim: Client::new(&id, &self.shim_socket(&id)),
            pins: Pins::new(self.options.run_dir.join("namespaces").join(&id)),
            directory: self.sandbox_dir(&id),
            alive: AtomicBool::new(false),
            ending: AtomicBool::new(false),
            description: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            cpu_rate: CpuRate::default(),
            record: Mutex::new(record),
            config,
            id,
        }
    }

    async fn set_up(&self, sandbox: &Arc<Sandbox>) -> Result<()> {
        let (prepared, cgroups) = (sandbox.clone(), self.cgroups.clone());
        let command = self.options.shim_command.clone();
        blocking(move || prepare(&prepared, &cgroups, &command)).await?;
        if !sandbox.on_host_network() {
            if self.network.built_in().is_none() {
                let pins = sandbox.pins.clone();
                blocking(move || pins.publish_network()).await?;
            }
            let pod = sandbox.network_config()?;
            let attached = self.network.attach(&sandbox.id, &sandbox.pins.attached_network(), &pod).await?;
            sandbox.record.lock().addresses.clone_from(&attached.addresses);
            self.network.map_ports(&sandbox.id, &attached.addresses, &pod.port_mappings).await?;
            if let Some(linux) = sandbox.config.linux.as_ref().filter(|linux| !linux.sysctls.is_empty()) {
                let pins = sandbox.pins.clone();
                let sysctls: BTreeMap<_, _> = linux.sysctls.clone().into_iter().collect();
                blocking(move || pins.configure_interfaces(&sysctls)).await?;
            }
        }
        self.start_shim(sandbox).await?;
        let record = sandbox.record.lock().clone();
        record::save(&sandbox.directory, &sandbox.config, &record)
    }

    async fn start_shim(&self, sandbox: &Sandbox) -> Result<()> {
        files::create_private_dir(&self.options.run_dir.join("shims"))?;
        files::create_private_dir(&self.library_root())?;
        let command = &self.options.shim_command;
        let config = Config {
            sandbox: sandbox.id.clone(),
            command: command.clone(),
            socket: self.shim_socket(&sandbox.id),
            library_root: self.library_root(),
            network: (!sandbox.on_host_network()).then(|| sandbox.pins.network()),
            users: sandbox.users()?,
            shared_pid: spec::mode(sandbox.options().pid) == NamespaceMode::Pod,
            procfs: sandbox.directory.join("proc"),
            cgroup: self.shim_cgroup(&sandbox.id),
            log: sandbox.directory.join("shim.log"),
        };
        let path = sandbox.directory.join("shim.json");
        files::write_json(&path, &config)?;
        let shim = self.template.fork(command, &path).await?;
        let deadline = Instant::now() + SHIM_START_TIMEOUT;
        loop {
            if let Ok(description) = sandbox.shim.describe().await {
                *sandbox.description.lock() = Some(description);
                sandbox.alive.store(true, Ordering::Release);
                return Ok(());
            }
            if rustix::process::test_kill_process(shim).is_err() || Instant::now() > deadline {
                let output_text = fs::read_to_string(sandbox.directory.join(ERRORS_FILE)).unwrap_or_default();
                return Err(Error::ShimGone {
                    sandbox: sandbox.id.clone(),
                    reason: format!("did not start: {output_text}"),
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn library_root(&self) -> PathBuf {
        self.options.run_dir.join("libcontainer")
    }

    fn shim_socket(&self, id: &str) -> PathBuf {
        self.options.run_dir.join("shims").join(format!("{}.sock", &id[..16]))
    }

    fn shim_cgroup(&self, id: &str) -> String {
        format!("{}/shims/{id}", self.options.cgroup_parent)
    }

    /// Stops a sandbox: kills its containers, and removes its network and shim. Its records remain until it
    /// is removed.
    pub async fn stop_sandbox(self: &Arc<Self>, id: &str) -> Result<()> {
        let Some(sandbox) = by_id(&self.sandboxes.lock(), id)? else { return Ok(()) };
        let _changing = sandbox.changing.lock().await;
        if sandbox.record.lock().stopped {
            return Ok(());
        }
        for container in self.containers_of(&sandbox.id) {
            self.stop_container(&container.id, 0).await?;
        }
        self.tear_down(&sandbox).await?;
        let record = {
            let mut record = sandbox.record.lock();
            record.stopped = true;
            record.clone()
        };
        // Only log the error, because a full disk must not prevent pod removal. Even without the record, a
        // restarted runtime can tell from the missing shim that the sandbox is stopped.
        if let Err(error) = record::update(&sandbox.directory, &record) {
            tracing::warn!(sandbox = sandbox.id, error = error.chain(), "recording a stopped sandbox");
        }
        self.publish_event(&sandbox.id, &sandbox.id, ContainerEventType::ContainerStoppedEvent);
        Ok(())
    }

    /// Releases all kernel resources of a sandbox. Idempotent.
    pub(super) async fn tear_down(&self, sandbox: &Arc<Sandbox>) -> Result<()> {
        sandbox.ending.store(true, Ordering::Release);
        if let Ok(description) = sandbox.shim.describe().await {
            for state in &description.containers {
                sandbox.shim.command(&Request::Delete { id: state.id.clone() }).await?;
            }
            sandbox.shim.command(&Request::Shutdown).await?;
            self.kill_shim(&sandbox.id).await?;
        } else {
            self.clean_after_dead_shim(sandbox).await?;
        }
        sandbox.alive.store(false, Ordering::Release);
        if !sandbox.on_host_network() {
            self.network.detach(&sandbox.id, &sandbox.pins.attached_network()).await?;
        }
        self.remove_shim_cgroup(&sandbox.id).await;
        let (gone, group) = (sandbox.clone(), sandbox.record.lock().cgroup.clone());
        blocking(move || {
            mounts::unmount_below(&gone.directory)?;
            // Evicting a pod must free what it wrote to these files. Leftovers are removed with the sandbox.
            for (path, _) in gone.etc_files() {
                let _ = fs::remove_file(path);
            }
            gone.pins.remove()
        })
        .await?;
        self.remove_pod_cgroup(group).await
    }

    async fn remove_pod_cgroup(&self, group: String) -> Result<()> {
        let (cgroups, top) = (self.cgroups.clone(), self.options.cgroup_parent.clone());
        blocking(move || {
            // A failure is not fatal: the node agent may still be using the cgroup.
            if let Err(error) = cgroups.remove(&group) {
                tracing::debug!(group, error = error.chain(), "cannot remove the pod's cgroup");
            }
            cgroups.remove_empty_parents(&group, &top);
            Ok(())
        })
        .await
    }

    /// Kills the containers orphaned by a dead shim, because they can no longer be monitored.
    pub(super) async fn clean_after_dead_shim(&self, sandbox: &Sandbox) -> Result<()> {
        let group = sandbox.record.lock().cgroup.clone();
        let containers = record::children(&sandbox.directory.join("containers"));
        for id in containers {
            let group = format!("{group}/{id}");
            self.cgroups.kill(&group);
            self.cgroups.kill(&self.shim_cgroup(&sandbox.id));
            let deadline = Instant::now() + KILL_TIMEOUT;
            while !self.cgroups.processes(&group).is_empty() && Instant::now() < deadline {
                tokio::time::sleep(POLL).await;
            }
            self.cgroups.remove(&group)?;
            files::remove_all(&self.library_root().join(id))?;
        }
        self.kill_shim(&sandbox.id).await
    }

    /// Kills a shim and its helpers, and waits until they have exited. Unlike a PID, the shim's cgroup cannot
    /// belong to another process, because it is named after the sandbox.
    async fn kill_shim(&self, id: &str) -> Result<()> {
        let (group, deadline) = (self.shim_cgroup(id), Instant::now() + KILL_TIMEOUT);
        while !self.cgroups.processes(&group).is_empty() {
            if Instant::now() > deadline {
                return Err(Error::Timeout(format!("the shim of sandbox {id} did not exit after SIGKILL")));
            }
            self.cgroups.kill(&group);
            tokio::time::sleep(POLL).await;
        }
        files::remove_all(&self.shim_socket(id))
    }

    async fn remove_shim_cgroup(&self, id: &str) {
        let group = self.shim_cgroup(id);
        for _ in 0..SHIM_CGROUP_TRIES {
            if self.cgroups.remove(&group).is_ok() {
                self.cgroups.remove_empty_parents(&group, &self.options.cgroup_parent);
                return;
            }
            tokio::time::sleep(POLL).await;
        }
        tracing::warn!(group, "cannot remove the cgroup of a shim");
    }

    /// Removes a sandbox and its containers. Succeeds if it does not exist.
    pub async fn remove_sandbox(self: &Arc<Self>, id: &str) -> Result<()> {
        let Some(sandbox) = by_id(&self.sandboxes.lock(), id)? else { return Ok(()) };
        self.stop_sandbox(&sandbox.id).await?;
        for container in self.containers_of(&sandbox.id) {
            self.remove_container(&container.id).await?;
        }
        let _changing = sandbox.changing.lock().await;
        files::remove_all(&sandbox.directory)?;
        self.publish_event(&sandbox.id, &sandbox.id, ContainerEventType::ContainerDeletedEvent);
        self.sandboxes.lock().remove(&sandbox.id);
        self.release_name(&sandbox.name());
        Ok(())
    }
}

/// Performs the sandbox setup that needs neither the network nor the shim.
fn prepare(sandbox: &Sandbox, cgroups: &crate::sys::cgroup::Layout, command: &[String]) -> Result<()> {
    let (directory, config) = (&sandbox.directory, &sandbox.config);
    files::create_private_dir(directory)?;
    let users = sandbox.users()?.map(|users| users.ids);
    // The host UID of the pod's root user.
    let root = users.map_or(0, |ids| ids.first);
    write_etc_files(directory, config, root)?;
    let group = sandbox.record.lock().cgroup.clone();
    record::save_cgroup(directory, &group)?;
    cgroups.create(&group)?;
    let linux = config.linux.clone().unwrap_or_default();
    if let Some(resources) = &linux.resources {
        cgroups
            .update(&group, &spec::resources::with_overhead(resources.clone(), linux.overhead.as_ref()))?;
    }
    let options = namespace_options(config);
    let plan = Plan {
        users,
        network: spec::mode(options.network) != NamespaceMode::Node,
        ipc: spec::mode(options.ipc) != NamespaceMode::Node,
        hostname: hostname(config),
        sysctls: linux.sysctls.into_iter().collect(),
    };
    sandbox.pins.create(&plan, command)?;
    if plan.ipc {
        let shm = directory.join("shm");
        fs::create_dir(&shm).map_err(Error::file("creating", &shm))?;
        mounts::tmpfs(&shm, &format!("mode=1777,size=64m,uid={root},gid={root}"))?;
    }
    if !config.log_directory.is_empty() {
        fs::create_dir_all(&config.log_directory).map_err(Error::file("creating", &config.log_directory))?;
    }
    Ok(())
}

fn write_etc_files(directory: &Path, config: &PodSandboxConfig, owner: u32) -> Result<()> {
    let resolv_conf = match &config.dns_config {
        Some(dns) => resolv_conf(dns),
        // Without a DNS configuration, the pod uses the host's resolver settings.
        None => fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
    };
    for (name, text) in [("hostname", format!("{}\n", hostname(config))), ("resolv.conf", resolv_conf)] {
        write_etc_file(&directory.join(name), text.as_bytes(), owner)?;
    }
    Ok(())
}

fn write_etc_file(path: &Path, content: &[u8], owner: u32) -> Result<()> {
    fs::write(path, content).map_err(Error::file("writing", path))?;
    let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    fs::set_permissions(path, readable).map_err(Error::file("opening", path))?;
    std::os::unix::fs::chown(path, Some(owner), Some(owner))
        .map_err(Error::file("changing the owner of", path))
}

fn resolv_conf(dns: &DnsConfig) -> String {
    let mut text = String::new();
    if !dns.searches.is_empty() {
        text.push_str(&format!("search {}\n", dns.searches.join(" ")));
    }
    for server in &dns.servers {
        text.push_str(&format!("nameserver {server}\n"));
    }
    if !dns.options.is_empty() {
        text.push_str(&format!("options {}\n", dns.options.join(" ")));
    }
    text
}

pub(super) fn port_mappings(config: &PodSandboxConfig) -> Result<Vec<PortMapping>> {
    let requested = config.port_mappings.iter().filter(|mapping| mapping.host_port > 0);
    requested
        .map(|mapping| {
            let port = |number: i32| {
                u16::try_from(number).map_err(|_| Error::Invalid(format!("{number} is not a valid port")))
            };
            let protocol = match Protocol::try_from(mapping.protocol).unwrap_or(Protocol::Tcp) {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "sctp",
            };
            let host_ip = match mapping.host_ip.as_str() {
                "" => None,
                text => Some(
                    text.parse::<IpAddr>()
                        .map_err(|_| Error::Invalid(format!("{text:?} is not an IP address")))?,
                ),
            };
            Ok(PortMapping {
                protocol: protocol.into(),
                host_ip,
                host_port: port(mapping.host_port)?,
                container_port: port(mapping.container_port)?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use proto::cri::UserNamespace;

    use super::*;

    #[test]
    fn user_namespaces_need_one_id_range_and_no_host_namespaces() {
        let ids = |host_id, container_id| IdMapping { host_id, container_id, length: 65_536 };
        let options = |uids: IdMapping, gids: IdMapping, pid: NamespaceMode| NamespaceOption {
            pid: pid.into(),
            userns_options: Some(UserNamespace { mode: 0, uids: vec![uids], gids: vec![gids] }),
            ..NamespaceOption::default()
        };
        let (good, pod) = (ids(65_536, 0), NamespaceMode::Pod);
        let found = own_users(&options(good, good, pod)).unwrap();
        assert_eq!(found, Some(Ids { first: 65_536, length: 65_536 }));
        assert_eq!(own_users(&NamespaceOption::default()).unwrap(), None);
        for wrong in [
            options(good, ids(131_072, 0), pod),
            options(ids(0, 0), ids(0, 0), pod),
            options(ids(65_536, 1), ids(65_536, 1), pod),
            options(good, good, NamespaceMode::Node),
        ] {
            assert!(own_users(&wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn an_untrusted_workload_does_not_run_in_an_ordinary_container() {
        for (value, is_accepted) in [("true", false), ("false", true)] {
            let annotations = [("io.kubernetes.cri.untrusted-workload".into(), value.into())].into();
            let config = PodSandboxConfig { annotations, ..PodSandboxConfig::default() };
            assert_eq!(check_handler(&config, "").is_ok(), is_accepted, "{value}");
        }
    }

    #[test]
    fn resolv_conf_matches_the_pod_dns_config() {
        let dns = DnsConfig {
            servers: vec!["10.96.0.10".into()],
            searches: vec!["default.svc.cluster.local".into(), "svc.cluster.local".into()],
            options: vec!["ndots:5".into()],
        };
        assert_eq!(
            resolv_conf(&dns),
            "search default.svc.cluster.local svc.cluster.local\nnameserver 10.96.0.10\noptions ndots:5\n"
        );
    }
}
