//! What an agent is told before it starts. Nothing else is global: directories, cgroups, ports and names all
//! derive from here, so several agents live on one machine.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, Taint};
use serde::{Deserialize, Serialize};

use crate::{
    Error, cpu,
    eviction::{self, signal::Threshold, soft::Soft},
    limits, spec,
    sys::Facts,
};

/// Options of an [`Agent`](crate::Agent).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Options {
    /// Name of the Node object. No default.
    pub node_name: String,
    /// InternalIP of the node: where the API server reaches the agent, and what pods see as host IP.
    pub node_ip: IpAddr,
    /// A second InternalIP, of the other address family.
    pub secondary_node_ip: Option<IpAddr>,
    /// Whether a cloud-controller-manager initializes the Node and says what its addresses are.
    pub external_cloud_provider: bool,
    /// What the cloud calls this machine. It is written when the Node is created.
    pub provider_id: Option<String>,
    /// Labels put on the Node besides the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints of the Node when it is created. As the kubelet's `registerWithTaints`.
    pub register_with_taints: Vec<Taint>,
    /// Everything of the agent: pods' files below `pods/`, the data of node-local volumes below `volumes/`.
    pub root_dir: PathBuf,
    /// Container logs below `pods/`, links to them below `containers/`. Default: `logs` in `root_dir`.
    pub log_dir: Option<PathBuf>,
    /// Root of the machine, below which the agent publishes the [kubelet's paths](crate::host_paths). `None` for a node that shares its machine.
    pub host_root: Option<PathBuf>,
    /// Unix socket of the CRI runtime.
    pub runtime_endpoint: PathBuf,
    /// Cluster DNS servers, written into pods with dnsPolicy ClusterFirst. Empty: pods get the host's.
    pub cluster_dns: Vec<IpAddr>,
    /// Domain of the cluster, for search lists.
    pub cluster_domain: String,
    /// The host's resolver configuration, for dnsPolicy Default.
    pub resolv_conf: PathBuf,
    /// Pods the node takes.
    pub pods_max: u32,
    /// Where the agent's HTTPS server listens; port 0 takes a free one.
    pub server_addr: SocketAddr,
    /// Certificates of the server; without them it does not start (and logs and exec do not work).
    pub server_tls: Option<ServerTls>,
    /// Parent of all pod cgroups, as CRI understands it; empty for the root.
    pub cgroup_root: String,
    /// Whether the Node advertises volume backups. [`Agent::with_volume_engine`](crate::Agent::with_volume_engine) sets this.
    #[serde(skip)]
    pub runs_volume_tasks: bool,
    /// What has to be left of memory, disk and process ids; with less, pods are evicted. As the kubelet's `evictionHard`, with its defaults.
    pub eviction_hard: BTreeMap<String, String>,
    /// The same with patience: pods are evicted when there was less for a whole grace period. As the kubelet's `evictionSoft`.
    pub eviction_soft: BTreeMap<String, String>,
    /// The grace period of each of them, such as `1m30s`.
    pub eviction_soft_grace_period: BTreeMap<String, String>,
    /// Most seconds that a pod has to end when it is evicted for a soft threshold.
    pub eviction_max_pod_grace_period: u32,
    /// Whether containers can have CPUs to themselves.
    pub cpu_manager_policy: cpu::Policy,
    /// CPUs for the system, such as `0-1`: they are not allocatable, and no container has them to itself.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    /// `cpu` and `memory` that pods leave to the system, as the kubelet's `systemReserved`. See [`limits::SYSTEM_MEMORY_BYTES`] for the defaults.
    pub system_reserved: BTreeMap<String, String>,
    /// The same for the agent and the runtime, as the kubelet's `kubeReserved`. The two are added.
    pub kube_reserved: BTreeMap<String, String>,
    /// Most processes and threads of one pod, as the kubelet's `podPidsLimit`; 0 or less for no limit. 16,384 when not set.
    pub pod_pids_limit: Option<i64>,
    /// Under cgroup v2, whether a container that is out of memory loses one process and not all. As the kubelet's `singleProcessOOMKill`.
    #[serde(rename = "singleProcessOOMKill")]
    pub single_process_oom_kill: bool,
    /// Seconds that the data of a deleted local volume stays in the trash; a day by default. At most an hour under `DiskPressure`.
    pub local_volume_trash_seconds: u64,
    /// Whether containers may use swap.
    pub memory_swap: MemorySwap,
    /// File of kind `CredentialProviderConfig`: plugins that get credentials for registries.
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of those binaries.
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Time for all pods to end when the machine shuts down; zero leaves them to the machine. As the kubelet's `shutdownGracePeriod`.
    pub shutdown_grace_period: Duration,
    /// The last part of it, for pods that the system needs.
    pub shutdown_grace_period_critical_pods: Duration,
    /// Directory of manifests of static pods. Default: `manifests` in `root_dir`.
    pub static_pod_path: Option<PathBuf>,
    /// Pods that say nothing about system calls get the profile `RuntimeDefault` instead of none. As the kubelet's `seccompDefault`.
    pub seccomp_default: bool,
    /// Kernel settings that pods may have besides the safe ones, such as `kernel.msg*`. As the kubelet's `allowedUnsafeSysctls`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Version in the node's status.
    pub kubelet_version: String,
    /// How often the node's status is computed. It is written when it changed.
    pub status_interval: Duration,
    /// How long an unchanged node status may go unwritten.
    pub status_report_interval: Duration,
    /// How often everything in the runtime is listed while its event stream works.
    pub relist_interval: Duration,
    /// How often the node's Lease is renewed.
    pub lease_interval: Duration,
    /// How long the Lease is good for.
    pub lease_duration: Duration,
}

/// As the kubelet's `memorySwap`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct MemorySwap {
    /// Who may swap. It holds on cgroup v2 only.
    pub swap_behavior: SwapBehavior,
}

/// Which containers may use swap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwapBehavior {
    /// None.
    #[default]
    NoSwap,
    /// Those of Burstable pods, in proportion to the memory that they ask for.
    LimitedSwap,
}

/// Files of the agent's HTTPS server. They are read again when they change.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerTls {
    /// Certificate chain, PEM.
    pub certificate: PathBuf,
    /// Private key, PEM.
    pub key: PathBuf,
    /// The CA whose client certificates are trusted, PEM.
    pub client_ca: PathBuf,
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
            runtime_endpoint: PathBuf::from("/run/kontiki/runtime.sock"),
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".into(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            pods_max: limits::PODS_MAX,
            server_addr: SocketAddr::from((Ipv4Addr::UNSPECIFIED, api::listeners::AGENT.port)),
            server_tls: None,
            cgroup_root: String::new(),
            runs_volume_tasks: false,
            eviction_hard: eviction::signal::DEFAULTS.map(|(name, text)| (name.into(), text.into())).into(),
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_max_pod_grace_period: 0,
            cpu_manager_policy: cpu::Policy::None,
            reserved_system_cpus: String::new(),
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            pod_pids_limit: None,
            single_process_oom_kill: false,
            local_volume_trash_seconds: limits::TRASH_SECONDS,
            memory_swap: MemorySwap::default(),
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: None,
            shutdown_grace_period: Duration::ZERO,
            shutdown_grace_period_critical_pods: Duration::ZERO,
            static_pod_path: None,
            seccomp_default: false,
            allowed_unsafe_sysctls: Vec::new(),
            kubelet_version: concat!("v1.37.0-kontiki", env!("CARGO_PKG_VERSION")).into(),
            status_interval: Duration::from_secs(10),
            status_report_interval: Duration::from_secs(5 * 60),
            relist_interval: limits::RELIST_SLOW,
            lease_interval: Duration::from_secs(10),
            lease_duration: Duration::from_secs(40),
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

    /// Says what is wrong, if anything.
    pub fn validate(&self) -> Result<(), Error> {
        let fault = |text: &str| Err(Error::Options(text.to_owned()));
        if self.node_name.is_empty() {
            return fault("nodeName is empty");
        }
        if !self.root_dir.is_absolute() {
            return fault("rootDir is not an absolute path");
        }
        if self.lease_interval.is_zero() || self.status_interval.is_zero() || self.relist_interval.is_zero() {
            return fault("an interval is zero");
        }
        if self.lease_duration <= self.lease_interval {
            return fault("leaseDuration is not longer than leaseInterval");
        }
        for (key, reserved) in
            [("systemReserved", &self.system_reserved), ("kubeReserved", &self.kube_reserved)]
        {
            for (name, text) in reserved {
                if !["cpu", "memory"].contains(&name.as_str()) || amount(text).is_none() {
                    return Err(Error::Options(format!("{key}: {name} is not cpu or memory with an amount")));
                }
            }
        }
        Soft::parse(&self.eviction_soft, &self.eviction_soft_grace_period)?;
        Threshold::parse(&self.eviction_hard).map(|_| ())
    }

    /// What the system has, or its default, and what the agent has.
    fn reserved(&self, resource: &str, system_default: u64, unit: fn(Quantity) -> u64) -> u64 {
        let [system, kube] = [&self.system_reserved, &self.kube_reserved]
            .map(|reserved| reserved.get(resource).and_then(|text| amount(text)).map(unit));
        system.unwrap_or(system_default).saturating_add(kube.unwrap_or(0))
    }

    /// Thousandths of a CPU that are for pods. Reserved CPUs count instead of a reserved amount, as under a kubelet.
    pub fn pods_cpu_millis(&self, facts: &Facts) -> u64 {
        let reserved = match cpu::set::parse(&self.reserved_system_cpus).map_or(0, |cpus| cpus.len() as u64) {
            0 => self.reserved("cpu", limits::SYSTEM_CPU_MILLIS, |cpu| cpu.millis().unsigned_abs()),
            cpus => cpus * 1_000,
        };
        facts.cpus.saturating_mul(1_000).saturating_sub(reserved)
    }

    /// The memory limit of all pods together, in bytes.
    pub fn pods_memory_bytes(&self, facts: &Facts) -> u64 {
        let default = limits::SYSTEM_MEMORY_BYTES.min(facts.memory_bytes / 10);
        let reserved = self.reserved("memory", default, |memory| memory.units().unsigned_abs());
        facts.ordinary_memory_bytes().saturating_sub(reserved)
    }

    /// The memory that pods may request, in bytes. Pods that stay within their requests then never cross the hard eviction threshold.
    pub fn allocatable_memory_bytes(&self, facts: &Facts) -> u64 {
        let thresholds = Threshold::parse(&self.eviction_hard).unwrap_or_default();
        let threshold = thresholds.iter().find(|threshold| threshold.signal == eviction::Signal::Memory);
        self.pods_memory_bytes(facts)
            .saturating_sub(threshold.map_or(0, |threshold| threshold.amount(facts.memory_bytes)))
    }

    /// Directory of one pod's volumes and files.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// Directory of manifests of static pods.
    pub fn manifests_dir(&self) -> PathBuf {
        self.static_pod_path.clone().unwrap_or_else(|| self.root_dir.join("manifests"))
    }

    /// Directory of the profiles that pods name with type `Localhost`.
    pub fn seccomp_dir(&self) -> PathBuf {
        self.root_dir.join("seccomp")
    }

    /// Directory of all pods.
    pub fn pods_dir(&self) -> PathBuf {
        self.root_dir.join("pods")
    }

    /// Directory of the volumes that live on this node, whatever becomes of pods.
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

    /// Directory of all pods' logs.
    pub fn log_root(&self) -> PathBuf {
        self.logs_dir().join("pods")
    }

    /// Directory of the links to the logs of all containers.
    pub fn log_links_dir(&self) -> PathBuf {
        self.logs_dir().join("containers")
    }

    /// The directory that holds both.
    pub fn logs_dir(&self) -> PathBuf {
        self.log_dir.clone().unwrap_or_else(|| self.root_dir.join("logs"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agents_reservation_is_added_to_the_systems_or_its_default() {
        let cpu = |text: &str| BTreeMap::from([("cpu".to_owned(), text.to_owned())]);
        let millis = |options: &Options| options.reserved("cpu", 100, |cpu| cpu.millis().unsigned_abs());
        let options = Options { kube_reserved: cpu("50m"), ..Options::default() };
        assert_eq!(millis(&options), 150);
        assert_eq!(millis(&Options { system_reserved: cpu("1"), ..options }), 1050);
    }
}
