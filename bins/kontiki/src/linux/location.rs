//! Flags that locate a server on this machine.

use std::path::PathBuf;

use clap::Args;
use host::config;

#[derive(Args, Clone)]
pub struct Location {
    /// Directory of a server or of a cluster started by `up` [default: the installed server, or .kontiki]
    #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR", global = true)]
    pub data_dir: Option<PathBuf>,
    /// Port of the API server on this machine [default: the cluster's port, or 6443]
    #[arg(long, global = true)]
    port: Option<u16>,
}

impl Location {
    /// Whether `--data-dir` or `--port` was specified.
    pub fn is_named(&self) -> bool {
        self.data_dir.is_some() || self.port.is_some()
    }

    /// Returns the installed configuration, if there is one and no other cluster is selected.
    pub fn installed(&self) -> anyhow::Result<Option<config::Config>> {
        if self.is_named() || config::targets_local_cluster() {
            return Ok(None);
        }
        Ok(config::Config::installed()?)
    }

    /// Returns the data directory and the API port (`None` for the default port).
    pub fn find(&self) -> anyhow::Result<(PathBuf, Option<u16>)> {
        Ok(config::find_server(self.data_dir.clone(), self.port)?)
    }
}
