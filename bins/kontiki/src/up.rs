//! `kontiki up`

use std::path::PathBuf;

use clap::Args;
use kontiki::{Cidrs, ControlPlane, testing::Cluster};
use test_commands::ephemeral;

/// Start a cluster on this machine, wait until it is ready, and leave it running.
///
/// Running it again on the same directory starts only the missing processes, such as a server or agent that
/// was killed. `kontiki down` stops the cluster.
///
/// With --ephemeral, it runs a test cluster in the foreground, prints the kubeconfig as one line when ready,
/// and exits on SIGINT, SIGTERM or SIGHUP, or when its parent process exits.
#[derive(Args)]
pub struct Up {
    /// Also write the kubeconfig to this file
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Number of servers; 3 tolerate one failure [default: 1]
    #[arg(long, value_name = "N")]
    pub servers: Option<u16>,
    /// Number of simulated nodes, on which pods become ready but nothing runs; they need no root
    #[arg(long, value_name = "N")]
    pub simulated_nodes: Option<u32>,
    /// Pod CIDRs: IPv4, IPv6, or both separated by a comma [default: 10.244.0.0/16 if it is free, larger for
    /// over 256 nodes]
    #[arg(long, value_name = "CIDRS")]
    pub cluster_cidr: Option<Cidrs>,
    /// Service CIDRs, with the same address families as the pod CIDRs [default: 10.96.0.0/16, if it is free,
    /// and fd00:10:96::/112]
    #[arg(long, value_name = "CIDRS")]
    pub service_cidr: Option<Cidrs>,
    #[cfg(target_os = "linux")]
    #[command(flatten)]
    pub persistent: crate::linux::up::Persistent,
    /// Keep the cluster in memory and in the foreground, and print its kubeconfig; needs no root and no
    /// --data-dir
    #[arg(long)]
    ephemeral: bool,
    #[command(flatten)]
    ephemeral_options: ephemeral::Options,
    /// Print only errors
    #[arg(long, short)]
    pub quiet: bool,
}

impl Up {
    pub fn run(self) -> anyhow::Result<()> {
        if !self.ephemeral {
            #[cfg(target_os = "linux")]
            return crate::linux::up::run(self);
            #[cfg(not(target_os = "linux"))]
            anyhow::bail!("a persistent cluster requires Linux; use --ephemeral");
        }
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
