//! `kontiki down`

use std::path::PathBuf;

use clap::Args;
use host::{local, program};

/// Stop a cluster that `up` started, and remove its containers, networks and mounts.
///
/// Without --delete-data the cluster's data stays, and `up` continues with it.
#[derive(Args)]
pub struct Down {
    /// Directory of the cluster
    #[arg(long, value_name = "DIR", default_value = ".kontiki", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Also delete the cluster's store, keys, backups and volumes; other files in the directory stay
    #[arg(long)]
    delete_data: bool,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
}

impl Down {
    pub fn run(self) -> anyhow::Result<()> {
        let quiet = self.quiet;
        let say = move |step: &str| {
            if !quiet {
                println!("{step}");
            }
        };
        let ended = program::block_on(local::down(&self.data_dir, self.delete_data, &say))??;
        let data = if self.delete_data { "deleted" } else { "kept" };
        say(&format!("stopped {ended} processes; the data was {data}"));
        Ok(())
    }
}
