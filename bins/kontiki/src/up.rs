//! `kontiki up`

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use host::{ephemeral, local, program};
use kontiki::{Cidrs, Component, ControlPlane, testing::Cluster};

/// Example manifest. Exists only in a source checkout.
const EXAMPLE: &str = "examples/hello.yaml";

/// Start a cluster on this machine, wait until it is ready, and leave it running.
///
/// Running it again on the same directory starts only the missing processes, such as a server or agent that
/// was killed. `kontiki down` stops the cluster.
///
/// With --ephemeral, it runs a test cluster in the foreground, prints the kubeconfig as one line when ready,
/// and exits on SIGINT, SIGTERM or SIGHUP, or when its parent process exits.
#[derive(Args)]
pub struct Up {
    /// Data directory, which holds all files of the cluster
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Also write the kubeconfig to this file
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Number of servers; 3 tolerate one failure [default: 1]
    #[arg(long, value_name = "N")]
    servers: Option<u16>,
    /// Number of nodes; 0 starts only the control plane [default: 1, or 0 with simulated nodes]
    #[arg(long, value_name = "N")]
    agents: Option<u16>,
    /// Number of simulated nodes, on which pods become ready but nothing runs; they need no root
    #[arg(long, value_name = "N")]
    simulated_nodes: Option<u32>,
    /// Run a single node in its own network namespace (multiple nodes always are)
    #[arg(long)]
    isolated: bool,
    /// Pod CIDRs: IPv4, IPv6, or both separated by a comma [default: 10.244.0.0/16 if it is free, larger for
    /// over 256 nodes]
    #[arg(long, value_name = "CIDRS")]
    cluster_cidr: Option<Cidrs>,
    /// Service CIDRs, with the same address families as the pod CIDRs [default: 10.96.0.0/16, if it is free,
    /// and fd00:10:96::/112]
    #[arg(long, value_name = "CIDRS")]
    service_cidr: Option<Cidrs>,
    /// Image archive to import on every node; may be repeated
    #[arg(long = "image", value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Registry mirrors, credentials and certificates, in the k3s registries.yaml format; changes apply
    /// immediately
    #[arg(long, value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Built-in components to disable in the started servers and nodes, as for `kontiki server`
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "ephemeral")]
    disable: Vec<Component>,
    /// How long the store retains every revision, as for `kontiki server` [default: 10m]
    #[arg(long, value_name = "DURATION", conflicts_with = "ephemeral")]
    history_window: Option<String>,
    /// With data from an older binary: how long a rollback to that binary remains possible, as for
    /// `kontiki server` [default: 24h]
    #[arg(long, value_name = "DURATION", conflicts_with = "ephemeral")]
    upgrade_delay: Option<String>,
    /// Keep the cluster in memory and in the foreground, and print its kubeconfig; needs no root and no
    /// --data-dir
    #[arg(long, conflicts_with_all = ["agents", "isolated", "images", "private_registry"])]
    ephemeral: bool,
    #[command(flatten)]
    ephemeral_options: ephemeral::Options,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
}

impl Up {
    pub fn run(self) -> anyhow::Result<()> {
        if self.ephemeral {
            return self.run_ephemeral();
        }
        let (begin, quiet) = (Instant::now(), self.quiet);
        let report_progress = move |step: &str| {
            if !quiet {
                println!("[{:6.2} s] {step}", begin.elapsed().as_secs_f64());
            }
        };
        let request = local::Request {
            data_dir: self.data_dir,
            kubeconfig: self.kubeconfig,
            servers: self.servers,
            agents: self.agents,
            simulated_nodes: self.simulated_nodes,
            isolated: self.isolated,
            ranges: local::plan::Ranges { cluster_cidr: self.cluster_cidr, service_cidr: self.service_cidr },
            images: self.images,
            private_registry: self.private_registry,
            disable: self.disable,
            history_window: self.history_window,
            upgrade_delay: self.upgrade_delay,
            program: std::env::current_exe()?,
        };
        let started = program::block_on(local::up(request, &report_progress))??;
        if !quiet {
            println!("\nThe cluster is up. Next:\n");
            println!("  export KUBECONFIG={}", started.kubeconfig.display());
            println!("  {}", crate::console::hint());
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

    fn run_ephemeral(self) -> anyhow::Result<()> {
        let level = if self.quiet { "error" } else { "warn" };
        let (cluster_cidr, service_cidr) = (self.cluster_cidr, self.service_cidr);
        let control_plane = ControlPlane::builder().configure(|options| {
            options.cluster_cidr = cluster_cidr.unwrap_or(options.cluster_cidr);
            options.service_cidr = service_cidr.unwrap_or(options.service_cidr);
            options.console_listen = Some(([127, 0, 0, 1], 0).into());
            options.console_files = crate::console::files();
        });
        let cluster = Cluster::builder()
            .servers(self.servers.map_or(1, usize::from))
            .nodes(self.simulated_nodes.unwrap_or(0));
        Ok(self.ephemeral_options.run(cluster, control_plane, self.kubeconfig.as_deref(), level)?)
    }
}
