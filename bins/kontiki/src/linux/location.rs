//! Flags that locate a server on this machine.

use std::path::{Path, PathBuf};

use clap::Args;
use host::{config, target};

#[derive(Args, Clone)]
pub struct Directory {
    /// Directory of a server or of a cluster started by `up` [default: see `kontiki help`]
    #[arg(long, value_name = "DIR", global = true)]
    pub data_dir: Option<PathBuf>,
}

#[derive(Args, Clone)]
pub struct Location {
    #[command(flatten)]
    directory: Directory,
    /// Port of the API server on this machine [default: the cluster's port, or 6443]
    #[arg(long, global = true)]
    pub port: Option<u16>,
}

impl Location {
    /// Returns the value of `--data-dir`.
    pub fn data_dir(&self) -> Option<&Path> {
        self.directory.data_dir.as_deref()
    }

    /// Returns the installed configuration, if there is one and no other cluster is selected.
    pub fn installed(&self) -> anyhow::Result<Option<config::Config>> {
        if self.port.is_some() || target::directory(self.data_dir()).is_some() {
            return Ok(None);
        }
        Ok(config::Config::installed()?)
    }

    /// Returns the data directory and the API port (`None` for the default port).
    pub fn find(&self) -> anyhow::Result<(PathBuf, Option<u16>)> {
        Ok(config::find_server(self.data_dir(), self.port)?)
    }
}
