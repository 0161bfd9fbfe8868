//! `kontiki up` without `--ephemeral`

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use host::local;
use kontiki::{Component, program};

use crate::up::Up;

/// Example manifest. Exists only in a source checkout.
const EXAMPLE: &str = "examples/hello.yaml";

#[derive(clap::Args)]
pub struct Persistent {
    /// Data directory, which holds all files of the cluster
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Number of nodes; 0 starts only the control plane [default: 1, or 0 with simulated nodes]
    #[arg(long, value_name = "N", conflicts_with = "ephemeral")]
    agents: Option<u16>,
    /// Run a single node in its own network namespace (multiple nodes always are)
    #[arg(long, conflicts_with = "ephemeral")]
    isolated: bool,
    /// Image archive to import on every node; may be repeated
    #[arg(long = "image", value_name = "FILE", conflicts_with = "ephemeral")]
    images: Vec<PathBuf>,
    /// Registry mirrors, credentials and certificates, in the k3s registries.yaml format; changes apply
    /// immediately
    #[arg(long, value_name = "FILE", conflicts_with = "ephemeral")]
    private_registry: Option<PathBuf>,
    /// Built-in components to disable in the started servers and nodes, as for `kontiki server`
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "ephemeral")]
    disable: Vec<Component>,
    /// How long the store retains every revision, as for `kontiki server` [default: 10m]
    #[arg(long, value_name = "DURATION", conflicts_with = "ephemeral", value_parser = go_duration::parse_with_days)]
    history_window: Option<Duration>,
    /// With data from an older binary: how long a rollback to that binary remains possible, as for
    /// `kontiki server` [default: 24h]
    #[arg(long, value_name = "DURATION", conflicts_with = "ephemeral", value_parser = go_duration::parse_with_days)]
    upgrade_delay: Option<Duration>,
}

pub fn run(up: Up) -> anyhow::Result<()> {
    let (begin, quiet) = (Instant::now(), up.quiet);
    let report_progress = move |step: &str| {
        if !quiet {
            println!("[{:6.2} s] {step}", begin.elapsed().as_secs_f64());
        }
    };
    let request = local::Request {
        data_dir: up.persistent.data_dir,
        kubeconfig: up.kubeconfig,
        servers: up.servers,
        agents: up.persistent.agents,
        simulated_nodes: up.simulated_nodes,
        isolated: up.persistent.isolated,
        ranges: local::plan::Ranges { cluster_cidr: up.cluster_cidr, service_cidr: up.service_cidr },
        images: up.persistent.images,
        private_registry: up.persistent.private_registry,
        disable: up.persistent.disable,
        history_window: up.persistent.history_window.map(go_duration::format),
        upgrade_delay: up.persistent.upgrade_delay.map(go_duration::format),
        program: std::env::current_exe()?,
    };
    let started = program::block_on(local::up(request, &report_progress))??;
    if !quiet {
        println!("\nThe cluster is up. Next:\n");
        println!("  export KUBECONFIG={}", started.kubeconfig.display());
        println!("  {}", super::console_hint());
        println!("  kubectl get nodes");
        if started.cluster.simulated_nodes > 0 && started.cluster.agents.is_empty() {
            println!("  kubectl create deployment web --image=nginx --replicas=100");
        } else if started.cluster.agents.is_empty() {
            println!("\nIt has no nodes. As root, `kontiki up --agents 1` adds one.");
        } else if Path::new(EXAMPLE).exists() {
            println!("  kubectl apply -f {EXAMPLE}");
        } else {
            println!("  kubectl create deployment web --image=nginx");
        }
    }
    Ok(())
}
