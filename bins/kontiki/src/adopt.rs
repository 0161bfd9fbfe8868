//! `kontiki adopt`

use std::path::PathBuf;

use clap::Args;
use host::{config::Config, install, program};
use operations::identity;

/// Let this machine replace the one that its data comes from, after a disk or a VM was moved.
///
/// The former machine must stay switched off. No data is deleted.
#[derive(Args)]
pub struct Adopt {
    /// Directory of a server or an agent that is started by hand [default: those of the service, which is restarted]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Continue although Kontiki answers at the former machine's address
    #[arg(long)]
    force: bool,
}

impl Adopt {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(dir) = self.data_dir {
            anyhow::ensure!(
                identity::adopt(&dir, self.force)?,
                "no server or node has used {}",
                dir.display()
            );
            println!("this machine takes over at the next start");
            return Ok(());
        }
        install::require_root()?;
        let Some(config) = Config::installed()? else {
            anyhow::bail!("nothing is installed: give --data-dir")
        };
        for role in config.roles() {
            identity::adopt(&config.data_dir(role), self.force)?;
        }
        program::block_on(install::start(&config, &|step| println!("{step}")))??;
        println!("this machine has taken over");
        Ok(())
    }
}
