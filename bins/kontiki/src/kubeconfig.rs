//! `kontiki kubeconfig`

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use host::{config, kubeconfig, local::state::Layout, program};
use kontiki::past::Moment;
use operations::{
    ClusterAdmin,
    pki::{self, Pki},
};

use crate::cluster::Cluster;

/// Print a kubeconfig for a user of a cluster, or write the certificates of a node.
///
/// Run it on a server: it reads the cluster's keys. With --at it runs anywhere, and prints the context of your own kubeconfig at that
/// moment, unless you ask for a directory, server, user or group.
#[derive(Args)]
pub struct Kubeconfig {
    /// Directory of a cluster that `up` started, or of a server [default: that of the installed server, or .kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// URL of the API server [default: the address that machines join with]
    #[arg(long = "server", value_name = "URL")]
    servers: Vec<String>,
    /// User name in the client certificate [default: kubernetes-admin]
    #[arg(long)]
    user: Option<String>,
    /// Group of the user; may be repeated [default: system:masters for kubernetes-admin]
    #[arg(long = "group")]
    groups: Vec<String>,
    /// Read the cluster as it was at this moment: an age (-10m), a time (2026-11-21T03:00:00Z) or a revision
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse_now, conflicts_with = "node")]
    at: Option<Moment>,
    /// Write the certificates of this node instead
    #[arg(long, requires_all = ["address", "out"])]
    node: Option<String>,
    /// IP address of that node
    #[arg(long)]
    address: Option<std::net::IpAddr>,
    /// Directory for the certificates of the node
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

impl Kubeconfig {
    pub fn run(self) -> anyhow::Result<()> {
        let needs_keys = self.user.is_some() || !self.groups.is_empty() || !self.servers.is_empty();
        anyhow::ensure!(
            !self.cluster.is_named() || (self.at.is_some() && !needs_keys),
            "--kubeconfig and --context need --at, and exclude --server, --user and --group"
        );
        if let Some(at) = self.at
            && (self.cluster.is_named() || !(needs_keys || self.data_dir.is_some()))
        {
            println!("{:#}", kubeconfig::at_moment(&self.cluster.chosen()?, at)?);
            return Ok(());
        }
        let (dir, port) = config::find_server(self.data_dir, None)?;
        let layout = Layout::new(&dir);
        anyhow::ensure!(
            layout.pki().join("ca.crt").exists(),
            "{} holds no keys of a cluster: start one with `kontiki up`, or name a server's directory",
            dir.display()
        );
        let pki = Pki::open(&layout.pki())?;
        if let (Some(node), Some(address), Some(out)) = (&self.node, self.address, &self.out) {
            for (name, text) in pki.node_files(node, address)? {
                operations::files::export_private(&out.join(name), text.as_bytes())?;
            }
            println!("wrote the certificates of node {node} to {}", out.display());
            return Ok(());
        }
        let servers = if self.servers.is_empty() && !layout.exists() {
            let address = program::block_on(ClusterAdmin::new(&dir, port).join_address())?;
            vec![address.context("--server says where the API server is")?]
        } else if self.servers.is_empty() {
            let cluster = layout.read().context("--server says where the API server is")?;
            let own = cluster.servers.iter().map(|server| server.api_url());
            cluster.shared_port.map(|_| cluster.api_url()).into_iter().chain(own).collect()
        } else {
            self.servers
        };
        let user = self.user.as_deref().unwrap_or("kubernetes-admin");
        let groups = match (user, self.groups.is_empty()) {
            ("kubernetes-admin", true) => vec!["system:masters".to_owned()],
            _ => self.groups,
        };
        let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
        let client = pki.client(user, &groups)?;
        let name = |n: usize| if n == 0 { "kontiki".to_owned() } else { format!("kontiki-{}", n + 1) };
        let context = |(n, url): (usize, String)| match self.at {
            Some(at) => (format!("{}-at-{at}", name(n)), kubeconfig::address_at(&url, at)),
            None => (name(n), url),
        };
        let named: Vec<_> = servers.into_iter().enumerate().map(context).collect();
        print!("{}", pki::kubeconfig(pki.ca(), &client, &named));
        Ok(())
    }
}
