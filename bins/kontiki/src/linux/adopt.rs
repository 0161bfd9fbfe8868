//! `kontiki adopt`

use std::path::PathBuf;

use clap::Args;
use host::{config::Config, install};
use kontiki::program;
use operations::identity;

/// Take over the identity of the original machine after moving its disk or VM.
///
/// The original machine must remain powered off. No data is deleted.
#[derive(Args)]
pub struct Adopt {
    /// Data directory of a manually started server or agent [default: the directories of the service, which
    /// is restarted]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Continue even if Kontiki responds at the original machine's address
    #[arg(long)]
    force: bool,
}

impl Adopt {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(dir) = self.data_dir {
            anyhow::ensure!(
                identity::adopt(&dir, self.force)?,
                "{} is not a server or node data directory",
                dir.display()
            );
            println!("this machine will adopt the data directory at the next start");
            return Ok(());
        }
        install::require_root()?;
        let Some(config) = Config::installed()? else {
            anyhow::bail!("Kontiki is not installed: specify --data-dir")
        };
        for role in config.roles() {
            identity::adopt(&config.data_dir(role), self.force)?;
        }
        program::block_on(install::start(&config, &|step| println!("{step}")))??;
        println!("this machine has adopted the data directories");
        Ok(())
    }
}
