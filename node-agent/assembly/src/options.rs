//! Node options, and the component options derived from them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use client::grpc::ClientTls;
use k8s_openapi::api::core::v1::Taint;
use network::{
    Cidrs, Family, firewall,
    pod::Encapsulation,
    policy,
    proxy::{self, Proxy},
};
use operations::{
    files::failed,
    settings::{CloudProvider, Component, DEFAULT_DOMAIN, PodEncryption, http_proxy, ranges},
};
use serde::{Deserialize, Serialize};

use crate::{Error, kubelet::CrashLoopBackOff, registration, resolver::resolv_conf};

/// Options of an [`Agent`](crate::Agent).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Name of the node. No default.
    pub name: String,
    /// Node IP, at which servers and other nodes reach this one.
    pub address: IpAddr,
    /// Node IP of the other address family, in a dual-stack cluster.
    pub secondary_address: Option<IpAddr>,
    /// Port of the agent's HTTPS server.
    pub port: u16,
    /// Data directory of the node, as an absolute path. No default.
    pub data_dir: PathBuf,
    /// Distinguishes agents on the same machine in cgroup and nftables table names. Defaults to the node
    /// name.
    pub instance: String,
    /// URLs of the API servers, `https://host:port`. No default.
    pub servers: Vec<String>,
    /// The `--join` server or virtual IP. A joined node fetches the server list from it when no known server
    /// responds.
    #[serde(skip)]
    pub join_address: Option<String>,
    /// Certificate of the cluster CA.
    pub ca: PathBuf,
    /// Client certificate of the node.
    pub client_certificate: PathBuf,
    /// Key of the client certificate.
    pub client_key: PathBuf,
    /// Serving certificate of the node.
    pub server_certificate: PathBuf,
    /// Key of the serving certificate.
    pub server_key: PathBuf,
    /// Network namespace to run in. The caller must enter it before starting any threads, because namespaces
    /// are per thread.
    pub network_namespace: Option<PathBuf>,
    /// HTTP and HTTPS ports of the ingress proxy. They are open only while Ingresses exist.
    pub ingress_ports: [u16; 2],
    /// CIDRs of the proxies and load balancers that Ingresses and Gateways trust to report client addresses.
    pub ingress_trusted_proxies: Vec<ipnet::IpNet>,
    /// Whether the trusted proxies use the PROXY protocol.
    pub ingress_proxy_protocol: bool,
    /// Memory limit of the ingress proxy, in MiB. The proxy is killed and restarted if it exceeds the limit.
    #[serde(rename = "ingressMemoryLimitMiB")]
    pub ingress_memory_limit_mib: u32,
    /// Directories whose image archives are imported at start.
    pub image_dirs: Vec<PathBuf>,
    /// File with registry mirrors, credentials and certificates, in the k3s `registries.yaml` format. Falls
    /// back to `/etc/kontiki/registries.yaml`, then to the k3s file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_registry: Option<PathBuf>,
    /// Socket of an external CRI runtime. Defaults to the built-in runtime.
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Timeout of requests to the runtime, except for image pulls, container stops and streams. Default: 2m.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_request_timeout: Option<String>,
    /// Command that starts a pod's shim. If empty, this binary's `shim` subcommand is used.
    pub shim_command: Vec<String>,
    /// Command that reports this machine's faults to `kontiki doctor` on a server. It depends on the binary, so
    /// it is not saved.
    #[doc(hidden)]
    #[serde(skip)]
    pub diagnosis_command: Vec<String>,
    /// Pod CIDRs of the cluster: one, or one of each address family.
    pub cluster_cidr: Cidrs,
    /// Service CIDRs, with the same address families as the pod CIDRs.
    pub service_cidr: Cidrs,
    /// When to use VXLAN for traffic to pods on other nodes. By default, it is used if there is a router
    /// between the nodes.
    pub encapsulation: Encapsulation,
    /// Encryption of pod traffic between nodes. Defaults to the cluster's setting when the node joined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_encryption: Option<PodEncryption>,
    /// DNS suffix of the cluster. A joined node uses the cluster's. Also accepted as `clusterDomain`.
    #[serde(alias = "clusterDomain")]
    pub domain: String,
    /// Name servers of pods that use cluster DNS, such as a node-local cache. Default: the tenth address of the
    /// Service CIDR.
    #[serde(rename = "clusterDNS", skip_serializing_if = "Vec::is_empty")]
    pub cluster_dns: Vec<IpAddr>,
    /// Resolver configuration that pods and cluster DNS use instead of the host's. If empty, pods inherit nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolv_conf: Option<PathBuf>,
    /// With `external`, a cloud-controller-manager initializes the node and sets its addresses.
    pub cloud_provider: Option<CloudProvider>,
    /// Provider ID of this machine, if the cloud-controller-manager cannot determine it.
    #[serde(rename = "providerID")]
    pub provider_id: Option<String>,
    /// Node labels, applied at every start.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub node_labels: BTreeMap<String, String>,
    /// Node taints as `KEY[=VALUE]:EFFECT`, applied at first registration.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_taints: Vec<String>,
    /// Further taints for the first registration, as objects with `key`, `value` and `effect`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub register_with_taints: Vec<Taint>,
    /// Built-in components to disable: `ingress`, `servicelb`, `local-storage`, `dns`, `pod-network`,
    /// `service-proxy`, `network-policy`, `history`, `monitoring`, `console`, `retained-logs`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disable: Vec<Component>,
    /// URL of the proxy for image pulls over plain HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_proxy: Option<String>,
    /// URL of the proxy for image pulls over HTTPS. If neither proxy is set, the proxy environment variables
    /// apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https_proxy: Option<String>,
    /// Domains, addresses and CIDRs that bypass the proxy, in addition to the cluster's own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_proxy: Vec<String>,
    /// Maximum number of processes and threads in one pod; -1 for no limit. 16,384 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_pids_limit: Option<i64>,
    /// Maximum number of pods on the node. Also accepted as `maxPods`.
    #[serde(alias = "maxPods")]
    pub pods_max: u32,
    /// Maximum number of pods per CPU, up to `maxPods`. Default: no such limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pods_per_core: Option<u32>,
    /// Whether the CPU limits of new containers are enforced. Default: true.
    #[serde(rename = "cpuCFSQuota", skip_serializing_if = "Option::is_none")]
    pub cpu_cfs_quota: Option<bool>,
    /// `maxContainerRestartPeriod` limits the restart backoff of containers, from 1s to the default of 5m.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crash_loop_back_off: Option<CrashLoopBackOff>,
    /// How often the Node status is computed. Default: 10s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_status_update_frequency: Option<String>,
    /// How often an unchanged Node status is written. Default: `nodeStatusUpdateFrequency` if set, otherwise 5m.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_status_report_frequency: Option<String>,
    /// Maximum number of images in the Node status; -1 for no limit. Default: 50.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_status_max_images: Option<i32>,
    /// Duration of the node's Lease, which is renewed four times as often. Default: 40.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_lease_duration_seconds: Option<u32>,
    /// Disk space for compressed retained logs (rotated files, terminated containers, deleted pods); 0
    /// disables retention. Default: 1Gi.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retained_logs_size: Option<String>,
    /// Maximum age of retained logs. Default: 7d.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retained_logs_age: Option<String>,
    /// OTLP/HTTP receiver to forward all pod logs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logs_otlp_url: Option<String>,
    /// File with HTTP headers for the OTLP receiver, such as credentials, one per line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logs_otlp_headers: Option<PathBuf>,
    /// Elasticsearch or OpenSearch URL to forward all pod logs to; the path selects the index, as in
    /// /INDEX/_bulk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logs_elasticsearch_url: Option<String>,
    /// File with HTTP headers for Elasticsearch, such as credentials, one per line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logs_elasticsearch_headers: Option<PathBuf>,
    /// CA certificates for verifying log receivers. Default: the system trust store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logs_ca: Option<PathBuf>,
    /// Whether pods without a seccomp profile get `RuntimeDefault` instead of none.
    pub seccomp_default: bool,
    /// Unsafe sysctls that pods may set, such as `kernel.msg*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Directory of static pod manifests; `agent/manifests` in the data directory when not set.
    pub static_pod_path: Option<PathBuf>,
    /// Hard eviction thresholds for memory, disk and PIDs, such as `memory.available: 100Mi`.
    pub eviction_hard: BTreeMap<String, String>,
    /// Whether the signals that `evictionHard` omits keep their default thresholds. Default: false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merge_default_eviction_settings: Option<bool>,
    /// Soft eviction thresholds: pods are evicted only after a grace period.
    pub eviction_soft: BTreeMap<String, String>,
    /// The grace period of each soft threshold, such as `memory.available: 1m30s`.
    pub eviction_soft_grace_period: BTreeMap<String, String>,
    /// Maximum termination grace period, in seconds, of a pod that is evicted for a soft threshold.
    pub eviction_max_pod_grace_period: u32,
    /// How far above a threshold an eviction raises each resource, such as `nodefs.available: 1Gi`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub eviction_minimum_reclaim: BTreeMap<String, String>,
    /// How long a pressure condition persists after the pressure has ended. Default: 5m.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eviction_pressure_transition_period: Option<String>,
    /// With `static`, containers of Guaranteed pods that request whole CPUs get exclusive CPUs.
    pub cpu_manager_policy: node_agent::cpu::Policy,
    /// CPUs that are reserved for the system, such as `0-1`.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    /// `cpu`, `memory`, `ephemeral-storage` and `pid` reserved for the system. Defaults to 100m of CPU and 256Mi
    /// of memory. The memory default is capped at a tenth of the node's memory.
    pub system_reserved: BTreeMap<String, String>,
    /// Resources reserved for the agent and the runtime, in addition to `systemReserved`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kube_reserved: BTreeMap<String, String>,
    /// Under cgroup v2, whether the OOM killer kills a single process instead of the whole container.
    #[serde(rename = "singleProcessOOMKill")]
    pub single_process_oom_kill: bool,
    /// Seconds to keep a deleted local volume's data in the trash. Defaults to one day. A full disk can
    /// shorten it.
    pub local_volume_trash_s: u64,
    /// Whether containers may use swap.
    pub memory_swap: node_agent::MemorySwap,
    /// Image filesystem usage, in percent, at which unused images are removed; 100 disables this. Default: 85.
    #[serde(rename = "imageGCHighThresholdPercent", skip_serializing_if = "Option::is_none")]
    pub image_gc_high_threshold_percent: Option<u8>,
    /// Image filesystem usage, in percent, at which the removal of images stops. Default: 80.
    #[serde(rename = "imageGCLowThresholdPercent", skip_serializing_if = "Option::is_none")]
    pub image_gc_low_threshold_percent: Option<u8>,
    /// How long a new image is exempt from removal. Default: 2m, but no time under disk pressure.
    #[serde(rename = "imageMinimumGCAge", skip_serializing_if = "Option::is_none")]
    pub image_minimum_gc_age: Option<String>,
    /// How long an image may stay unused, such as `168h`. Default: no limit.
    #[serde(rename = "imageMaximumGCAge", skip_serializing_if = "Option::is_none")]
    pub image_maximum_gc_age: Option<String>,
    /// Whether to pull one image at a time. Default: four at a time per namespace and registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serialize_image_pulls: Option<bool>,
    /// Maximum number of concurrent image pulls on the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_parallel_image_pulls: Option<u32>,
    /// Image pulls that may start per second; 0 for no limit. Default: 5 with `registryBurst`, otherwise 0.
    #[serde(rename = "registryPullQPS", skip_serializing_if = "Option::is_none")]
    pub registry_pull_qps: Option<u32>,
    /// Image pulls that may start at once in spite of `registryPullQPS`. Default: 10.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_burst: Option<u32>,
    /// Which images on the node a pod may use without credentials. Default: `NeverVerifyPreloadedImages`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_pull_credentials_verification_policy: Option<node_agent::ImageVerificationPolicy>,
    /// Images that the policy `NeverVerifyAllowlistedImages` exempts, such as `registry.example/team/*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preloaded_images_verification_allowlist: Vec<String>,
    /// Size at which a container log is rotated; a negative size disables rotation. Default: 10Mi.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_log_max_size: Option<String>,
    /// Maximum number of log files per container. Default: 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_log_max_files: Option<usize>,
    /// A `CredentialProviderConfig` file or directory, which names the image credential providers.
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential providers' binaries.
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Time for graceful node shutdown; `0s` disables it. Default: 40s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutdown_grace_period: Option<String>,
    /// The end of the shutdown grace period that is reserved for critical pods. Default: none if
    /// `shutdownGracePeriod` is set, otherwise 10s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutdown_grace_period_critical_pods: Option<String>,
    /// The earlier form of `shutdownGracePeriod`, which overrides it.
    pub shutdown_grace_period_seconds: u64,
    /// The earlier form of `shutdownGracePeriodCriticalPods`. Either of the newer settings overrides it.
    pub shutdown_grace_period_critical_pods_seconds: u64,
    /// Shutdown periods by pod priority. If not empty, they replace `shutdownGracePeriod`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shutdown_grace_period_by_pod_priority: Vec<node_agent::ShutdownPeriod>,
}

impl Default for Options {
    fn default() -> Self {
        let [cluster_cidr, service_cidr] = ranges::defaults();
        Self {
            name: String::new(),
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            secondary_address: None,
            port: api::listeners::AGENT.port,
            data_dir: PathBuf::new(),
            instance: String::new(),
            servers: Vec::new(),
            join_address: None,
            ca: PathBuf::new(),
            client_certificate: PathBuf::new(),
            client_key: PathBuf::new(),
            server_certificate: PathBuf::new(),
            server_key: PathBuf::new(),
            network_namespace: None,
            ingress_ports: [80, 443],
            ingress_trusted_proxies: Vec::new(),
            ingress_proxy_protocol: false,
            ingress_memory_limit_mib: 1024,
            image_dirs: Vec::new(),
            private_registry: None,
            container_runtime_endpoint: None,
            runtime_request_timeout: None,
            shim_command: Vec::new(),
            diagnosis_command: Vec::new(),
            cluster_cidr,
            service_cidr,
            encapsulation: Encapsulation::default(),
            pod_encryption: None,
            domain: DEFAULT_DOMAIN.to_owned(),
            cluster_dns: Vec::new(),
            resolv_conf: None,
            cloud_provider: None,
            provider_id: None,
            node_labels: BTreeMap::new(),
            node_taints: Vec::new(),
            register_with_taints: Vec::new(),
            disable: Vec::new(),
            http_proxy: None,
            https_proxy: None,
            no_proxy: Vec::new(),
            pod_pids_limit: None,
            pods_max: 110,
            pods_per_core: None,
            cpu_cfs_quota: None,
            crash_loop_back_off: None,
            node_status_update_frequency: None,
            node_status_report_frequency: None,
            node_status_max_images: None,
            node_lease_duration_seconds: None,
            retained_logs_size: None,
            retained_logs_age: None,
            logs_otlp_url: None,
            logs_otlp_headers: None,
            logs_elasticsearch_url: None,
            logs_elasticsearch_headers: None,
            logs_ca: None,
            seccomp_default: false,
            allowed_unsafe_sysctls: Vec::new(),
            static_pod_path: None,
            eviction_hard: node_agent::Options::default().eviction_hard,
            merge_default_eviction_settings: None,
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_max_pod_grace_period: 0,
            eviction_minimum_reclaim: BTreeMap::new(),
            eviction_pressure_transition_period: None,
            cpu_manager_policy: node_agent::cpu::Policy::None,
            reserved_system_cpus: String::new(),
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            single_process_oom_kill: false,
            local_volume_trash_s: node_agent::limits::TRASH_SECONDS,
            memory_swap: node_agent::MemorySwap::default(),
            image_gc_high_threshold_percent: None,
            image_gc_low_threshold_percent: None,
            image_minimum_gc_age: None,
            image_maximum_gc_age: None,
            serialize_image_pulls: None,
            max_parallel_image_pulls: None,
            registry_pull_qps: None,
            registry_burst: None,
            image_pull_credentials_verification_policy: None,
            preloaded_images_verification_allowlist: Vec::new(),
            container_log_max_size: None,
            container_log_max_files: None,
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: None,
            shutdown_grace_period: None,
            shutdown_grace_period_critical_pods: None,
            shutdown_grace_period_seconds: 40,
            shutdown_grace_period_critical_pods_seconds: 10,
            shutdown_grace_period_by_pod_priority: Vec::new(),
        }
    }
}

impl Options {
    /// Returns the name that distinguishes this node from others on the same machine.
    #[doc(hidden)]
    pub fn instance(&self) -> &str {
        if self.instance.is_empty() { &self.name } else { &self.instance }
    }

    /// Takes the certificates from `ca.crt`, `client.crt`, `client.key`, `server.crt` and `server.key` in
    /// this directory.
    pub fn use_pki_dir(&mut self, dir: &Path) {
        self.ca = dir.join("ca.crt");
        self.client_certificate = dir.join("client.crt");
        self.client_key = dir.join("client.key");
        self.server_certificate = dir.join("server.crt");
        self.server_key = dir.join("server.key");
    }

    /// Checks the options for missing, invalid or conflicting values.
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |why: &str| Err(Error::Options(why.to_owned()));
        if self.name.is_empty() {
            return refuse("the node needs a name");
        }
        if !self.data_dir.is_absolute() {
            return refuse("the data directory must be an absolute path");
        }
        if self.servers.is_empty() {
            return refuse("at least one server address is required");
        }
        if self.secondary_address.is_some_and(|other| Family::of(other) == Family::of(self.address)) {
            return refuse("the two addresses of a node must be of different families");
        }
        if self.ingress_proxy_protocol && self.ingress_trusted_proxies.is_empty() {
            return refuse("ingressProxyProtocol requires ingressTrustedProxies");
        }
        if self.wireguard().is_some() && self.container_runtime_endpoint.is_some() {
            return refuse(
                "WireGuard needs the built-in container runtime; with another one, use the encryption of its CNI plugin",
            );
        }
        self.kubelet_settings()?;
        self.runtime_timeout()?;
        if self.ingress_memory_limit_mib < 32 {
            return refuse("ingressMemoryLimitMiB must be 32 or more");
        }
        #[cfg(feature = "pod-logs")]
        crate::log_pipeline::settings(self)?;
        #[cfg(not(feature = "pod-logs"))]
        if self.logs_otlp_url.is_some() || self.logs_elasticsearch_url.is_some() {
            return refuse("forwarding logs needs the feature pod-logs");
        }
        for (key, value) in &self.node_labels {
            registration::check_label(key, value)?;
        }
        for url in [&self.http_proxy, &self.https_proxy] {
            http_proxy::check(url.as_deref()).map_err(Error::options)?;
        }
        ranges::check(self.cluster_cidr, self.service_cidr).map_err(|why| Error::Options(why.to_string()))
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        [self.address].into_iter().chain(self.secondary_address).collect()
    }

    /// Returns the wildcard listen address that covers all node addresses. An IPv6 socket also accepts IPv4.
    pub(crate) fn wildcard(&self) -> IpAddr {
        match self.addresses().iter().any(IpAddr::is_ipv6) {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// Validates the options, and creates and canonicalizes the data directory, because mounts are listed by
    /// canonical path.
    pub(crate) fn settled(mut self) -> Result<Self, Error> {
        self.validate()?;
        let real = std::fs::create_dir_all(&self.data_dir).and_then(|()| self.data_dir.canonicalize());
        self.data_dir = real.map_err(failed("use", self.data_dir.clone()))?;
        Ok(self)
    }

    pub(crate) fn tls(&self) -> Result<ClientTls, Error> {
        Ok(self.operations().tls().map_err(operations::join::Error::from)?)
    }

    pub(crate) fn runtime(&self) -> Result<runtime::Options, Error> {
        let shim = if self.shim_command.is_empty() {
            let program = std::env::current_exe().map_err(failed("use", "/proc/self/exe"))?;
            vec![program.display().to_string(), "shim".to_owned()]
        } else {
            self.shim_command.clone()
        };
        let mut options = runtime::Options::in_dir(&self.data_dir, self.instance(), shim);
        options.image_dirs.extend(self.image_dirs.iter().cloned());
        let usual = ["/etc/kontiki/registries.yaml", "/etc/rancher/k3s/registries.yaml"].map(PathBuf::from);
        options.registries_files = self.private_registry.iter().cloned().chain(usual).collect();
        let exceptions =
            http_proxy::exceptions(&self.no_proxy, [self.cluster_cidr, self.service_cidr], &self.domain);
        options.proxies =
            runtime::Proxies { http: self.http_proxy.clone(), https: self.https_proxy.clone(), exceptions };
        options.network.no_masquerade = self.cluster_cidr.iter().chain(self.service_cidr.iter()).collect();
        options.network.service_cidrs = self.service_cidr.iter().collect();
        options.network.node_addresses = self.addresses();
        let has_ingress = !self.disable.contains(&Component::Ingress);
        options.network.ingress_proxy = has_ingress.then_some(network::IngressProxy {
            user: ingress::process::USER,
            priority: ingress::IDENTITY_PRIORITY,
        });
        options.network.encapsulation = self.encapsulation;
        options.network.wireguard = self.wireguard();
        options.network.cni.conf_dir = (!self.has_built_in_network()).then(|| "/etc/cni/net.d".into());
        Ok(options)
    }

    /// Whether the built-in pod network is enabled.
    #[doc(hidden)]
    pub fn has_built_in_network(&self) -> bool {
        self.container_runtime_endpoint.is_none() && !self.disable.contains(&Component::PodNetwork)
    }

    pub(crate) fn wireguard(&self) -> Option<network::pod::WireGuard> {
        (self.pod_encryption == Some(PodEncryption::WireGuard)).then(|| network::pod::WireGuard {
            key_file: self.data_dir.join("wireguard.key"),
            cluster_cidrs: self.cluster_cidr.iter().collect(),
        })
    }

    /// Returns the path of the node's WireGuard key for cross-cluster traffic. The file exists while the
    /// cluster is in a cluster set.
    pub fn clusterset_key_file(&self) -> PathBuf {
        self.data_dir.join("clusterset-wireguard.key")
    }

    /// Returns one service proxy per address family.
    pub(crate) fn proxies(&self) -> Vec<Proxy> {
        let options = |(service_cidr, cluster_cidr)| proxy::Options {
            table: format!("kontiki-services-{}", self.instance()),
            node_name: self.name.clone(),
            service_cidr,
            cluster_cidr,
            has_ingress: !self.disable.contains(&Component::Ingress),
        };
        self.service_cidr.iter().zip(self.cluster_cidr.iter()).map(options).map(Proxy::new).collect()
    }

    pub(crate) fn firewall(&self) -> firewall::Needs {
        let tunnel =
            if self.wireguard().is_some() { network::pod::WIREGUARD_PORT } else { network::pod::VXLAN_PORT };
        let mut ports = vec![format!("{}/tcp", self.port)];
        ports.extend(self.has_built_in_network().then(|| format!("{tunnel}/udp")));
        ports.extend(
            self.clusterset_key_file().exists().then(|| format!("{}/udp", client::remote_nodes::PORT)),
        );
        firewall::Needs { ranges: self.cluster_cidr.iter().collect(), ports }
    }

    pub(crate) fn policy(&self) -> policy::Options {
        policy::Options {
            table: format!("kontiki-policies-{}", self.instance()),
            node_name: self.name.clone(),
            interface_group: network::pod::Options::new(self.instance(), PathBuf::new()).interface_group(),
            dns_address: ranges::dns_address(self.service_cidr),
            proxy_user: ingress::process::USER,
        }
    }

    pub(crate) fn node_agent(&self, socket: PathBuf) -> node_agent::Options {
        node_agent::Options {
            node_name: self.name.clone(),
            node_ip: self.address,
            secondary_node_ip: self.secondary_address,
            root_dir: self.data_dir.join("agent"),
            // Give the agent the host's root directory only if it has the host to itself. A node in a network
            // namespace shares the host with other nodes.
            host_root: self.network_namespace.is_none().then(|| "/".into()),
            runtime_endpoint: socket,
            diagnosis_command: self.diagnosis_command.clone(),
            cluster_domain: self.domain.clone(),
            resolv_conf: self.resolv_conf.clone().unwrap_or_else(resolv_conf),
            external_cloud_provider: self.cloud_provider.is_some(),
            provider_id: self.provider_id.clone(),
            labels: self.node_labels.clone(),
            pod_pids_limit: self.pod_pids_limit,
            kube_reserved: self.kube_reserved.clone(),
            pods_max: self.pods_max,
            server_addr: SocketAddr::new(self.wildcard(), self.port),
            server_tls: Some(node_agent::ServerTls {
                certificate: self.server_certificate.clone(),
                key: self.server_key.clone(),
                client_ca: self.ca.clone(),
            }),
            seccomp_default: self.seccomp_default,
            allowed_unsafe_sysctls: self.allowed_unsafe_sysctls.clone(),
            static_pod_path: self.static_pod_path.clone(),
            validate_static_pod: Some(registry::validate_static_pod),
            eviction_soft: self.eviction_soft.clone(),
            eviction_soft_grace_period: self.eviction_soft_grace_period.clone(),
            eviction_max_pod_grace_period: self.eviction_max_pod_grace_period,
            eviction_minimum_reclaim: self.eviction_minimum_reclaim.clone(),
            cpu_manager_policy: self.cpu_manager_policy,
            reserved_system_cpus: self.reserved_system_cpus.clone(),
            system_reserved: self.system_reserved.clone(),
            single_process_oom_kill: self.single_process_oom_kill,
            local_volume_trash_seconds: self.local_volume_trash_s,
            memory_swap: self.memory_swap,
            image_credential_provider_config: self.image_credential_provider_config.clone(),
            image_credential_provider_bin_dir: self.image_credential_provider_bin_dir.clone(),
            shutdown_grace_period_by_pod_priority: self.shutdown_grace_period_by_pod_priority.clone(),
            cgroup_root: format!("/kontiki-{}/pods", self.instance()),
            // `validate` reports the error. Cleaning up must work with invalid settings too.
            ..self.kubelet_settings().unwrap_or_default()
        }
    }
}
