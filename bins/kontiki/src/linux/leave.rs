//! `kontiki leave`

use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::Args;
use host::{
    config::{self, Config, Role},
    install,
    status::{self, State},
};
use kontiki::program;
use operations::ClusterAdmin;

use super::confirmation::Confirmation;

/// Remove this machine or a failed server from the cluster; `uninstall` also deletes the files.
///
/// On a node: stops the agent, removes its containers and networks, and deletes the Node. Volumes remain on
/// disk. To evict the pods first, run `kubectl drain`.
///
/// On a server, which must be running: removes its member from the store. The server then exits.
#[derive(Args)]
pub struct Leave {
    /// Directory of the agent or the server [default: /var/lib/kontiki-agent or /var/lib/kontiki]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// On a machine that is also a server, remove only the node
    #[arg(long, conflicts_with_all = ["server_name", "data_dir"])]
    node_only: bool,
    /// Remove the named server instead, for example after its machine has failed. Asks for confirmation if
    /// that server is running
    // The alias is the flag of 0.1.0, which remains the installed command until an upgrade is finalized.
    #[arg(long, alias = "server", value_name = "NAME")]
    server_name: Option<String>,
    /// Port of the API server on this machine [default: 6443]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Leave {
    pub fn run(self) -> anyhow::Result<()> {
        let config = if self.data_dir.is_some() { Config::default() } else { Config::load()? };
        let (server_dir, agent_dir) = (config.data_dir(Role::Server), config.data_dir(Role::Agent));
        let dir = match self.data_dir {
            Some(dir) => dir,
            None if self.node_only => agent_dir,
            None if self.server_name.is_some() || node::last_options(&agent_dir)?.is_none() => server_dir,
            None if is_of_server(&server_dir) => bail!(
                "this machine is a node and a server: `kontiki leave --node-only` removes the node, \
                 `kontiki leave --data-dir {}` removes the server, and `kontiki uninstall` removes both and \
                 deletes their data",
                server_dir.display()
            ),
            None => agent_dir,
        };
        if dir.join("cluster.json").exists() {
            bail!("{} contains a cluster started by `up`: stop it with `kontiki down`", dir.display());
        }
        if self.server_name.is_some() || is_of_server(&dir) {
            let is_own = self.server_name.is_none();
            let (_, port) = config::find_server(Some(&dir), self.port)?;
            let admin = ClusterAdmin::new(&dir, port);
            let name = match &self.server_name {
                Some(name) => {
                    // Without a quorum, report that error rather than ask.
                    program::block_on(admin.members())??;
                    if may_be_running(&program::block_on(status::of_server(&dir, port))?.servers, name) {
                        self.confirmation.require(&format!(
                            "the server {name} appears to be running. Removing it stops it, and the cluster \
                             tolerates fewer failures until it rejoins"
                        ))?;
                    }
                    program::block_on(admin.remove_member(name))??;
                    name.clone()
                }
                None => program::block_on(admin.leave())??,
            };
            println!("the server {name} has left the cluster");
            if is_own {
                operations::files::write_private(&dir.join(install::LEFT), b"")?;
                println!(
                    "{} still contains the cluster's keys and data: run `kontiki reset-server` to \
                     rejoin, or copy any backups that you need and delete it",
                    dir.display()
                );
            }
            return Ok(());
        }
        let Some(options) = node::last_options(&dir)? else {
            bail!("{} is not the data directory of a server or of a joined node", dir.display());
        };
        host::local::machine::enter(&options)?;
        let name = options.name.clone();
        program::block_on(node::leave(options, &|step| println!("{step}")))??;
        println!("the node {name} has left the cluster");
        Ok(())
    }
}

/// Whether the server with this name or peer URL works, or needs only a repair of its machine. Also true if
/// the members are unknown.
fn may_be_running(servers: &[status::Server], name: &str) -> bool {
    servers.iter().any(|server| {
        let Some(member) = &server.member else { return true };
        let is_running = match server.state {
            State::Ready | State::NoSpace | State::PeerPortClosed | State::WrongClock(_) => true,
            State::NotReady | State::Untrusted(_) | State::Unreachable(_) => false,
        };
        is_running && (member.name == name || member.peer_url == name)
    })
}

fn is_of_server(dir: &Path) -> bool {
    dir.join("pki/ca.key").exists() || operations::lineage::store_layout(dir).identity().exists()
}
