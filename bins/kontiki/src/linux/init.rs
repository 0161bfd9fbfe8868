//! `kontiki init`

use std::path::PathBuf;

use clap::Args;
use host::config::{Config, Role};

/// Allow a server to create a new, empty cluster at its next start.
///
/// Run this once before the first `kontiki run` on a machine without systemd, or to start over after all data
/// was lost. The first `kontiki install` does this automatically.
#[derive(Args)]
pub struct Init {
    /// Data directory of the server [default: from this machine's configuration]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl Init {
    pub fn run(self) -> anyhow::Result<()> {
        let installed = Config::installed().ok().flatten().map(|config| config.data_dir(Role::Server));
        match self.data_dir.filter(|dir| Some(dir) != installed.as_ref()) {
            Some(dir) => operations::lineage::create(&dir)?,
            None => host::install::create_cluster(&Config::load()?)?,
        }
        println!("the server creates a new cluster at its next start");
        Ok(())
    }
}
