//! Agent configuration. All directories, cgroups, ports and names derive from it, so several agents can share
//! a machine.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, Taint};
use serde::{Deserialize, Serialize};

use crate::{
    Error, ImageGc, ImagePulls, LogRotation, cpu,
    eviction::{self, signal::Threshold, soft::SoftThresholds},
    limits, spec,
    sys::Facts,
};

/// Options of an [`Agent`](crate::Agent).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Options {
    /// Name of the Node object. No default.
    pub node_name: String,
    /// The node's InternalIP. The API server uses it to reach the agent, and pods see it as their host IP.
    pub node_ip: IpAddr,
    /// A second InternalIP, of the other address family.
    pub secondary_node_ip: Option<IpAddr>,
    /// Whether a cloud-controller-manager initializes the Node and sets its addresses.
    pub external_cloud_provider: bool,
    /// The cloud provider's ID for this machine, set when the Node is created.
    pub provider_id: Option<String>,
    /// Labels put on the Node besides the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints set when the Node is created. Equivalent to the kubelet's `registerWithTaints`.
    pub register_with_taints: Vec<Taint>,
    /// The agent's state directory. Holds pod files in `pods/` and local persistent volumes in `volumes/`.
    pub root_dir: PathBuf,
    /// The log directory. Holds container logs in `pods/` and symlinks to them in `containers/`. Default:
    /// `logs` in `root_dir`.
    pub log_dir: Option<PathBuf>,
    /// The host's root directory, under which the agent publishes the [kubelet's paths](crate::host_paths).
    /// `None` if the node shares its machine.
    pub host_root: Option<PathBuf>,
    /// Where the public parts of `root_dir` are mounted. The agent sets this when it starts.
    #[serde(skip)]
    pub published_root: Option<PathBuf>,
    /// Unix socket of the CRI runtime.
    pub runtime_endpoint: PathBuf,
    /// DNS servers for pods with `dnsPolicy: ClusterFirst`. If empty, pods use the host's servers.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster domain, used in DNS search lists.
    pub cluster_domain: String,
    /// The host's resolver configuration, for dnsPolicy Default.
    pub resolv_conf: PathBuf,
    /// Maximum number of pods.
    pub pods_max: u32,
    /// Maximum number of pods per CPU, if that is lower than `pods_max`. 0 means no such limit.
    pub pods_per_core: u32,
    /// Whether CPU limits are enforced. Equivalent to the kubelet's `cpuCFSQuota`.
    #[serde(rename = "cpuCFSQuota")]
    pub cpu_cfs_quota: bool,
    /// Maximum restart backoff of a container, if it is lower than that of [`limits::RESTART_BACKOFF`].
    pub restart_delay_max: Option<Duration>,
    /// Maximum number of images in the Node status.
    pub status_images_max: usize,
    /// Listen address of the agent's HTTPS server. Port 0 selects a free port.
    pub server_addr: SocketAddr,
    /// The server's TLS files. If unset, the server is disabled, and logs and exec do not work.
    pub server_tls: Option<ServerTls>,
    /// The parent of all pod cgroups, in CRI format. Empty means the root cgroup.
    pub cgroup_root: String,
    /// Whether the Node advertises volume backups.
    /// [`Agent::with_volume_engine`](crate::Agent::with_volume_engine) sets this.
    #[serde(skip)]
    pub runs_volume_tasks: bool,
    /// Hard eviction thresholds for memory, disk and process IDs. Equivalent to the kubelet's `evictionHard`,
    /// with the same defaults.
    pub eviction_hard: BTreeMap<String, String>,
    /// Soft eviction thresholds, which must be crossed for a whole grace period. Equivalent to the kubelet's
    /// `evictionSoft`.
    pub eviction_soft: BTreeMap<String, String>,
    /// The grace period of each soft threshold, such as `1m30s`.
    pub eviction_soft_grace_period: BTreeMap<String, String>,
    /// Maximum pod termination grace period for soft evictions, in seconds.
    pub eviction_max_pod_grace_period: u32,
    /// How far above a threshold an eviction raises each resource, such as `nodefs.available: 1Gi`.
    pub eviction_minimum_reclaim: BTreeMap<String, String>,
    /// How long a pressure condition persists after it was last observed, to prevent flapping.
    pub eviction_pressure_transition_period: Duration,
    /// The CPU manager policy, which controls exclusive CPU assignment.
    pub cpu_manager_policy: cpu::Policy,
    /// CPUs reserved for the system, such as `0-1`. They are not allocatable and are never assigned
    /// exclusively.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    /// Resources reserved for the system, like the kubelet's `systemReserved`. See
    /// [`limits::SYSTEM_MEMORY_BYTES`] for the defaults.
    pub system_reserved: BTreeMap<String, String>,
    /// Resources reserved for the agent and the runtime, like the kubelet's `kubeReserved`. Added to
    /// `system_reserved`.
    pub kube_reserved: BTreeMap<String, String>,
    /// Maximum processes and threads per pod, like the kubelet's `podPidsLimit`. 0 or less means unlimited.
    /// Default: 16,384.
    pub pod_pids_limit: Option<i64>,
    /// On cgroup v2, whether an OOM kill terminates one process instead of the whole container. Equivalent to
    /// the kubelet's `singleProcessOOMKill`.
    #[serde(rename = "singleProcessOOMKill")]
    pub single_process_oom_kill: bool,
    /// How long a deleted local volume stays in the trash, in seconds. Defaults to one day. Capped at one
    /// hour under `DiskPressure`.
    pub local_volume_trash_seconds: u64,
    /// Whether containers may use swap.
    pub memory_swap: MemorySwap,
    /// When unused images are removed.
    pub image_gc: ImageGc,
    /// Limits on image pulls, and on the use of pulled images.
    pub image_pulls: ImagePulls,
    /// When container logs are rotated.
    pub log_rotation: LogRotation,
    /// Path of the `CredentialProviderConfig` file, which configures registry credential providers.
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider binaries.
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Total time for pods to terminate during a node shutdown. Zero disables graceful shutdown. Equivalent
    /// to the kubelet's `shutdownGracePeriod`.
    pub shutdown_grace_period: Duration,
    /// The final part of `shutdown_grace_period`, reserved for critical pods.
    pub shutdown_grace_period_critical_pods: Duration,
    /// Shutdown periods by pod priority. If not empty, they replace `shutdown_grace_period`.
    pub shutdown_grace_period_by_pod_priority: Vec<ShutdownPeriod>,
    /// Directory of static pod manifests. Default: `manifests` in `root_dir`.
    pub static_pod_path: Option<PathBuf>,
    /// The API's validation of pods, for static pods. Without it, only their names and references are checked.
    #[serde(skip)]
    pub validate_static_pod: Option<crate::manifest::Validate>,
    /// Whether pods without a seccomp profile use `RuntimeDefault`. Equivalent to the kubelet's
    /// `seccompDefault`.
    pub seccomp_default: bool,
    /// Unsafe sysctls that pods may set, such as `kernel.msg*`. Equivalent to the kubelet's
    /// `allowedUnsafeSysctls`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The command whose output is served at `/diagnosis`. If it is empty, that path does not exist.
    pub diagnosis_command: Vec<String>,
    /// The kubelet version reported in Node status.
    pub kubelet_version: String,
    /// How often the Node status is recomputed. A changed status is written to the API server.
    pub status_interval: Duration,
    /// Maximum interval between writes of an unchanged Node status.
    pub status_report_interval: Duration,
    /// Interval between full listings of the runtime's containers while its event stream is healthy.
    pub relist_interval: Duration,
    /// How often the node's Lease is renewed.
    pub lease_interval: Duration,
    /// The duration of the node's Lease.
    pub lease_duration: Duration,
}

/// Swap configuration. Equivalent to the kubelet's `memorySwap`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct MemorySwap {
    /// Which containers may use swap. Applies only on cgroup v2.
    pub swap_behavior: SwapBehavior,
}

/// Which containers may use swap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SwapBehavior {
    /// No container may use swap.
    #[default]
    #[serde(alias = "")]
    NoSwap,
    /// Containers in Burstable pods may use swap in proportion to their memory requests.
    LimitedSwap,
}

/// TLS files of the agent's HTTPS server. Reloaded when they change.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerTls {
    /// Certificate chain, PEM.
    pub certificate: PathBuf,
    /// Private key, PEM.
    pub key: PathBuf,
    /// Path of the PEM-encoded CA certificate used to verify client certificates.
    pub client_ca: PathBuf,
}

/// The time that a range of pod priorities gets during a node shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ShutdownPeriod {
    /// The lowest priority of the range.
    pub priority: i32,
    /// Seconds for the pods to terminate and for their volumes to be unmounted.
    pub shutdown_grace_period_seconds: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            node_name: String::new(),
            node_ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
            secondary_node_ip: None,
            external_cloud_provider: false,
            provider_id: None,
            labels: BTreeMap::new(),
            register_with_taints: Vec::new(),
            root_dir: PathBuf::from("/var/lib/kontiki/agent"),
            log_dir: None,
            host_root: None,
            published_root: None,
            runtime_endpoint: PathBuf::from("/run/kontiki/runtime.sock"),
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".into(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            pods_max: limits::PODS_MAX,
            pods_per_core: 0,
            cpu_cfs_quota: true,
            restart_delay_max: None,
            status_images_max: limits::NODE_IMAGES_MAX,
            server_addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, api::listeners::AGENT.port)),
            server_tls: None,
            cgroup_root: String::new(),
            runs_volume_tasks: false,
            eviction_hard: eviction::signal::DEFAULTS.map(|(name, text)| (name.into(), text.into())).into(),
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_max_pod_grace_period: 0,
            eviction_minimum_reclaim: BTreeMap::new(),
            eviction_pressure_transition_period: client::timers::PRESSURE_TRANSITION,
            cpu_manager_policy: cpu::Policy::None,
            reserved_system_cpus: String::new(),
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            pod_pids_limit: None,
            single_process_oom_kill: false,
            local_volume_trash_seconds: limits::TRASH_SECONDS,
            memory_swap: MemorySwap::default(),
            image_gc: ImageGc::default(),
            image_pulls: ImagePulls::default(),
            log_rotation: LogRotation::default(),
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: None,
            shutdown_grace_period: Duration::ZERO,
            shutdown_grace_period_critical_pods: Duration::ZERO,
            shutdown_grace_period_by_pod_priority: Vec::new(),
            static_pod_path: None,
            validate_static_pod: None,
            seccomp_default: false,
            allowed_unsafe_sysctls: Vec::new(),
            diagnosis_command: Vec::new(),
            kubelet_version: concat!("v1.37.0-kontiki", env!("CARGO_PKG_VERSION")).into(),
            status_interval: Duration::from_secs(10),
            status_report_interval: Duration::from_secs(5 * 60),
            relist_interval: limits::RELIST_SLOW,
            lease_interval: client::timers::NODE_LEASE_INTERVAL,
            lease_duration: client::timers::NODE_GRACE,
        }
    }
}

fn amount(text: &str) -> Option<Quantity> {
    text.parse::<Quantity>().ok().filter(|amount| !amount.is_negative())
}

impl Options {
    /// The node's addresses, the primary one first.
    pub fn node_ips(&self) -> Vec<String> {
        [self.node_ip].iter().chain(&self.secondary_node_ip).map(ToString::to_string).collect()
    }

    /// Validates the options.
    pub fn validate(&self) -> Result<(), Error> {
        let fault = |text: &str| Err(Error::Options(text.to_owned()));
        if self.node_name.is_empty() {
            return fault("nodeName is empty");
        }
        if !self.root_dir.is_absolute() {
            return fault("rootDir is not an absolute path");
        }
        if self.lease_interval.is_zero() || self.status_interval.is_zero() || self.relist_interval.is_zero() {
            return fault("the lease, status and relist intervals must not be zero");
        }
        if self.lease_duration <= self.lease_interval {
            return fault("leaseDuration is not longer than leaseInterval");
        }
        for (key, reserved) in
            [("systemReserved", &self.system_reserved), ("kubeReserved", &self.kube_reserved)]
        {
            for (name, text) in reserved {
                if !["cpu", "memory", "ephemeral-storage", "pid"].contains(&name.as_str())
                    || amount(text).is_none()
                {
                    return Err(Error::Options(format!(
                        "{key}: {name} must be cpu, memory, ephemeral-storage or pid, with a valid quantity"
                    )));
                }
            }
        }
        self.image_gc.validate()?;
        self.image_pulls.validate()?;
        eviction::signal::minimum_reclaims(&self.eviction_minimum_reclaim)?;
        SoftThresholds::parse(&self.eviction_soft, &self.eviction_soft_grace_period)?;
        Threshold::parse(&self.eviction_hard).map(|_| ())
    }

    /// Returns the sum of `systemReserved` (or its default) and `kubeReserved` for a resource.
    fn reserved(&self, resource: &str, system_default: u64, unit: fn(Quantity) -> u64) -> u64 {
        let [system, kube] = [&self.system_reserved, &self.kube_reserved]
            .map(|reserved| reserved.get(resource).and_then(|text| amount(text)).map(unit));
        system.unwrap_or(system_default).saturating_add(kube.unwrap_or(0))
    }

    /// Returns the CPU that `systemReserved` and `kubeReserved` reserve, in millicores.
    pub(crate) fn reserved_cpu_millis(&self) -> u64 {
        self.reserved("cpu", limits::SYSTEM_CPU_MILLIS, |cpu| cpu.millis().unsigned_abs())
    }

    /// Returns the CPU allocatable to pods, in millicores. As in the kubelet, `reservedSystemCPUs` overrides
    /// the reserved quantities.
    pub fn pods_cpu_millis(&self, facts: &Facts) -> u64 {
        let reserved = match cpu::set::parse(&self.reserved_system_cpus).map_or(0, |cpus| cpus.len() as u64) {
            0 => self.reserved_cpu_millis(),
            cpus => cpus * 1_000,
        };
        facts.cpus.saturating_mul(1_000).saturating_sub(reserved)
    }

    /// Returns the number of pods that fit on the node.
    pub fn pod_capacity(&self, facts: &Facts) -> u32 {
        match u32::try_from(facts.cpus).unwrap_or(u32::MAX).saturating_mul(self.pods_per_core) {
            0 => self.pods_max,
            by_cpus => by_cpus.min(self.pods_max),
        }
    }

    /// The memory limit of all pods together, in bytes.
    pub fn pods_memory_bytes(&self, facts: &Facts) -> u64 {
        let default = limits::SYSTEM_MEMORY_BYTES.min(facts.memory_bytes / 10);
        let reserved = self.reserved("memory", default, |memory| memory.units().unsigned_abs());
        facts.ordinary_memory_bytes().saturating_sub(reserved)
    }

    /// The memory that pods may request, in bytes. The hard eviction threshold is subtracted, so that pods
    /// that stay within their requests never trigger an eviction.
    pub fn allocatable_memory_bytes(&self, facts: &Facts) -> u64 {
        self.pods_memory_bytes(facts)
            .saturating_sub(self.hard_threshold(eviction::Signal::Memory, facts.memory_bytes))
    }

    /// The ephemeral storage that pods may request, in bytes, without the reservations and the hard eviction
    /// threshold.
    pub fn allocatable_disk_bytes(&self, facts: &Facts) -> u64 {
        let reserved = self.reserved("ephemeral-storage", 0, |bytes| bytes.units().unsigned_abs());
        let threshold = self.hard_threshold(eviction::Signal::Disk, facts.disk_bytes);
        facts.disk_bytes.saturating_sub(reserved).saturating_sub(threshold)
    }

    /// The limit on the processes and threads of all pods together. `None` if no PIDs are reserved, or all.
    pub(crate) fn pods_pids(&self, facts: &Facts) -> Option<u64> {
        let reserved = self.reserved("pid", 0, |count| count.units().unsigned_abs());
        (1..facts.pids).contains(&reserved).then(|| facts.pids - reserved)
    }

    fn hard_threshold(&self, signal: eviction::Signal, capacity: u64) -> u64 {
        let thresholds = Threshold::parse(&self.eviction_hard).unwrap_or_default();
        thresholds
            .iter()
            .find(|threshold| threshold.signal == signal)
            .map_or(0, |found| found.amount(capacity))
    }

    /// Directory of one pod's volumes and files.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// Directory of static pod manifests.
    pub fn manifests_dir(&self) -> PathBuf {
        self.static_pod_path.clone().unwrap_or_else(|| self.root_dir.join("manifests"))
    }

    /// Returns the directory of a `Localhost` seccomp profile. There are two candidates if the kubelet's path
    /// had profiles before the agent started.
    pub fn seccomp_dir(&self, profile: &str) -> PathBuf {
        let published = self.kubelet_dir().join("seccomp");
        if published.join(profile).exists() { published } else { self.root_dir.join("seccomp") }
    }

    /// Returns the directory below which volumes are mounted and plugins have their sockets.
    pub fn kubelet_dir(&self) -> &Path {
        self.published_root.as_deref().unwrap_or(&self.root_dir)
    }

    /// Returns the parent of all pod directories.
    pub fn pods_dir(&self) -> PathBuf {
        self.kubelet_dir().join("pods")
    }

    /// Directory of local persistent volumes, which outlive pods.
    pub fn volumes_dir(&self) -> PathBuf {
        self.root_dir.join("volumes")
    }

    /// Directory of one pod's logs.
    pub fn pod_log_dir(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.log_root().join(format!("{namespace}_{name}_{uid}"))
    }

    /// [`Self::pod_log_dir`] for a Pod object.
    pub fn log_dir_of(&self, pod: &Pod) -> PathBuf {
        self.pod_log_dir(spec::namespace(pod), spec::name(pod), spec::uid(pod))
    }

    /// Returns the parent of all pod log directories.
    pub fn log_root(&self) -> PathBuf {
        self.logs_dir().join("pods")
    }

    /// Directory of the container log symlinks.
    pub fn log_links_dir(&self) -> PathBuf {
        self.logs_dir().join("containers")
    }

    /// Parent of the pod log and log symlink directories.
    pub fn logs_dir(&self) -> PathBuf {
        self.log_dir.clone().unwrap_or_else(|| self.root_dir.join("logs"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_threshold_is_not_allocatable() {
        let facts = Facts { disk_bytes: 1_000, ..Facts::default() };
        assert_eq!(Options::default().allocatable_disk_bytes(&facts), 900);
        let kube_reserved = [("ephemeral-storage".to_owned(), "200".to_owned())].into();
        let options = Options { node_name: "n".into(), kube_reserved, ..Options::default() };
        options.validate().unwrap();
        assert_eq!(options.allocatable_disk_bytes(&facts), 700);
    }

    #[test]
    fn the_agents_reservation_is_added_to_the_systems_or_its_default() {
        let cpu = |text: &str| BTreeMap::from([("cpu".to_owned(), text.to_owned())]);
        let millis = |options: &Options| options.reserved("cpu", 100, |cpu| cpu.millis().unsigned_abs());
        let options = Options { kube_reserved: cpu("50m"), ..Options::default() };
        assert_eq!(millis(&options), 150);
        assert_eq!(millis(&Options { system_reserved: cpu("1"), ..options }), 1050);
    }

    #[test]
    fn the_lower_pod_limit_applies() {
        let facts = Facts { cpus: 4, ..Facts::default() };
        let capacity = |pods_per_core| Options { pods_per_core, ..Options::default() }.pod_capacity(&facts);
        assert_eq!([0, 10, 50].map(capacity), [110, 40, 110]);
    }

    #[test]
    fn a_broad_sysctl_pattern_does_not_keep_the_node_down() {
        let allowed_unsafe_sysctls = vec!["kernel.*".to_owned()];
        Options { node_name: "n".into(), allowed_unsafe_sysctls, ..Options::default() }.validate().unwrap();
    }
}
