//! `kontiki kubeconfig`

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use host::{config, kubeconfig, local::state::Layout};
use kontiki::program;
use operations::{
    ClusterAdmin,
    join::LocalServer,
    pki::{self, Pki},
};
use registry::past::PointInTime;

use super::location::Directory;
use crate::cluster::Cluster;

/// Print a kubeconfig for a user, or write a node's certificates.
///
/// Run this on a server: it needs the cluster keys. With --at it runs anywhere and prints a point-in-time
/// version of your current context, unless you specify a directory, server, user or group.
#[derive(Args)]
pub struct Kubeconfig {
    #[command(flatten)]
    directory: Directory,
    /// URL of the API server [default: the cluster's join address]
    #[arg(long = "api-server", value_name = "URL")]
    servers: Vec<String>,
    /// User name in the client certificate [default: kubernetes-admin]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Group of the user; may be repeated [default: system:masters for kubernetes-admin]
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Read the cluster as of this point in time: an age (-10m), a timestamp (2026-11-21T03:00:00Z) or a
    /// revision
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = PointInTime::parse_now, conflicts_with = "node")]
    at: Option<PointInTime>,
    /// Write certificates for this node instead of a kubeconfig
    #[arg(long, requires_all = ["address", "out"])]
    node: Option<String>,
    /// IP address of the node, with --node
    #[arg(long)]
    address: Option<std::net::IpAddr>,
    /// Output directory for the node's certificates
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
            "--kubeconfig and --context require --at, and conflict with --api-server, --user and --group"
        );
        if let Some(at) = self.at
            && (self.cluster.is_named() || !(needs_keys || self.directory.data_dir.is_some()))
        {
            println!("{:#}", kubeconfig::at_point_in_time(&self.cluster.load_selected_context()?, at)?);
            return Ok(());
        }
        let (dir, port) = config::find_server(self.directory.data_dir.as_deref(), None)?;
        let (layout, keys) = (Layout::new(&dir), LocalServer::pki_dir(&dir));
        anyhow::ensure!(
            keys.join("ca.crt").exists(),
            "{} contains no cluster keys: start a cluster with `kontiki up`, or specify a server's \
             data directory",
            dir.display()
        );
        let pki = Pki::open(&keys)?;
        if let (Some(node), Some(address), Some(out)) = (&self.node, self.address, &self.out) {
            for (name, text) in pki.node_files(node, address)? {
                operations::files::export_private(&out.join(name), text.as_bytes())?;
            }
            println!("wrote the certificates of node {node} to {}", out.display());
            return Ok(());
        }
        let servers = if self.servers.is_empty() && !layout.exists() {
            let address = program::block_on(ClusterAdmin::new(&dir, port).join_address())?;
            vec![address.context("specify the API server URL with --api-server")?]
        } else if self.servers.is_empty() {
            let cluster = layout.read().context("specify the API server URL with --api-server")?;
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
