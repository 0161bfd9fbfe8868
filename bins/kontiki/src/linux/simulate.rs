//! `kontiki simulate`

use std::path::PathBuf;

use clap::Args;
use host::simulated;
use kontiki::program;

/// Add simulated nodes to a cluster, and run them in the foreground.
///
/// They run the real node agent but no container processes, so thousands fit on one machine and root is not
/// required. Run this on a machine that has the cluster keys. Remove the nodes afterwards with
/// `kubectl delete nodes -l kontiki.io/simulated`.
#[derive(Args)]
pub struct Simulate {
    /// Number of nodes
    #[arg(long, value_name = "N", required_unless_present = "config")]
    nodes: Option<u32>,
    /// Directory of a server or of a cluster started by `up`
    // An installed cluster must be named, because simulated pods can become endpoints of its Services.
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// URL of an API server; may be repeated [default: the servers in --data-dir]
    #[arg(long = "api-server", value_name = "URL")]
    servers: Vec<String>,
    /// Index of the first node; nodes are named sim-1, sim-2 and so on
    #[arg(long, value_name = "N", default_value_t = defaults().first)]
    first: u32,
    /// Number of nodes that open their own watches on Services, EndpointSlices, policies and peers, as real
    /// nodes do
    #[arg(long, value_name = "N", default_value_t = defaults().own_watches)]
    own_watches: u32,
    /// Number of zones; 0 for none
    #[arg(long, value_name = "N", default_value_t = defaults().zones)]
    zones: u32,
    /// Label to add to every node; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = super::agent::parse_pair)]
    labels: Vec<(String, String)>,
    /// Do not taint the nodes with kontiki.io/simulated, so that all pods can be scheduled on them
    #[arg(long)]
    no_taint: bool,
    /// Number of CPUs per node
    #[arg(long, value_name = "N", default_value_t = defaults().cpus)]
    cpus: u64,
    /// Memory per node, in GiB
    #[arg(long, value_name = "N", default_value_t = defaults().memory_gib)]
    memory_gib: u32,
    /// Maximum number of pods on each node
    #[arg(long, value_name = "NUMBER", default_value_t = defaults().pods_max)]
    max_pods: u32,
    /// JSON configuration file, as written by `up`
    #[arg(long, value_name = "FILE", conflicts_with = "nodes")]
    config: Option<PathBuf>,
}

impl Simulate {
    pub fn run(self) -> anyhow::Result<()> {
        let options = match &self.config {
            Some(path) => program::read_config(path)?,
            None => simulated::Options {
                data_dir: self.data_dir,
                servers: self.servers,
                nodes: self.nodes.unwrap_or_default(),
                first: self.first,
                own_watches: self.own_watches,
                zones: self.zones,
                labels: self.labels.into_iter().collect(),
                taint: !self.no_taint,
                cpus: self.cpus,
                memory_gib: self.memory_gib,
                pods_max: self.max_pods,
            },
        };
        // INFO logs from thousands of agents would be too noisy.
        program::start_log_at("info,kontiki_node_agent=warn,kontiki_client=warn", false);
        program::block_on(async { anyhow::Ok(simulated::run(options, program::shutdown_token()?).await?) })?
    }
}

fn defaults() -> simulated::Options {
    simulated::Options::default()
}
