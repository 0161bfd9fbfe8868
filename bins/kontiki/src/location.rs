//! The flags with which a command finds a server of this machine.

use std::path::PathBuf;

use clap::Args;
use host::config;

#[derive(Args, Clone)]
pub struct Location {
    /// Directory of a server, or of a cluster that `up` started [default: that of the installed server, or .kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR", global = true)]
    pub data_dir: Option<PathBuf>,
    /// Port of the API server on this machine [default: that of the cluster, or 6443]
    #[arg(long, global = true)]
    port: Option<u16>,
}

impl Location {
    /// The configuration of this machine if it is installed, and no other cluster is meant.
    pub fn installed(&self) -> anyhow::Result<Option<config::Config>> {
        if self.data_dir.is_some() || self.port.is_some() || config::means_local_cluster() {
            return Ok(None);
        }
        Ok(config::Config::installed()?)
    }

    /// The data directory, and the port of the API unless it is the usual one.
    pub fn find(&self) -> anyhow::Result<(PathBuf, Option<u16>)> {
        Ok(config::find_server(self.data_dir.clone(), self.port)?)
    }
}
