//! `kontiki agent`

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Args;
use host::{config::Role, disk_reserve};
use kontiki::{Cidrs, CloudProvider, Component, program};
use node::Options;

use super::join::{AGENT_DIR, Join};

/// Run one node in the foreground: containers, pod network, service proxy and DNS.
///
/// Requires root. To join a cluster, pass --join and a --token from `kontiki token create` on a server.
/// Containers keep running if the agent is stopped or killed, and are adopted when it restarts.
#[derive(Args)]
pub struct Agent {
    /// JSON configuration file; flags override its settings
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    join: Join,
    /// Name of the node [default with --join: the host name]
    #[arg(long)]
    name: Option<String>,
    /// Data directory of the node [default with --join: /var/lib/kontiki-agent]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Node IP, used by servers and other nodes [default with --join: the source address of the route to the
    /// cluster]
    #[arg(long)]
    address: Option<IpAddr>,
    /// URL of an API server; may be repeated. Cannot be used with --join
    // The alias lets one systemd unit start both this binary and version 0.1, which a rollback requires.
    #[arg(long = "api-server", alias = "server", value_name = "URL", conflicts_with = "join")]
    servers: Vec<String>,
    /// Directory with ca.crt, client.crt, client.key, server.crt and server.key. Only without --join
    #[arg(long, value_name = "DIR")]
    pki_dir: Option<PathBuf>,
    /// Node IP of the other address family, in a dual-stack cluster
    #[arg(long, value_name = "ADDRESS")]
    secondary_address: Option<IpAddr>,
    /// Pod CIDRs of the cluster; must match the servers [default: 10.244.0.0/16]
    #[arg(long, value_name = "CIDRS")]
    cluster_cidr: Option<Cidrs>,
    /// Service CIDRs; must match the servers [default: 10.96.0.0/16]
    #[arg(long, value_name = "CIDRS")]
    service_cidr: Option<Cidrs>,
    /// With `external`, a cloud-controller-manager initializes the node and sets its addresses
    #[arg(long, value_name = "external")]
    cloud_provider: Option<CloudProvider>,
    /// Encryption of pod traffic between nodes [default: the cluster's setting when the node joined]
    #[arg(long, value_name = "wireguard|none")]
    pod_encryption: Option<kontiki::PodEncryption>,
    /// Provider ID of this machine, if the cloud-controller-manager cannot determine it
    #[arg(long, value_name = "ID")]
    provider_id: Option<String>,
    /// Node labels, applied at every start
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_pair)]
    node_label: Vec<(String, String)>,
    /// Node taints, applied at first registration
    #[arg(long, value_name = "KEY=VALUE:EFFECT", value_delimiter = ',')]
    node_taint: Vec<String>,
    /// Resources reserved for the system [default: cpu=100m,memory=256Mi]
    #[arg(long, value_name = "RESOURCE=AMOUNT", value_delimiter = ',', value_parser = parse_pair)]
    system_reserved: Vec<(String, String)>,
    /// Resources reserved for Kontiki, in addition to --system-reserved
    #[arg(long, value_name = "RESOURCE=AMOUNT", value_delimiter = ',', value_parser = parse_pair)]
    kube_reserved: Vec<(String, String)>,
    /// Maximum number of processes and threads in one pod; -1 for no limit [default: 16384]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pod_max_pids: Option<i64>,
    /// Maximum number of pods on the node [default: 110]
    #[arg(long, value_name = "NUMBER")]
    max_pods: Option<u32>,
    /// Disk space for compressed retained logs (rotated files, terminated containers, deleted pods); 0
    /// disables retention [default: 1Gi]
    #[arg(long, value_name = "SIZE")]
    retained_logs_size: Option<String>,
    /// Maximum age of retained logs [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = go_duration::parse_with_days)]
    retained_logs_age: Option<Duration>,
    /// Forward all pod logs to this OTLP/HTTP receiver
    #[arg(long, value_name = "URL")]
    logs_otlp_url: Option<String>,
    /// File with HTTP headers for the OTLP receiver, such as credentials, one per line
    #[arg(long, value_name = "FILE")]
    logs_otlp_headers: Option<PathBuf>,
    /// Forward all pod logs to this Elasticsearch or OpenSearch URL; the path selects the index, as in
    /// /INDEX/_bulk
    #[arg(long, value_name = "URL")]
    logs_elasticsearch_url: Option<String>,
    /// File with HTTP headers for Elasticsearch, such as credentials, one per line
    #[arg(long, value_name = "FILE")]
    logs_elasticsearch_headers: Option<PathBuf>,
    /// CA certificates for verifying log receivers [default: the system trust store]
    #[arg(long, value_name = "FILE")]
    logs_ca: Option<PathBuf>,
    /// Built-in components to disable: ingress, servicelb, local-storage, dns, pod-network, service-proxy,
    /// network-policy, history, monitoring, console, retained-logs
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    disable: Vec<Component>,
    /// Proxy for image pulls over plain HTTP
    #[arg(long, value_name = "URL")]
    http_proxy: Option<String>,
    /// Proxy for image pulls over HTTPS [default: the proxy environment variables]
    #[arg(long, value_name = "URL")]
    https_proxy: Option<String>,
    /// Domains, addresses and CIDRs that bypass the proxy, in addition to the cluster's own
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    no_proxy: Vec<String>,
    /// Registry mirrors, credentials and certificates, in k3s format; changes apply immediately [default:
    /// /etc/kontiki/registries.yaml]
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Socket of an external CRI runtime, such as containerd
    #[arg(long, value_name = "SOCKET")]
    container_runtime_endpoint: Option<PathBuf>,
    /// Remove the containers, networks and mounts of a stopped agent, then exit
    #[arg(long)]
    clean_up: bool,
}

pub fn parse_pair(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Agent {
    pub fn run(self) -> anyhow::Result<()> {
        program::start_log();
        program::raise_agent_file_limit();
        let (clean_up, invitation) = (self.clean_up, self.join.invitation()?);
        let mut options = self.options()?;
        let data_dir = options.data_dir.clone();
        disk_reserve::release_if_full(&data_dir);
        if clean_up {
            options = node::last_options(&options.data_dir)?.unwrap_or(options);
        }
        host::local::machine::enter(&options)?;
        if clean_up {
            return Ok(program::block_on(node::clean_up(options))??);
        }
        node::check_data_format(&options.data_dir)?;
        program::block_on(async move {
            let mut options = node::prepare(options, invitation).await.context("the node cannot join")?;
            options.diagnosis_command =
                ["/proc/self/exe", "doctor", "--for-server"].map(str::to_owned).into();
            let stop = program::shutdown_token()?;
            let agent = node::Agent::start(options).await.context("the agent cannot start")?;
            Ok(disk_reserve::hold_during(&data_dir, Role::Agent, agent.run(stop)).await?)
        })?
    }

    /// Validates the options, except those that depend on the machine's network or come from the cluster.
    pub fn check(self) -> anyhow::Result<()> {
        let (mut options, defaults) = (self.options()?, Options::default());
        (options.name, options.data_dir) = ("node".to_owned(), AGENT_DIR.into());
        (options.servers, options.secondary_address) = (vec!["https://127.0.0.1".to_owned()], None);
        (options.cluster_cidr, options.service_cidr) = (defaults.cluster_cidr, defaults.service_cidr);
        Ok(options.validate()?)
    }

    fn options(self) -> anyhow::Result<Options> {
        let mut options: Options = match &self.config {
            Some(path) => Options::from_settings(program::read_config(path)?)
                .with_context(|| format!("{} is not a valid configuration", path.display()))?,
            None => Options::default(),
        };
        options.join_address = self.join.address();
        options.name = self.name.unwrap_or(options.name);
        options.data_dir = self.data_dir.unwrap_or(options.data_dir);
        if self.join.is_requested() && options.data_dir.as_os_str().is_empty() {
            options.data_dir = AGENT_DIR.into();
        }
        options.address = self.address.unwrap_or(options.address);
        if !self.servers.is_empty() {
            options.servers = self.servers;
        }
        if let Some(dir) = self.pki_dir {
            options.use_pki_dir(&dir);
        }
        options.secondary_address = self.secondary_address.or(options.secondary_address);
        options.cluster_cidr = self.cluster_cidr.unwrap_or(options.cluster_cidr);
        options.service_cidr = self.service_cidr.unwrap_or(options.service_cidr);
        options.cloud_provider = self.cloud_provider.or(options.cloud_provider);
        options.pod_encryption = self.pod_encryption.or(options.pod_encryption);
        options.provider_id = self.provider_id.or(options.provider_id);
        options.node_labels.extend(self.node_label);
        options.node_taints.extend(self.node_taint);
        options.system_reserved.extend(self.system_reserved);
        options.kube_reserved.extend(self.kube_reserved);
        options.pod_pids_limit = self.pod_max_pids.or(options.pod_pids_limit);
        options.pods_max = self.max_pods.unwrap_or(options.pods_max);
        options.retained_logs_size = self.retained_logs_size.or(options.retained_logs_size);
        options.retained_logs_age =
            self.retained_logs_age.map(go_duration::format).or(options.retained_logs_age);
        options.logs_otlp_url = self.logs_otlp_url.or(options.logs_otlp_url);
        options.logs_otlp_headers = self.logs_otlp_headers.or(options.logs_otlp_headers);
        options.logs_elasticsearch_url = self.logs_elasticsearch_url.or(options.logs_elasticsearch_url);
        options.logs_elasticsearch_headers =
            self.logs_elasticsearch_headers.or(options.logs_elasticsearch_headers);
        options.logs_ca = self.logs_ca.or(options.logs_ca);
        options.disable.extend(self.disable);
        options.http_proxy = self.http_proxy.or(options.http_proxy);
        options.https_proxy = self.https_proxy.or(options.https_proxy);
        options.no_proxy.extend(self.no_proxy);
        options.private_registry = self.private_registry.or(options.private_registry);
        options.container_runtime_endpoint =
            self.container_runtime_endpoint.or(options.container_runtime_endpoint);
        Ok(options)
    }
}
